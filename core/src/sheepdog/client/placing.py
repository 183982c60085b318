"""Where objects belong, for programs that look at single replicas."""

from __future__ import annotations

from sheepdog.client import admin
from sheepdog.client.admin import Call
from sheepdog.model.placement import Placing
from sheepdog.wire.extensions import THIN, ThinOrder
from sheepdog.wire.results import Result


def is_thin(call: Call) -> bool:
    """Whether the cluster is a thin one."""
    if call(THIN, variant=bytes([ThinOrder.PROBE])).result == Result.INVALID_PARMS:
        return False  # the original, or a release before thin clusters
    return bool(admin.cluster_info(call).flags & admin.FLAG_THIN)


def read_placing(call: Call, *, thin: bool) -> Placing:
    """What places the objects of all volumes that exist now."""
    states = admin.vdi_states(call) if thin else ()
    return Placing({state.vid: state.anchor for state in states if state.anchor})
