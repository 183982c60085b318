"""The read path of a gateway: its own replica, else the primary, else any node that has the object.

In place of a primary that is slow (``requests.latencies``), another replica is asked first. Its node answers only if it
would serve a client of its own from that replica.
"""

from __future__ import annotations

from typing import Any, Protocol

from sheepdog.contracts.store import REPLICA, Buffer
from sheepdog.daemon.data.objects.attempts import Done, Operation, Parked
from sheepdog.daemon.data.objects.missing import Recovery, part_of
from sheepdog.daemon.data.objects.placement import Placement, Placer
from sheepdog.daemon.data.objects.striped import Striped
from sheepdog.daemon.data.requests.latencies import READ, SMALL_BYTES
from sheepdog.daemon.data.requests.peers import Answer, PeerPool
from sheepdog.daemon.data.requests.retries import RETRYABLE
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.state import OK, SheepState
from sheepdog.model.ids import INODE_BIT, data_oid, index_of, inode_oid, vid_of
from sheepdog.model.inode import MAP_ENTRY_BYTES, InodeHeader, map_offset
from sheepdog.model.overlays import is_overlay
from sheepdog.wire.extensions import IF_CURRENT
from sheepdog.wire.header import Response
from sheepdog.wire.peer_messages import ShardRead
from sheepdog.wire.results import Result

READ_BYTES_MAX = 64 << 20  # unless there are larger objects


def is_too_long(length: int, state: SheepState) -> bool:
    """Whether a read of this length exceeds the limit."""
    return length > READ_BYTES_MAX and length > state.object_bytes_max()


class Reader(Protocol):
    """What a read needs of the gateway."""

    state: SheepState
    placer: Placer
    parked: Parked
    shards: Shards | None
    striped: Striped
    recovery: Recovery
    peers: PeerPool
    in_flight: dict[int, int]

    def reads_here(self, oid: int, placement: Placement) -> bool:
        """Whether the gateway's own replica is as current as the primary's."""


