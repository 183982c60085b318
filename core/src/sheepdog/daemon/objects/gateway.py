"""The gateway: what a sheep does with object requests of its own clients.

Each request is a small object advanced by callbacks. A change goes to the object's primary, a read to the best holder
(``reads``), over as many attempts as it takes (``attempts``). Nothing here makes a task.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import anyio

from sheepdog.contracts.services import Clock
from sheepdog.contracts.store import Buffer
from sheepdog.daemon.objects import loans
from sheepdog.daemon.objects.attempts import Done, Operation, Parked
from sheepdog.daemon.objects.changes import Changes
from sheepdog.daemon.objects.loans import Loans
from sheepdog.daemon.objects.missing import Recovery
from sheepdog.daemon.objects.placement import Placement, Placer
from sheepdog.daemon.objects.primary import MOVED, Primary
from sheepdog.daemon.objects.reads import FarRead, Read
from sheepdog.daemon.objects.striped import Striped
from sheepdog.daemon.requests.client import Client
from sheepdog.daemon.requests.fencing import Fences
from sheepdog.daemon.requests.peers import LOST, PeerPool
from sheepdog.daemon.runtime.outbox import Outbox
from sheepdog.daemon.state import OK, SheepState, always
from sheepdog.daemon.storage.shards import Shards
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.ids import vid_of
from sheepdog.model.node import NodeId
from sheepdog.wire.extensions import DISCARD, FORWARD_CREATE, FORWARD_DECREF, FORWARD_REMOVE, FORWARD_WRITE
from sheepdog.wire.header import Request, Response
from sheepdog.wire.opcodes import Flag
from sheepdog.wire.payloads import RefRequest
from sheepdog.wire.results import Result


class Gateway:
    """Object requests of this sheep's clients, front ends and control plane."""

    def __init__(
        self,
        state: SheepState,
        placer: Placer,
        primary: Primary,
        striped: Striped,
        peers: PeerPool,
        shards: Shards | None,
        outbox: Outbox,
        clock: Clock,
    ) -> None:
        self.state = state
        self.placer = placer
        self.peers = peers
        self.shards = shards
        self.primary = primary
        self.changes: Changes
        self.striped = striped
        self.recovery: Recovery | None = None
        self.fences: Fences
        self.loans = Loans(state, placer, primary, peers, striped.undo)
        self._borrowed = self.loans.borrowed
        self.parked = Parked(state, outbox, clock)
        self.in_flight: dict[int, int] = {}  # oid -> changes in flight through us
        self._drains: list[_Drain] = []

    # ---- what the others call

    def submit_read(
        self, oid: int, offset: int, length: int, done: Done, *, copies: int = 0, to_send: bool = False
    ) -> None:
        """``done(SUCCESS, bytes)`` with exactly ``length`` bytes; what was never stored reads as zeros.

        :param to_send: as in ``Shards.read``.
        """
        state = self.state
        placement = self.placer.placement(oid, copies)
        if (
            placement.local or not placement.identical or not placement.links
            or state.status is not OK or not state.alive()
        ):  # fmt: skip
            Read(self, oid, offset, length, done, copies, to_send=to_send).start()
        else:
            self.read_far(oid, offset, length, done, copies, placement)

    def read_far(self, oid: int, offset: int, length: int, done: Done, copies: int, placement: Placement) -> None:
        """As ``submit_read``, for whoever knows that others have whole copies and we have none."""
        epoch = self.state.epoch
        far = FarRead(self, oid, offset, length, done, copies, placement, epoch)
        placement.links[0].read_request(epoch, oid, offset, length, far.answered)

    def reads_here(self, oid: int, placement: Placement) -> bool:
        """Our own copy is as good as the primary's: no change of it is under way, as far as this sheep can know."""
        return (
            placement.local
            and self.shards is not None
            and (placement.here or (oid not in self.in_flight and oid not in self.primary.unsettled.oids))
        )

    def submit_read_whole(self, oid: int, offset: int, length: int, done: Done) -> None:
        """As ``submit_read``, and the bytes are those of one moment. Without it strips may come from before and after a
        change that is made meanwhile."""
        Read(self, oid, offset, length, done, 0, whole=True).start()

    def submit_write(
        self,
        oid: int,
        offset: int,
        data: Buffer,
        done: Done,
        *,
        copies: int = 0,
        policy: int = 0,
        checked: bool = True,
        client: Client | None = None,
    ) -> None:
        """Bytes of an existing object are replaced.

        :param checked: refuse data objects of snapshots.
        :param client: whoever asks. When it has gone, a change that is not on its way is dropped, and none is applied
            after a change of somebody who came later (see ``fencing``). ``None`` for this sheep itself.
        """
        placement = self.placer.plain()[oid]
        if (
            placement is None or client is None or placement.primary not in client.fenced or not client.is_open()
            or self.state.status is not OK or not self.state.alive()
            or offset + len(data) > placement.object_bytes
        ):  # fmt: skip
            self._change(FORWARD_WRITE, oid, offset, data, done, copies, policy, 0, 0, checked, client)
            return
        writing = self.in_flight
        writing[oid] = writing.get(oid, 0) + 1
        epoch = self.state.epoch
        write = FirstAttempt(self, oid, offset, data, done, copies, policy, client, epoch)
        link = placement.primary_link
        if link is not None and len(data) >= loans.MUCH_BYTES:
            self.loans.will_write_much(oid, placement)
        if link is None or oid in self._borrowed:
            (self.primary if placement.identical else self.striped).write(oid, offset, data, placement, write.applied)
            return
        link.change_request(
            FORWARD_WRITE, epoch, oid, offset, data, placement.copies, placement.policy, 0, 0, 0, write.answered,
            client.may_go_on,
        )  # fmt: skip
        if len(placement.links) > 1:  # with one it would be as far
            self.loans.wrote(oid, placement)

    def submit_write_while(self, oid: int, offset: int, data: Buffer, done: Done, wanted: Callable[[], bool]) -> None:
        """As ``submit_write`` for this sheep itself, of a change that is right only while ``wanted()``."""
        self._change(FORWARD_WRITE, oid, offset, data, done, 0, 0, 0, 0, True, None, wanted)

    def submit_create(
        self,
        oid: int,
        offset: int,
        data: Buffer,
        done: Done,
        *,
        cow_oid: int = 0,
        copies: int = 0,
        policy: int = 0,
        checked: bool = True,
        client: Client | None = None,
    ) -> None:
        """The object exists: ``data``, and around it the bytes of ``cow_oid`` or zeros."""
        flags = Flag.COW if cow_oid else 0
        self._change(FORWARD_CREATE, oid, offset, data, done, copies, policy, cow_oid, flags, checked, client)

    def submit_remove(
        self,
        oid: int,
        done: Callable[[int], None],
        *,
        client: Client | None = None,
        wanted: Callable[[], bool] | None = None,
    ) -> None:
        """The object is gone everywhere; NO_OBJ if nobody had it.

        :param client: as in ``submit_write``.
        :param wanted: whether a removal that must be tried again is still right: others may have made the object again.
        """
        self._change(FORWARD_REMOVE, oid, 0, b"", lambda result, _: done(result), 0, 0, 0, 0, False, client, wanted)

    def submit_discard(
        self,
        oid: int,
        offset: int,
        length: int,
        done: Done,
        *,
        copies: int = 0,
        policy: int = 0,
        client: Client | None = None,
    ) -> None:
        """Bytes of an existing object are zeros that need no space.

        NO_OBJ: there is no such object. Where nothing was left in it, its volume has a hole there now.
        """
        self._change(DISCARD, oid, offset, b"", done, copies, policy, length, Flag.COW, True, client)

    def submit_decref(self, ledger: int, generation: int, count: int, done: Callable[[int], None]) -> None:
        """A reference to the ledger's data object is dropped, once. EIO: nobody knows whether it was."""
        _Decref(self, ledger, generation, count, lambda result, _: done(result)).start()

    def submit_sync(self, done: Done) -> None:
        """Everything acknowledged is on stable storage: it was when it was acknowledged (except under ``-n``)."""
        done(0, None)

    def _change(
        self,
        opcode: int,
        oid: int,
        offset: int,
        data: Buffer,
        done: Done,
        copies: int,
        policy: int,
        cow_oid: int,
        flags: int,
        checked: bool,
        client: Client | None,
        wanted: Callable[[], bool] | None = None,
    ) -> None:
        if client is not None:
            if not client.is_open():
                done(Result.NETWORK_ERROR, None)
                return
            wanted = client.may_wait
        writing = self.in_flight
        writing[oid] = writing.get(oid, 0) + 1
        _Change(
            self, opcode, oid, offset, data, done, copies, policy, cow_oid, flags, checked, client, wanted or always
        ).start()

    # ---- waiting

    async def drain(self, vid: int) -> None:
        """Every change of the volume's objects that is in flight through this gateway now has ended."""
        oids = {oid: count for oid, count in self.in_flight.items() if vid_of(oid) == vid}
        if not oids:
            return
        drain = _Drain(oids)
        self._drains.append(drain)
        await drain.event.wait()

    def ended(self, oid: int) -> None:
        """One change less is ``in_flight``."""
        count = self.in_flight[oid] - 1
        if count:
            self.in_flight[oid] = count
        else:
            del self.in_flight[oid]
        if self._drains:
            for drain in self._drains:
                drain.ended(oid)
            self._drains = [drain for drain in self._drains if drain.left]

    @property
    def changes_in_flight(self) -> int:
        """Changes that have not ended."""
        return sum(self.in_flight.values())

    def writing(self, oid: int) -> bool:
        """A change of the object is in flight through this gateway."""
        return oid in self.in_flight

    # ---- limits that concern every request

    def halted(self, placement: Placement, opcode: int) -> bool:
        """Nobody stores objects; or the cluster is strict, the change no removal, and zones are fewer than copies."""
        if not placement.holders:
            return True
        return opcode != FORWARD_REMOVE and placement.short and bool(self.state.flags & ClusterFlag.STRICT)


