"""Reads of a gateway: from its own copy, else from the primary, else from any holder that has the object."""

from __future__ import annotations

from typing import Any, Protocol

from sheepdog.contracts.store import REPLICA, Buffer
from sheepdog.daemon.objects.attempts import Done, Operation, Parked
from sheepdog.daemon.objects.missing import Recovery, part_of
from sheepdog.daemon.objects.placement import Placement, Placer
from sheepdog.daemon.objects.striped import Striped
from sheepdog.daemon.requests.peers import Found
from sheepdog.daemon.requests.retries import RETRYABLE
from sheepdog.daemon.state import SheepState
from sheepdog.daemon.storage.shards import Shards
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.wire.header import Response
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result


class Reader(Protocol):
    """What a read needs of the gateway."""

    state: SheepState
    placer: Placer
    parked: Parked
    shards: Shards | None
    striped: Striped
    recovery: Recovery | None

    def reads_here(self, oid: int, placement: Placement) -> bool:
        """Its own copy is as good as the primary's."""


class FarRead:
    """The first attempt of a read from others. What the primary cannot tell at once goes on as a ``Read``."""

    __slots__ = ("copies", "done", "epoch", "gateway", "length", "offset", "oid", "placement")

    def __init__(
        self,
        gateway: Reader,
        oid: int,
        offset: int,
        length: int,
        done: Done,
        copies: int,
        placement: Placement,
        epoch: int,
    ) -> None:
        self.gateway = gateway
        self.oid = oid
        self.offset = offset
        self.length = length
        self.done = done
        self.copies = copies
        self.placement = placement
        self.epoch = epoch

    def answered(self, response: Response | Found) -> None:
        if not response.result and len(response.body) == self.length:
            self.done(0, response.body)
        else:
            read = Read(self.gateway, self.oid, self.offset, self.length, self.done, self.copies)
            read.go_on(self.epoch, self.placement, response)


class Read(Operation):
    """A read: from our own copy, else from the primary, else from any holder that has it."""

    __slots__ = ("epoch", "gateway", "length", "offset", "placement", "to_send", "trying", "whole", "worst")

    def __init__(
        self,
        gateway: Reader,
        oid: int,
        offset: int,
        length: int,
        done: Done,
        copies: int,
        *,
        whole: bool = False,
        to_send: bool = False,
    ) -> None:
        """
        :param whole: strips are read between two changes, never during one.
        :param to_send: as in ``Shards.read``.
        """
        super().__init__(gateway.parked, oid, done, copies, 0)
        self.gateway = gateway
        self.offset = offset
        self.length = length
        self.whole = whole
        self.to_send = to_send

    def go_on(self, epoch: int, placement: Placement, response: Response | Found) -> None:
        """The primary was asked already, and this is what it said."""
        self.epoch = epoch
        self.placement = placement
        self.worst = 0
        self.trying = 1
        self._holder_done(response)

    def start(self) -> None:
        gateway = self.gateway
        state = gateway.state
        if state.status is not ClusterStatus.OK or not state.alive():
            gateway.parked.add(self)
            return
        placement = gateway.placer.placement(self.oid, self.copies, self.policy)
        if placement.primary is None:
            self.finish(Result.HALT, None)
            return
        self.epoch = state.epoch
        self.placement = placement
        if not placement.identical:
            read = gateway.striped.read_computed if self.whole else gateway.striped.read
            read(self.oid, self.offset, self.length, placement, self._striped_done)
            return
        if gateway.reads_here(self.oid, placement):
            self._local()
        else:
            self.worst = 0
            self.trying = 0
            self._next_holder()

    def _striped_done(self, result: int, data: Any) -> None:  # Any: the bytes on success
        recovery = self.gateway.recovery
        if result == Result.NO_OBJ and recovery is not None and recovery.must_mend(self.oid):
            # After a change of members strips may still be where they belonged before.
            recovery.mend(self.oid, self._mended)
        else:
            self.ended(self.epoch, result, data)

    def _mended(self, result: int) -> None:
        if result:
            self.ended(self.epoch, result, None)
        else:
            striped = self.gateway.striped
            (striped.read_computed if self.whole else striped.read)(
                self.oid, self.offset, self.length, self.placement,
                lambda outcome, data: self.ended(self.epoch, outcome, data),
            )  # fmt: skip

    def _local(self) -> None:
        shards = self.gateway.shards
        assert shards is not None, "checked by the caller"
        shards.read(self.placement.replica, self.offset, self.length, self._local_done, to_send=self.to_send)

    def _local_done(self, result: int, data: Any) -> None:  # Any: the bytes on success
        if not result:
            self.finish(0, data)
        elif result in (Result.NO_OBJ, Result.EIO) or result in RETRYABLE:
            # A corrupt copy is no reason to fail while somebody has a good one.
            self.worst = 0 if result == Result.NO_OBJ else result
            self.trying = 0
            self._next_holder()
        else:
            self.finish(result, None)

    def _next_holder(self) -> None:
        gateway = self.gateway
        links = self.placement.links
        if self.trying < len(links):
            link = links[self.trying]
            self.trying += 1
            link.object_request(
                Op.READ_PEER, self.epoch, self.oid, self._holder_done, offset=self.offset, length=self.length
            )
            return
        if self.worst:
            self.ended(self.epoch, self.worst, None)
            return
        own_copy = self.placement.local and gateway.shards is not None
        if own_copy and gateway.recovery is not None and gateway.recovery.may_find(self.oid):
            gateway.recovery.fetch(self.oid, REPLICA, self._fetched)
            return
        self.ended(self.epoch, Result.NO_OBJ, None)

    def _fetched(self, result: int) -> None:
        recovery = self.gateway.recovery
        if not result:
            self._local()
        elif result == Result.NO_SPACE and recovery is not None:
            recovery.look(self.oid, self._seen)
        else:
            self.ended(self.epoch, result, None)

    def _seen(self, result: int, content: Buffer | None) -> None:
        """Of an object that cannot be here for want of space."""
        data = None if content is None else part_of(content, self.offset, self.length)
        self.ended(self.epoch, result, data)

    def _holder_done(self, response: Response | Found) -> None:
        result = response.result
        if not result:
            data = response.body
            if len(data) < self.length:
                data = bytes(data).ljust(self.length, b"\0")
            self.finish(0, data)
            return
        # That a copy is corrupt counts last: one that cannot be had now may be good, and a retry shows.
        if result != Result.NO_OBJ and (
            self.worst in (0, Result.EIO) or (result not in RETRYABLE and result != Result.EIO)
        ):
            self.worst = result
        self._next_holder()