class Read(Operation):
    """One read, over as many attempts as it takes."""

    own_untried = False  # the local replica may be behind the primary's, and is read only in its turn

    def __init__(
        self,
        gateway: Reader,
        oid: int,
        offset: int,
        length: int,
        done: Done,
        copies: int,
        to_send: bool = False,
        whole: bool = False,
    ) -> None:
        """
        :param whole: the shards of an erasure-coded object are read between two changes, never during one.
        :param to_send: as in ``Shards.read``.
        """
        self.parked = gateway.parked
        self.oid = oid
        self.done = done
        self.copies = copies
        self.gateway = gateway
        self.offset = offset
        self.length = length
        self.whole = whole
        self.to_send = to_send

    def start(self) -> None:
        gateway = self.gateway
        state = gateway.state
        if state.status is not OK or not state.alive():
            gateway.parked.add(self)
            return
        if self.oid & INODE_BIT and self._of_spent_vid():
            return
        placement = gateway.placer.placement(self.oid, self.copies)
        if placement.primary is None:
            self.finish(Result.HALT, None)
            return
        self.epoch = state.epoch
        self.placement = placement
        if not placement.identical:
            read = gateway.striped.read_computed if self.whole else gateway.striped.read
            read(self.oid, self.offset, self.length, placement, self._striped_done)
            return
        self.worst = self.trying = 0
        if gateway.reads_here(self.oid, placement):
            self._local()
        else:
            self.own_untried = placement.local and gateway.shards is not None
            if not (gateway.peers.latencies.slow and self._around_slow_primary()):
                self._next_node()

    def ended(self, epoch: int, result: int, data: Any) -> None:  # Any: the bytes on success
        if result == Result.NO_OBJ and is_overlay(self.oid):
            # The reader may have loaded the map before the overlay moved.
            inode, entry = inode_oid(vid_of(self.oid)), map_offset(index_of(self.oid))
            Read(self.gateway, inode, entry, MAP_ENTRY_BYTES, self._entry_read, 0).start()
        elif not (result and self._of_spent_vid()):
            super().ended(epoch, result, data)

    def _of_spent_vid(self) -> bool:
        """Answers the read of a spent vid's inode with a tombstone, and returns whether it did."""
        state, vid = self.gateway.state, vid_of(self.oid)
        if self.oid != inode_oid(vid) or (spent := state.vdis.spent.get(vid)) is None:
            return False
        header = InodeHeader(
            nr_copies=state.copies, copy_policy=state.copy_policy, block_size_shift=state.block_size_shift,
            snap_id=spent.snap_id, vdi_id=vid, parent_vdi_id=spent.parent, snap_ctime=int(spent.snapshot),
        )  # fmt: skip
        self.finish(0, header.pack()[self.offset : self.offset + self.length].ljust(self.length, b"\0"))
        return True

    def _entry_read(self, result: int, entry: Any) -> None:  # Any: the bytes on success
        vid = vid_of(self.oid)
        if result or int.from_bytes(entry, "little") != vid:
            super().ended(self.epoch, Result.NO_OBJ, None)
        else:
            self.oid = data_oid(vid, index_of(self.oid))
            self.start()

    def _around_slow_primary(self) -> bool:
        """Sends the read to another replica node if the primary is slow, and returns whether it did."""
        gateway, placement = self.gateway, self.placement
        slow = gateway.peers.latencies.slow
        if placement.primary not in slow or placement.local or self.oid in gateway.in_flight or not gateway.state.thin:
            return False
        link = next((link for link in placement.links if link.node not in slow), None)
        if link is not None:
            link.request(ShardRead(self.oid, self.offset, self.length, flags=IF_CURRENT), self.epoch, self._other_done)
        return link is not None

    def _other_done(self, response: Response) -> None:
        if response.result:
            self._next_node()
        else:
            self._node_done(response)

    def _striped_done(self, result: int, data: Any) -> None:  # Any: the bytes on success
        recovery = self.gateway.recovery
        if result == Result.NO_OBJ and recovery.needs_resync(self.oid):
            # After a change of members shards may still be where they belonged before.
            recovery.request_resync(self.oid, recovery.hurried(self.oid, self._resynced))
        else:
            self.ended(self.epoch, result, data)

    def _resynced(self, result: int) -> None:
        if result and result != Result.NO_SPACE:
            self.ended(self.epoch, result, None)
        else:
            striped = self.gateway.striped
            (striped.read_computed if self.whole or result else striped.read)(
                self.oid, self.offset, self.length, self.placement,
                lambda outcome, data: self.ended(self.epoch, outcome, data),
            )  # fmt: skip

    def _local(self) -> None:
        shards = self.gateway.shards
        assert shards is not None, "checked by the caller"
        self.own_untried = False
        shards.read(self.placement.replica, self.offset, self.length, self._local_done, to_send=self.to_send)

    def _local_done(self, result: int, data: Any) -> None:  # Any: the bytes on success
        if not result:
            self.finish(0, data)
        elif result in (Result.NO_OBJ, Result.EIO) or result in RETRYABLE:
            self._failed(result)
        else:
            self.finish(result, None)

    def _next_node(self) -> None:
        gateway = self.gateway
        links = self.placement.links
        if self.own_untried and self.trying == self.placement.index:
            self._local()  # all readers try the replicas in the same order, so they agree while the replicas differ
            return
        if self.trying < len(links):
            link = links[self.trying]
            self.trying += 1
            done: Answer = self._node_done
            latencies = gateway.peers.latencies
            if latencies.read_due and self.length <= SMALL_BYTES:
                latencies.read_due = False
                done = latencies.timed(READ, link.node, done)
            link.request(ShardRead(self.oid, self.offset, self.length), self.epoch, done)
            return
        if self.worst:
            self.ended(self.epoch, self.worst, None)
            return
        own_copy = self.placement.local and gateway.shards is not None
        if own_copy and gateway.recovery.may_find(self.oid):
            gateway.recovery.fetch(self.oid, REPLICA, self._fetched)
            return
        self.ended(self.epoch, Result.NO_OBJ, None)

    def _fetched(self, result: int) -> None:
        recovery = self.gateway.recovery
        if not result:
            self.trying = 0
            self._local()
        elif result == Result.NO_SPACE:
            recovery.read_remote(self.oid, self._seen)
        else:
            self.ended(self.epoch, result, None)

    def _seen(self, result: int, content: Buffer | None) -> None:
        """Ends the read of an object that cannot be stored here for lack of space."""
        data = None if content is None else part_of(content, self.offset, self.length)
        self.ended(self.epoch, result, data)

    def _node_done(self, response: Response) -> None:
        result = response.result
        if not result:
            data = response.body
            if len(data) < self.length:
                data = bytes(data).ljust(self.length, b"\0")
            self.finish(0, data)
        else:
            self._failed(result)

    def _failed(self, result: int) -> None:
        # One good replica suffices, so a corrupt one counts least: a retry can still reach another.
        if result != Result.NO_OBJ and (
            self.worst in (0, Result.EIO) or (result not in RETRYABLE and result != Result.EIO)
        ):
            self.worst = result
        self._next_node()
