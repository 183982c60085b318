"""Checks the decision on an interrupted erasure-coded change (``daemon/data/objects/striped_undo.py``).

A resync computes the parity from a torn shard, so only the loss of a host at the right moment would show a wrong one.
"""

from sheepdog.daemon.data.objects.undo_decisions import Resolve

from ..system.kernel import kernel
from . import hooks


def check_coded_writes():
    hooks.before(Resolve, "_tell", _decided)


def _decided(decision, number, stays, _=0, behind=()):
    """A change that is known to be complete stays in any case, and a resync then replaces the torn shard."""
    states = decision._states
    torn = [node.text for node, one in states.items() if number and one.number == number and not one.whole]
    kernel.marks["a coded write is torn"] += bool(torn)
    if stays and not (behind or any(one.complete for one in states.values())):
        assert not torn, f"a change of {decision._oid:016x} stays, although {torn[0]} has only a part of it"