class _Drain:
    """Waits for a set of changes to end."""

    def __init__(self, oids: dict[int, int]) -> None:
        self.left = oids
        self.event = anyio.Event()

    def ended(self, oid: int) -> None:
        if oid in self.left:
            self.left[oid] -= 1
            if not self.left[oid]:
                del self.left[oid]
                if not self.left:
                    self.event.set()


class _Change(Operation):
    """A create, write or removal: to the primary and back."""

    __slots__ = ("checked", "client", "cow_oid", "data", "epoch", "flags", "gateway", "offset", "opcode")

    def __init__(
        self,
        gateway: Gateway,
        opcode: int,
        oid: int,
        offset: int,
        data: Buffer,
        done: Done,
        copies: int,
        policy: int,
        cow_oid: int,
        flags: int,
        checked: bool,
        client: Client | None,
        wanted: Callable[[], bool],
    ) -> None:
        super().__init__(gateway.parked, oid, done, copies, policy)
        self.gateway = gateway
        self.wanted = wanted
        self.client = client
        self.opcode = opcode
        self.offset = offset
        self.data = data
        self.cow_oid = cow_oid
        self.flags = flags
        self.checked = checked

    def start(self) -> None:
        gateway = self.gateway
        state = gateway.state
        if state.status is not OK or not state.alive():
            gateway.parked.add(self)
            return
        oid = self.oid
        placement = gateway.placer.placement(oid, self.copies, self.policy)
        if self.checked and not gateway.placer.writable(oid):
            self.finish(Result.READONLY, None)
            return
        if placement.short and gateway.halted(placement, self.opcode):
            self.finish(Result.HALT, None)
            return
        epoch = self.epoch = state.epoch
        client = self.client
        if client is not None and placement.primary not in client.fenced:
            primary = placement.primary
            assert primary is not None, "without holders everything is halted"
            gateway.fences.ask(client, primary, partial(self._fenced, epoch, primary))
            return
        if placement.here:
            gateway.changes.apply(self.opcode, oid, self.offset, self.data, self.cow_oid, placement, self._applied)
            return
        link = placement.primary_link
        assert link is not None, "the primary is another sheep"
        link.change_request(
            self.opcode, epoch, oid, self.offset, self.data, placement.copies, placement.policy, self.flags,
            self.cow_oid, 0, self._answered, self._may_go_on, bool(self.flags),
        )  # fmt: skip

    def is_there(self) -> bool:
        return self.client is None or self.client.is_there()

    def _may_go_on(self) -> bool:
        return self.wanted() and self.is_there()

    def _applied(self, result: int) -> None:
        if result:
            self.ended(self.epoch, result, None)
        else:
            self.finish(0, None)

    def _answered(self, response: Response) -> None:
        self._applied(response.result)

    def _fenced(self, epoch: int, primary: NodeId, result: int) -> None:
        """The primary has made the fence that the client's first change there waits for, or has not."""
        if result:
            self.ended(epoch, result, None)
            return
        self.gateway.loans.let_go(primary)
        if self.client is None or self.client.is_open():  # each first change waits for this, also impatient ones
            self.start()
        else:
            self.finish(Result.NETWORK_ERROR, None)

    def finish(self, result: int, data: Any) -> None:  # Any: as in Operation
        self.gateway.ended(self.oid)
        self.done(result, data)


