"""The membership of one sheep: its session with the cluster driver, the cluster's status, and the epochs.

One task handles the driver's events strictly in order; whatever it changes is replicated state, the same on every
admitted member after the same event. What a sheep does alone on the way (epoch files, opening a store, recovery)
never influences that state. A member that cannot apply the events in order must stop, so errors of this task end the
process.

A member is *admitted* by a WELCOME of the oldest admitted member. The invariant that makes "oldest" agree everywhere:
joiners are judged strictly in the order of joining, so an admitted member is older than every one that still waits. A
sheep that finds itself the oldest of all without having been welcomed is therefore alone with what it knows, and founds
the cluster from its own disks.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from sheepdog.contracts.cluster import ClusterDriver, Delivered, Event, Joined, Left, Updated
from sheepdog.contracts.services import Services
from sheepdog.daemon.cluster import messages
from sheepdog.daemon.cluster.absence import Absence
from sheepdog.daemon.cluster.admission import (
    DirectoryGuard,
    Member,
    MetadataKeeper,
    SavedVolumes,
    Transfer,
    adopt_configuration,
    configuration,
    refusal,
)
from sheepdog.daemon.cluster.epoch_log import EpochLog
from sheepdog.daemon.cluster.failed_changes import FailedChanges
from sheepdog.daemon.cluster.local_volumes import inventory, local_states
from sheepdog.daemon.cluster.messages import Fields, Greeting
from sheepdog.daemon.cluster.sequencer import Sequencer
from sheepdog.daemon.cluster.session import SessionKeeper
from sheepdog.daemon.cluster.transfer import FrozenStates, fetch
from sheepdog.daemon.cluster.witness import witnessed
from sheepdog.daemon.interfaces import Backend, Lifecycle, PeerCaller
from sheepdog.daemon.requests.trust import distrusted
from sheepdog.daemon.schemes import Coding, unpack_record
from sheepdog.daemon.state import SheepState
from sheepdog.daemon.vdi_table import VdiTable
from sheepdog.errors import ClusterUnavailable, ConfigError, JoinRefused, ProtocolError, SessionLost
from sheepdog.model.clusterinfo import ClusterFlag, ClusterStatus, mode_flag
from sheepdog.model.disk_classes import NO_CLASSES
from sheepdog.model.node import Node, NodeId
from sheepdog.model.ring import Ring, weighted_ring
from sheepdog.model.vdi_state import VdiState
from sheepdog.wire.opcodes import SHEEP_PROTO_VER

logger = logging.getLogger(__name__)

Export = Callable[[], Any]
Restore = Callable[[Any], None]


class Membership(SessionKeeper):
    """Epochs, members and status of one sheep; the owner of its session."""

    def __init__(
        self,
        state: SheepState,
        driver: ClusterDriver,
        backend: Backend,
        peers: PeerCaller,
        sequencer: Sequencer,
        lifecycle: Lifecycle,
        services: Services,
        known: SavedVolumes,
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
        super().__init__(state, driver)
        self.log = EpochLog(state, backend, peers)
        self.sequencer = sequencer
        self.auto_vnodes = auto_vnodes
        self.gateway = state.me.gateway
        self.witness = witness
        self.objections: list[Callable[[Member], str | None]] = []  # give further reasons to refuse a joiner
        self.epoch_nodes: tuple[Node, ...] = ()  # members of state.epoch as logged
        self.classes = NO_CLASSES  # of state.epoch
        self.frozen = FrozenStates()
        self.welcomer: NodeId | None = None  # while this sheep fetches the state of the cluster from it
        self._coders = coders
        self._transport, proof = services.transport, services.transport.proof
        self._speaks = messages.PLAIN if proof is None else messages.TLS | (0 if proof.needed else messages.PLAIN)
        self.guard = DirectoryGuard()
        self.metadata = MetadataKeeper()
        self.known = known
        self.loaders = [self.known.load]  # read more of the base directory, once the cluster is known
        self.on_unfinished: list[Callable[[tuple[Any, ...]], None]] = []  # told the half-done volumes of a joiner
        self._backend = backend
        self._peers = peers
        self._lifecycle = lifecycle
        self._clock = services.clock
        self._random = services.random
        self._extras: dict[str, tuple[Export, Restore]] = {}
        self._left_hooks: list[Callable[[NodeId], None]] = []
        self._returned_hooks: list[Callable[[NodeId, Sequence[VdiState]], None]] = []
        self._members: dict[NodeId, Member] = {}  # in the order of joining
        self._absence = Absence(state, self.log, peers, backend, services.clock)
        self._failed_changes = FailedChanges(self, sequencer, self.other_members)
        self._deciding: tuple[NodeId, int] | None = None
        self._nonce = 0
        self.admitted = False  # this sheep takes part, and has the state of the others
        self._serving = False  # this sheep's disks belong to the running cluster

    # ---- calls from other parts

    def awaited(self) -> list[NodeId]:
        """The absent members of the last epoch, for which the cluster waits."""
        if self.state.status is ClusterStatus.OK:
            return []
        here = {member.node.id for member in self.members()}
        return [node.id for node in self.epoch_nodes if node.id not in here]

    def members(self) -> list[Member]:
        """Admitted members, oldest first."""
        return [member for member in self._members.values() if member.admitted]

    def other_members(self) -> list[NodeId]:
        """Admitted members but ourselves, oldest first."""
        return [member.node.id for member in self.members() if member.node.id != self.state.me.id]

    @property
    def oldest(self) -> bool:
        """Whether this sheep is the oldest admitted member."""
        members = self.members()
        return bool(members) and members[0].node.id == self.state.me.id

    @property
    def has_joiners(self) -> bool:
        """Whether some node waits to be admitted or refused."""
        return any(member.pending for member in self._members.values())

    def extra(self, name: str, export: Export, restore: Restore) -> None:
        """Registers more replicated state that a joiner needs. ``restore(None)`` must reset it."""
        self._extras[name] = (export, restore)

    def on_left(self, hook: Callable[[NodeId], None]) -> None:
        """``hook(node)`` is called after an admitted member's ``Left`` was applied."""
        self._left_hooks.append(hook)

    def on_returned(self, hook: Callable[[NodeId, Sequence[VdiState]], None]) -> None:
        """Calls ``hook(node, its volumes)`` on every member as it admits a node, and on that node before it serves."""
        self._returned_hooks.append(hook)

    async def reached(self, position: int) -> None:
        """Waits until this sheep has handled every event up to ``position``."""
        while self.done < position or not self.admitted:
            await self._progress.wait()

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

    async def epoch_ring(self, epoch: int) -> Ring | None:
        """The ring of an earlier epoch as it was logged; ``None`` when no member knows it."""
        return await self.log.ring(epoch, self.other_members())

    async def complete_epochs(self) -> None:
        """Fetches the epochs that this sheep's log lacks from the other members."""
        await self.log.complete(self.other_members())

    # ---- start and stop

    async def _prepare(self, *, again: bool) -> tuple[bytes, list[bytes]]:
        if not again:
            await self._load()
        elif self.log.own_ctime and self.log.own_ctime == self.state.ctime:
            # The session may have ended while an epoch was being written.
            epoch, self.epoch_nodes, self.classes = await self.log.load_newest()
            self.state.install(epoch=epoch)
        if not self.gateway:
            await self._absence.mark_stale(self.epoch_nodes, self._driver.detection_s)
        self._nonce = self._random.getrandbits(64)  # tells one join from the next
        metadata, server = await self.metadata.greeting(), await self.own_server()
        states, unfinished = inventory(self.state.vdis)
        first, *others = messages.inventory_chunks(states)
        greeting = replace(self._greeting(first, unfinished, complete=not others), metadata=metadata, server=server)
        return greeting.pack(), messages.inventory_messages(others)

    async def _load(self) -> None:
        """Loads the state from this sheep's own disks."""
        if not await self.log.load_config():
            return
        state = self.state
        epoch, self.epoch_nodes, self.classes = await self.log.load_newest()
        drain_zones = next((node.drain_zones for node in self.epoch_nodes if node.id == state.me.id), 0)
        state.me = replace(state.me, drain_zones=drain_zones)
        data = await self._backend.executor.run(self._backend.storedir.read_codings)
        state.codings.update(unpack_record(data, state.ctime))
        if self._backend.store is not None:
            recycle = bool(state.flags & ClusterFlag.RECYCLE_VID)
            state.vdis.merge(await self._backend.use(partial(local_states, ctime=state.ctime, recycle=recycle)))
        for load in self.loaders:
            await load()
        state.install(epoch=epoch)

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
            features=state.features,
            installed=self._coders,
            speaks=self._speaks,
            directory=self.guard.greeting(),
        )

    def _ended(self) -> None:
        self.guard.session_ended(on_purpose=self._able is not None or self._give_up or self._refusal is not None)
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
            if self.witness:  # it rejoins, and then waits for the storage node that was the last to serve
                self._give_up = True
                self._stop_serving()
                return
            logger.info("only gateway nodes are remaining, exiting")
            self._lifecycle.stop(0, "only gateway nodes are remaining, exiting")
            return
        await self._refresh(changed=True)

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

    @property
    def _ending(self) -> bool:
        return self.state.status in (ClusterStatus.SHUTDOWN, ClusterStatus.KILLED)

    # ---- admission

    def _change(self, member: Member) -> None:
        """Replaces the member's record. Frozen copies of the state keep the old one."""
        self._members[member.node.id] = member

    def _decide(self) -> None:
        """The oldest admitted member judges one joiner at a time, because each verdict changes the state."""
        if not self.oldest or self._deciding is not None or self._ending:
            return
        joiner = next((member for member in self._members.values() if member.pending), None)
        if joiner is None or not joiner.complete:
            return
        node, nonce = joiner.node.id, joiner.greeting.nonce
        self._deciding = (node, nonce)
        reason = refusal(self.state, self._members, joiner)
        for objection in self.objections:
            reason = reason or objection(joiner)
        doubts = self._speaks & messages.TLS or self.guard.is_suspect(joiner)
        if reason is None and doubts and node != self.state.me.id and self._tasks is not None:
            self._tasks.start_soon(self._look_at, joiner)
        else:
            self._judge(node, nonce, reason)

    async def _look_at(self, joiner: Member) -> None:
        """Checks the joiner's certificate and directory, and judges it. An untrusted node must not get any data."""
        node, nonce = joiner.node.id, joiner.greeting.nonce
        reason = await distrusted(self._transport, node) if self._speaks & messages.TLS else None
        reason = reason or await self.guard.objection(joiner)
        if self._deciding == (node, nonce) and self.oldest:
            self._judge(node, nonce, reason)

    def _judge(self, node: NodeId, nonce: int, reason: str | None) -> None:
        if reason is None:
            self.send_soon(messages.WELCOME, node=node.pack(), nonce=nonce)
        else:
            logger.warning("node=%s is refused: %s", node.text, reason)
            self.send_soon(messages.REFUSE, node=node.pack(), nonce=nonce, why=reason)

    def _decided(self, node: NodeId) -> None:
        if self._deciding is not None and self._deciding[0] == node:
            self._deciding = None

    def _judged(self, sender: NodeId, fields: Fields) -> Member | None:
        """The member that a verdict is about, unless it is not valid (any more)."""
        node = messages.node_id_field(fields, "node")
        member = self._members.get(node)
        self._decided(node)
        if member is None or not member.pending or member.greeting.nonce != messages.integer(fields, "nonce"):
            return None
        if self.admitted and self.members()[0].node.id != sender:
            return None
        return member

    def _refused(self, sender: NodeId, fields: Fields) -> None:
        member = self._judged(sender, fields)
        if member is not None:
            self._change(replace(member, refused=True))
            if member.node.id == self.state.me.id:
                self._refusal = messages.text(fields, "why")
                logger.error("%s", self._refusal)
                logger.error("failed to join Sheepdog")
        self._decide()

    async def _welcomed(self, sender: NodeId, fields: Fields) -> None:
        member = self._judged(sender, fields)
        if member is not None and member.node.id == self.state.me.id:
            await self._adopt(sender)
        elif member is not None and self.admitted:
            before, epoch = self.epoch_nodes, self.state.epoch
            await self._admit(member)
            self.frozen.keep(member.greeting.nonce, self._transfer(before, lifted=self.state.epoch != epoch).pack)
        self._decide()

    async def _found_if_oldest(self, view: tuple[Node, ...]) -> None:
        me = self._members.get(self.state.me.id)
        if me is None or not me.pending or not view or view[0].id != self.state.me.id:
            return
        state = self.state
        state.ctime = state.epoch = 0
        state.flags = mode_flag(state.mode) | (ClusterFlag.AUTO_VNODES if self.auto_vnodes else ClusterFlag(0))
        state.recovery_disabled = False
        # Use the whole inventory, although only a part may have been sent.
        me = replace(me, inventory=(*me.inventory, *inventory(self.state.vdis)[0], *self.known.remembered()))
        state.vdis.clear()
        self.epoch_nodes, self.classes = (), NO_CLASSES
        self.sequencer.restore([])
        for _, restore in self._extras.values():
            restore(None)
        await self._admit(me)
        self._attach()
        logger.info("node=%s is the first member, epoch=%d status=%s", state.me.id.text, state.epoch, state.status.name)

    async def _admit(self, member: Member) -> None:
        """Admits ``member``, and updates the status, the epoch and the volumes from its greeting."""
        state, greeting = self.state, member.greeting
        if state.status is ClusterStatus.WAIT and greeting.ctime and (not state.ctime or self._is_newer(greeting)):
            adopt_configuration(state, greeting)
            state.epoch, self.epoch_nodes, self.classes = greeting.epoch, greeting.members, greeting.classes
            self.log.learn_time(greeting.epoch, greeting.epoch_time)
        last_member = any(node.id == member.node.id for node in self.epoch_nodes)
        if greeting.ctime == state.ctime and (last_member or not state.flags & ClusterFlag.RECYCLE_VID):
            # With recycling, volumes that only an outsider knows may be ones that were reclaimed in its absence.
            # A running cluster knows every switch of redundancy that counts. Any other one never took effect.
            state.vdis.merge(member.inventory, revisions=state.status is not ClusterStatus.OK)
            for merge in self.on_unfinished:
                merge(greeting.unfinished)
        if greeting.ctime == state.ctime:
            if greeting.flags & ClusterFlag.THIN:
                await self.log.become_thin()  # a crash may have ended the others before they noted the conversion
            state.features = state.features.merged(greeting.features)
            for policy, coding in greeting.codings.items():
                state.codings.setdefault(policy, coding)
            for hook in self._returned_hooks:
                hook(member.node.id, member.inventory)
        self.guard.admitted(member)
        self._change(member.admit())
        logger.info("node=%s joined", member.node.id.text)
        await self.reconsider()

    def _is_newer(self, greeting: Greeting) -> bool:
        if greeting.ctime != self.state.ctime:
            return False
        later = self.metadata.supersedes(greeting)
        return self.log.is_newer(greeting, self.epoch_nodes) if later is None else later

    async def _adopt(self, sender: NodeId) -> None:
        """Fetches and adopts the cluster's state, after this sheep was welcomed."""

        def candidates() -> list[NodeId]:
            # Only older members can have the state that was frozen for this sheep.
            return sorted(self._older, key=lambda node: node != sender)

        self.welcomer = sender
        try:
            data = await fetch(self._peers, self._nonce, candidates)
        finally:
            self.welcomer = None
        if data is None:
            # All older members have left. Younger ones may have a newer state, and take this sheep for the oldest.
            logger.warning("no member is left that could transfer the cluster state")
            self._give_up = True
            return
        transfer = Transfer.unpack(data)
        state = self.state
        if reason := transfer.refusal(state):
            self._refusal = reason
            raise JoinRefused(reason)
        adopt_configuration(state, transfer)
        state.vdis = VdiTable.restored(transfer.vdis)
        self.epoch_nodes, self.classes = transfer.epoch_nodes, transfer.classes
        self.log.learn_time(transfer.epoch, transfer.epoch_time)
        younger = self._members
        self._members = {member.node.id: member for member in transfer.members}
        for node, member in younger.items():
            self._members.setdefault(node, member)
        self.position = transfer.position
        self.done = self.position - 1
        self.sequencer.restore(transfer.claims)
        for name, (_, restore) in self._extras.items():
            restore(transfer.extras.get(name))
        state.vdis.drop_strangers({member.node.id for member in self.members()})
        if transfer.status is ClusterStatus.OK:
            await self._start_serving(transfer.before_nodes, transfer.epoch, lifted=transfer.lifted)
            await self.metadata.settle()
            time = transfer.epoch_time or self.log.time(transfer.epoch)
            await self.log.write(transfer.epoch, transfer.epoch_nodes, time, self.classes)
            await self._record_epoch(transfer.epoch)
        ring = self._ring()
        state.install(status=transfer.status, epoch=transfer.epoch, members=self._nodes(), ring=ring)
        if transfer.status is ClusterStatus.OK:
            if transfer.lifted:
                self._backend.recovery.membership_changed(Ring(transfer.before_nodes, self.classes), True)
                self.log.clean = False
            else:
                self._continue_epoch(ring)
        self._attach()
        self.send_soon(messages.READY)
        self._fetch_epochs()
        logger.info("joined: epoch=%d status=%s members=%d", state.epoch, state.status.name, len(state.members))

    def _attach(self) -> None:
        """Makes this sheep take part in changes and in the cluster-wide lock."""
        self.admitted = True
        self.sequencer.attach(self.broadcast)
        if self.state.joining:
            self.state.joining = False
            self.state.install()

    def _transfer(self, before: tuple[Node, ...], *, lifted: bool) -> Transfer:
        state = self.state
        return Transfer(
            **configuration(state),
            position=self.position,
            status=state.status,
            epoch_nodes=self.epoch_nodes,
            epoch_time=self.log.time(state.epoch),
            before_nodes=before,
            lifted=lifted,
            members=tuple(self._members.values()),
            vdis=state.vdis.picture(),
            claims=self.sequencer.export(),
            classes=self.classes,
            extras={name: export() for name, (export, _) in self._extras.items()},
        )

    # ---- epochs

    def _nodes(self) -> tuple[Node, ...]:
        return tuple(member.node for member in self.members())

    def _ring(self) -> Ring:
        auto = ClusterFlag.AUTO_VNODES in self.state.flags if self.state.ctime else self.auto_vnodes
        return weighted_ring(self._nodes(), self.state.mode, auto=auto, classes=self.classes)

    async def _refresh(self, *, changed: bool) -> None:
        """Updates the status, the epoch and the ring from the members.

        :param changed: a running cluster needs a new epoch even if the set of members is that of the newest one.
        """
        state = self.state
        running = state.status is ClusterStatus.OK
        if not running and not (state.ctime and state.epoch and self.epoch_nodes):
            self._install_ring()
            self._fetch_epochs()
            return
        # A member with other disks (where vnodes belong to disks) or another drain changes the newest epoch's ring.
        present = {member.node.id: (member.node.shares, member.node.drain_zones) for member in self.members()}
        last = {node.id: (node.shares, node.drain_zones) for node in self.epoch_nodes}
        if running:
            if changed or present != last:
                await self.lift()
            else:
                self._install_ring()
        elif last.keys() <= present.keys() and not self.metadata.is_awaited():
            if present != last:
                await self.lift()
            else:
                await self._resume()
        else:
            self._install_ring()
            self._fetch_epochs()

    async def reconsider(self) -> None:
        """Starts a waiting cluster, if nothing prevents that any more."""
        if not self._ending:
            await self._refresh(changed=False)

    def _install_ring(self) -> None:
        self.state.install(members=self._nodes(), ring=self._ring())

    async def lift(self, change: Callable[[], None] = lambda: None) -> None:
        """Begins a new epoch of the present members, and starts the recovery from the previous one.

        :param change: changes the state in the same instant as the epoch.
        """
        state = self.state
        before = self.epoch_nodes
        old_ring = state.ring if state.status is ClusterStatus.OK else Ring(before, self.classes)
        await self._start_serving(before, state.epoch)
        ring = self._ring()
        epoch = state.epoch + 1
        self.epoch_nodes = ring.nodes
        await self.metadata.begin(epoch)
        await self.log.write(epoch, ring.nodes, int(self._clock.time()), self.classes)
        await self._record_epoch(epoch)
        await witnessed(self.log, epoch, old_ring, ring, self._witnesses)
        change()
        state.install(status=ClusterStatus.OK, epoch=epoch, members=self._nodes(), ring=ring)
        self.log.clean = False
        logger.info("epoch=%d members=%d zones=%d", epoch, len(ring.nodes), ring.zones)
        self._backend.recovery.membership_changed(old_ring, True)
        self._fetch_epochs()
        if self.oldest:
            self.send_soon(messages.STAMP, e=self.log.stamp())

    def _witnesses(self) -> list[NodeId]:
        others = [one for one in self.members() if not (self.gateway or one.greeting.records_epochs)]
        return [one.node.id for one in others if one.greeting.witness and not self._is_leaving(one.node.id)]

    async def _resume(self) -> None:
        """Continues in the newest epoch, because exactly its members are back."""
        state = self.state
        await self._start_serving(self.epoch_nodes, state.epoch)
        await self.metadata.begin(state.epoch)
        await self._record_epoch(state.epoch)
        ring = self._ring()
        state.install(status=ClusterStatus.OK, members=self._nodes(), ring=ring)
        logger.info("epoch=%d continues, members=%d", state.epoch, len(ring.nodes))
        self._continue_epoch(ring)
        self._fetch_epochs()

    def _continue_epoch(self, ring: Ring) -> None:
        recovery, clean, self.log.clean = self._backend.recovery, self.log.clean, False
        if clean:
            recovery.resumed()
        else:
            recovery.membership_changed(ring, False)

    async def formatted(self, time: int) -> None:
        """Begins epoch 1 with the present members after a format. There is nothing to recover."""
        state = self.state
        self.classes = NO_CLASSES
        ring = self._ring()
        self.epoch_nodes = ring.nodes
        self._serving = True
        self.log.clean = False
        await self.log.write_config()
        await self.metadata.begin(1)
        await self.log.write(1, ring.nodes, time, self.classes)
        await self.guard.serving()
        await self._record_epoch(1)
        state.install(status=ClusterStatus.OK, epoch=1, members=self._nodes(), ring=ring)

    async def _start_serving(self, before: tuple[Node, ...], epoch: int, *, lifted: bool = False) -> None:
        """Prepares this sheep's disks for the running cluster, once per membership.

        :param before: the members of the epoch whose data is valid.
        :param epoch: the newest epoch of the cluster; with ``lifted`` it is the one after that of ``before``.
        :raises JoinRefused: the directory of this sheep must not be used.
        :raises ConfigError: it cannot store what its next start has to know.
        """
        if self._serving:
            return
        try:
            if reason := await self.guard.prepare(before, epoch - lifted):
                raise JoinRefused(reason)
            await self.log.catch_up(before, epoch, lifted=lifted, gateway=self.gateway)
            await self._backend.recovery.note_retired(epoch - lifted)
            await self.guard.serving()
        except (JoinRefused, ConfigError) as error:
            self._refusal = str(error)  # ends the session also where the error is caught
            raise
        self._serving = True

    def _fetch_epochs(self) -> None:
        if self._tasks is not None and self.state.epoch:
            self._tasks.start_soon(self.log.try_complete, self.other_members)
