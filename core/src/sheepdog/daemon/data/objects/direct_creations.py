"""The first small write to an object of a thin volume goes from the gateway straight to all replicas.

That saves the hop to the primary, and each node gets the creations of a busy guest in one batch. The primary's order is
not needed, for two reasons:

* The gateway has the volume's map lease, and the map does not name the object until the creation has succeeded. No
  other client reads, writes or frees it meanwhile.
* A node accepts the request only if it has no such replica, and the object is idle there
  (``Primary.is_quiet``). So a direct creation never replaces anything, however late it arrives.

After any failure the gateway repeats the creation through the primary, which replaces what the first attempt has left.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from sheepdog.contracts.services import Clock
from sheepdog.daemon.data.objects.fanout import FanOut
from sheepdog.daemon.data.objects.placement import Placement
from sheepdog.daemon.data.objects.primary import MOVED, OrderedChange, Primary
from sheepdog.daemon.data.objects.queues import Done
from sheepdog.daemon.data.requests.peers import PeerLink, PeerPool
from sheepdog.daemon.data.storage.small_writes import COPY_BYTES_MAX
from sheepdog.daemon.state import SheepState
from sheepdog.wire.opcodes import Op
from sheepdog.wire.peer_messages import ShardChange

PAUSE_S = 5.0  # after a failure, because each one costs a resync


class DirectCreations:
    """The direct creations of one gateway."""

    def __init__(self, state: SheepState, primary: Primary, peers: PeerPool, clock: Clock) -> None:
        self._state = state
        self._primary = primary
        self._peers = peers
        self._clock = clock
        self._paused_until: float | None = None

    def claim(self, change: OrderedChange, placement: Placement) -> bool:
        """Whether the creation can be direct. If so, it has entered its object's queue, and ``create`` must follow."""
        if self._paused_until is not None:
            if self._clock.monotonic() < self._paused_until:
                return False
            self._paused_until = None
        primary, length = self._primary, len(change.data)
        return (
            self._state.thin
            and placement.identical
            and placement.local
            and 0 < length <= min(COPY_BYTES_MAX, placement.object_bytes - change.offset)
            and primary.is_quiet(change.oid)
            and primary.queues.join(change.oid, None)
        )

    def create(self, batch: Sequence[OrderedChange]) -> None:
        """Each creation succeeds at all nodes, or ends with ``MOVED``."""
        state, primary, divergent = self._state, self._primary, self._primary.divergent
        groups: dict[frozenset[PeerLink], list[tuple[OrderedChange, FanOut]]] = {}
        for change in batch:
            placement, done = change.placement, partial(self._ended, change.applied)
            fan = FanOut(state, divergent, change.oid, len(placement.replica_nodes), done, primary.queues)
            groups.setdefault(placement.replica_set, []).append((change, fan))
        for group in groups.values():
            messages = [(self._message(change, fan), fan.answered) for change, fan in group]
            self._peers.broadcast(group[0][0].placement.links, state.epoch, messages, at_once=True)
        for group in groups.values():
            for change, fan in group:
                key, size = change.placement.replica, change.placement.object_bytes
                primary.shards.create(key, change.offset, change.data, size, True, fan.stored, only_new=True)

    def _message(self, change: OrderedChange, fan: FanOut) -> ShardChange:
        return ShardChange(
            Op.CREATE_AND_WRITE_PEER, change.oid, change.offset, change.data, change.placement.copies,
            sequence=fan.sequence, low_water=self._primary.divergent.low_water, only_new=True,
        )  # fmt: skip

    def _ended(self, done: Done, result: int) -> None:
        if result:
            self._paused_until = self._clock.monotonic() + PAUSE_S
        done(MOVED if result else 0)