class FirstAttempt:
    """The first attempt of a guest's write, as most of them are. What it cannot finish goes on as a ``_Change``."""

    __slots__ = ("client", "copies", "data", "done", "epoch", "gateway", "offset", "oid", "policy")

    def __init__(
        self,
        gateway: Gateway,
        oid: int,
        offset: int,
        data: Buffer,
        done: Done,
        copies: int,
        policy: int,
        client: Client,
        epoch: int,
    ) -> None:
        self.gateway = gateway
        self.oid = oid
        self.offset = offset
        self.data = data
        self.done = done
        self.copies = copies
        self.policy = policy
        self.client = client
        self.epoch = epoch

    def applied(self, result: int) -> None:
        if not result:
            self.gateway.ended(self.oid)
            self.done(0, None)
            return
        change = _Change(
            self.gateway, FORWARD_WRITE, self.oid, self.offset, self.data, self.done, self.copies, self.policy, 0, 0,
            True, self.client, self.client.may_wait,
        )  # fmt: skip
        if result == MOVED and self.client.may_go_on():
            change.start()
        else:
            change.ended(self.epoch, Result.NETWORK_ERROR if result == MOVED else result, None)

    def answered(self, response: Response) -> None:
        self.applied(response.result)


class _Decref(Operation):
    """A dropped reference: to the primary of the ledger."""

    __slots__ = ("count", "gateway", "generation")

    def __init__(self, gateway: Gateway, oid: int, generation: int, count: int, done: Done) -> None:
        super().__init__(gateway.parked, oid, done, 0, 0)
        self.gateway = gateway
        self.generation = generation
        self.count = count

    def start(self) -> None:
        gateway = self.gateway
        placement = gateway.placer.placement(self.oid)
        if placement.primary is None:
            self.finish(Result.HALT, None)
            return
        if placement.primary == gateway.state.me.id:
            gateway.changes.references.decref(self.oid, self.generation, self.count, placement, self._applied)
            return
        request = Request(
            FORWARD_DECREF,
            epoch=gateway.state.epoch,
            variant=RefRequest(self.oid, self.generation, self.count).pack(),
        )
        gateway.peers.link(placement.primary).send(request, self._answered)

    def _applied(self, result: int) -> None:
        # A new epoch does not excuse an error here: the reference may have been dropped before the error occurred.
        self.ended(self.gateway.state.epoch, result, None)

    def _answered(self, response: Response) -> None:
        if response is LOST:
            # A reference must not be dropped twice. At worst it stays, and the object with it.
            self.finish(Result.EIO, None)
        else:
            self._applied(response.result)
