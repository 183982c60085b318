"""The membership of one sheep: its session with the cluster driver, the cluster's status, and the epochs.

One task handles the driver's events strictly in order; whatever it changes is replicated state, the same on every
admitted member after the same event. What a sheep does alone on the way (epoch files, opening a store, recovery)
never influences that state. A member that cannot apply the events in order must stop, so errors of this task end the
process.

The base classes have the other jobs: ``session`` keeps the session, ``epochs`` derives the epochs from the members, and
``joining`` admits members.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Any

from anyio.lowlevel import checkpoint

from sheepdog.contracts.cluster import ClusterDriver, Delivered, Event, Joined, Left, Updated
from sheepdog.contracts.services import Services
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.absence import Absence
from sheepdog.daemon.control.cluster.admission import Member, configuration
from sheepdog.daemon.control.cluster.failed_changes import FailedChanges
from sheepdog.daemon.control.cluster.joining import Joining
from sheepdog.daemon.control.cluster.local_volumes import inventory, local_states
from sheepdog.daemon.control.cluster.messages import Greeting
from sheepdog.daemon.control.cluster.sequencer import Sequencer
from sheepdog.daemon.interfaces import Backend, Lifecycle, PeerCaller
from sheepdog.daemon.schemes import Coding
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ClusterUnavailable, ProtocolError, SessionLost
from sheepdog.model.clusterinfo import ClusterFlag, ClusterStatus
from sheepdog.model.node import Node, NodeId
from sheepdog.model.vdi_state import VdiState
from sheepdog.wire.opcodes import SHEEP_PROTO_VER

logger = logging.getLogger(__name__)


class Membership(Joining):
    """Greets the cluster, and applies the events of the session to the members, the status and the epochs."""

    def __init__(
        self,
        state: SheepState,
        driver: ClusterDriver,
        backend: Backend,
        peers: PeerCaller,
        sequencer: Sequencer,
        lifecycle: Lifecycle,
        services: Services,
        *,
        auto_vnodes: bool,
        witness: bool,
        coders: tuple[Coding, ...],
    ) -> None:
        """
        :param auto_vnodes: this sheep was started without ``-V``.
        :param witness: this gateway is a witness.
        :param coders: the redundancy plugins that this sheep has.
        """
        super().__init__(state, driver, backend, peers, sequencer, services, auto_vnodes=auto_vnodes)
        self.witness = witness
        self._coders = coders
        self.loaders: list[Callable[[], Awaitable[None]]] = []
        """They read more of the base directory, once the cluster is known."""
        self.before_join: Callable[[], Awaitable[None]] = checkpoint  # may change ``state.me``
        self._lifecycle = lifecycle
        self._random = services.random
        self._left_hooks: list[Callable[[NodeId], None]] = []
        self._absence = Absence(state, self.log, peers, backend, services.clock)
        self._failed_changes = FailedChanges(self, sequencer, self.other_members)

    # ---- calls from other parts

    def on_left(self, hook: Callable[[NodeId], None]) -> None:
        """``hook(node)`` is called after an admitted member's ``Left`` was applied."""
        self._left_hooks.append(hook)

    @property
    def term(self) -> object | None:
        """Identifies this sheep's membership from one admission to its end; ``None`` outside of any."""
        return self._session if self.admitted else None

    async def reached(self, position: int) -> None:
        """Waits until this sheep has handled every event up to ``position``."""
        while self.done < position or not self.admitted:
            await self._progress.wait()

    async def event_handled(self) -> None:
        """Waits until the event that is being handled has its whole effect, or the session has ended."""
        position, session = self.position, self._session
        while self.done < position and self._session is session:
            await self._progress.wait()

    async def mark_stale(self) -> None:
        """Marks the shards stale that the cluster has changed without this sheep's disks. No request waits for it."""
        if not self.gateway:
            await self._absence.mark_stale(self.epoch_nodes, self._driver.detection_s)

    async def update(self, node: Node) -> None:
        """Announces this sheep's new record, and waits until it has been delivered here.

        :raises ClusterUnavailable: not a member, or the coordination service does not answer.
        :raises SessionLost: it may or may not have been announced.
        """
        session = self._session
        if session is None or not self.admitted:
            raise ClusterUnavailable("this sheep is not a member at the moment")
        await session.update(node)
        while True:
            member = self._members.get(node.id)
            if self._session is not session:
                raise SessionLost("the session ended while this sheep was announcing its new record")
            if member is not None and member.node == node:
                return
            await self._progress.wait()

    # ---- start and stop

    async def _prepare(self, *, again: bool) -> tuple[bytes, list[bytes]]:
        if not again:
            await self._load()
        elif self.log.own_ctime and self.log.own_ctime == self.state.ctime:
            # The session may have ended while an epoch was being written.
            epoch, self.epoch_nodes, self.classes = await self.log.load_newest()
            self.state.install(epoch=epoch)
        await self.before_join()
        if not self.state.lacks_disks:
            await self.mark_stale()
        self._nonce = self._random.getrandbits(64)  # tells one join from the next
        metadata, server = self.metadata.greeting(), await self.own_server()
        states, unfinished = inventory(self.state.vdis)
        first, *others = messages.inventory_chunks(states)
        greeting = replace(self._greeting(first, unfinished, complete=not others), metadata=metadata, server=server)
        packed, further = greeting.pack(), messages.inventory_messages(others)
        logger.info("joining with a greeting of %d bytes", len(packed) + sum(map(len, further)))
        return packed, further

    async def _load(self) -> None:
        """Loads the state from this sheep's own disks."""
        if not await self.log.load_config():
            return
        state = self.state
        epoch, self.epoch_nodes, self.classes = await self.log.load_newest()
        _, stored = await self.log.last_with_disks()
        if not state.me.lacks_disks:
            state.me = replace(state.me, drain_zones=0 if stored is None else stored.drain_zones)
        await self.load_volumes()
        for load in self.loaders:
            await load()
        state.install(epoch=epoch)

    async def load_volumes(self) -> None:
        """Adds the volumes whose inodes are stored here to the table. For a sheep that has not served yet."""
        state = self.state
        if self._backend.store is not None:
            recycle = bool(state.flags & ClusterFlag.RECYCLE_VID)
            state.vdis.merge(await self._backend.use(partial(local_states, ctime=state.ctime, recycle=recycle)))

    def _greeting(self, inventory: Iterable[VdiState], unfinished: Iterable[Any], *, complete: bool) -> Greeting:
        state = self.state
        return Greeting(
            **configuration(state),
            proto=SHEEP_PROTO_VER,
            nonce=self._nonce,
            epoch_time=self.log.time(state.epoch),
            auto_vnodes=self.auto_vnodes,
            vnode_mode=state.mode,
            gateway=self.gateway,
            witness=self.witness,
            members=self.epoch_nodes,
            classes=self.classes,
            inventory=tuple(inventory),
            unfinished=tuple(unfinished),
            complete=complete,
            codings=dict(state.codings),
            features=state.features.with_always_on(),
            installed=self._coders,
            speaks=self._speaks,
            directory=self.guard.greeting(),
        )

    def _ended(self) -> None:
        self.guard.session_ended(on_purpose=self._is_leaving_on_purpose or self._refusal is not None)
        self.admitted = False
        self._deciding = None
        self._serving = False
        self._members.clear()
        self.frozen.clear()
        self.sequencer.detach()
        self._failed_changes.reset()

    # ---- events

    async def _handle(self, event: Event) -> None:
        if isinstance(event, Delivered):
            await self._delivered(event)
        elif isinstance(event, Joined):
            await self._joined(event)
        elif isinstance(event, Left):
            await self._left(event)
        else:
            await self._updated(event)

    async def _joined(self, event: Joined) -> None:
        try:
            greeting = Greeting.unpack(event.greeting)
        except ProtocolError as error:
            logger.warning("node=%s joins with an invalid greeting: %s", event.node.id.text, error)
            greeting = Greeting(proto=0, nonce=0)
        self._members[event.node.id] = Member(
            event.node, greeting, complete=greeting.complete, inventory=greeting.inventory
        )
        if event.node.id == self.state.me.id:
            await self._found_if_oldest(event.view)
        self._decide()

    async def _left(self, event: Left) -> None:
        member = self._members.pop(event.node.id, None)
        self._decided(event.node.id)
        if member is not None:
            self.frozen.drop(member.greeting.nonce)
        if not self.admitted:
            await self._found_if_oldest(event.view)
        elif member is not None and member.admitted:
            self.sequencer.node_left(event.node.id)
            self.state.vdis.drop_node(event.node.id)
            await self._member_left(member)
            for hook in self._left_hooks:
                hook(event.node.id)
        self._decide()

    async def _member_left(self, member: Member) -> None:
        if self._ending:
            return
        last = member.node.space and not any(other.node.space for other in self.members())
        if last and self.state.status is ClusterStatus.OK:
            if self.witness or self.state.lacks_disks:  # it rejoins, and waits for the node that was the last to serve
                self._give_up = True
                self._stop_serving()
                return
            logger.info("only gateway nodes are remaining, exiting")
            self._lifecycle.stop(0, "only gateway nodes are remaining, exiting")
            return
        await self._refresh(changed=True, vacancies=self.next_vacancies())

    async def _updated(self, event: Updated) -> None:
        member = self._members.get(event.node.id)
        if member is None:
            return
        self._change(replace(member, node=event.node))
        if event.node.id == self.state.me.id:
            self.state.me = event.node
        if self.admitted and member.admitted and not self._ending:
            await self._refresh(changed=True)

    async def _delivered(self, event: Delivered) -> None:
        try:
            fields = messages.decode(event.payload)
            kind, token = messages.text(fields, "k"), messages.integer(fields, "t")
            sender = self._members.get(event.sender)
            if kind == messages.INVENTORY:
                if sender is not None and sender.pending:
                    more = messages.unpack_states(fields.get("vdis"))
                    last = bool(messages.integer(fields, "last"))
                    self._change(replace(sender, inventory=(*sender.inventory, *more), complete=last))
                    self._decide()
            elif kind == messages.WELCOME:
                await self._welcomed(event.sender, fields)
            elif kind == messages.REFUSE:
                self._refused(event.sender, fields)
            elif not self.admitted or sender is None or not sender.admitted:
                pass  # earlier events are part of the state that this sheep will fetch
            elif kind == messages.CHANGE:
                await self.sequencer.delivered_change(event.sender, token, fields)
            elif kind == messages.CLAIM:
                self.sequencer.delivered_claim(event.sender, token)
            elif kind == messages.RELEASE:
                self.sequencer.delivered_release(event.sender, token)
            elif kind == messages.READY:
                self.frozen.drop(sender.greeting.nonce)
            elif kind == messages.STAMP:
                await self.log.stamped(fields.get("e"))
            elif kind == messages.FAILED:
                self._failed_changes.delivered(event.sender, fields)
            elif kind not in (messages.PING, messages.APPLIED):
                logger.debug("node=%s sent the unknown message %r", event.sender.text, kind)
        except ProtocolError as error:
            logger.warning("node=%s sent an invalid message: %s", event.sender.text, error)
