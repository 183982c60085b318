"""Computes where objects belong, for programs that examine single replicas."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from sheepdog.client import admin, orders
from sheepdog.client.admin import Call
from sheepdog.model.disk_classes import ClassMap
from sheepdog.model.ids import always_replicated, vid_of
from sheepdog.model.inode import InodeHeader
from sheepdog.model.node import Node
from sheepdog.model.placement import Placing
from sheepdog.model.ring import Ring
from sheepdog.wire import commands
from sheepdog.wire.extensions import THIN, ThinOrder
from sheepdog.wire.results import Result


def is_thin(call: Call) -> bool:
    """Whether the cluster is a thin one."""
    if call(THIN, variant=bytes([ThinOrder.PROBE])).result == Result.INVALID_PARMS:
        return False  # the original
    return bool(admin.cluster_info(call).flags & admin.FLAG_THIN)


class Locator:
    """Places the objects of the volumes that exist when it is made."""

    def __init__(self, call: Call, *, thin: bool) -> None:
        self._call = call
        self.thin = thin
        states = admin.vdi_states(call) if thin else ()
        anchors = {state.vid: state.anchor for state in states if state.anchor}
        self._redundancies = {state.vid: (state.copies, state.copy_policy) for state in states if state.copies}
        classes = {
            int.from_bytes(its[at : at + 3], "little"): name
            for name, its in self._ask().get("classes", {}).items()
            for at in range(0, len(its), 3)
        }
        origins: dict[int, tuple[int, ...]] = {}
        while page := self._ask(origins_from=max(origins, default=0) + 1).get("origins"):
            origins.update((anchor, tuple(its)) for anchor, *its in page)
        self._placing = Placing(anchors, classes, origins)
        self.nodes_of, self.class_of = self._placing.nodes_of, self._placing.class_of

    def redundancy_of(self, oid: int, header: InodeHeader) -> tuple[int, int]:
        """The number of shards and the policy byte of an object that this volume refers to.

        An object has the redundancy of the vid in its id. After a move, that can differ from the volume's.
        """
        copies, policy = self._redundancies.get(vid_of(oid), (header.nr_copies, header.copy_policy))
        return copies, 0 if always_replicated(oid) else policy

    def ring(self, nodes: Iterable[Node], epoch: int) -> Ring:
        """The ring of an epoch that had these members."""
        return Ring(nodes, ClassMap.unpack(self._ask(epoch=epoch).get("map", b"")))

    def _ask(
        self, *, epoch: int | None = None, origins_from: int | None = None
    ) -> dict[str, Any]:  # Any: what CBOR carries
        return (self.thin and orders.send(self._call, commands.Classes(epoch=epoch, origins_from=origins_from))) or {}


def disk_classes(call: Call) -> Callable[[int], str]:
    """Gives the present disk class of a vid; empty for none."""
    if not is_thin(call):
        return lambda vid: ""
    locator = Locator(call, thin=True)
    return partial(locator.class_of, locator.ring((), admin.current_epoch(call)))
