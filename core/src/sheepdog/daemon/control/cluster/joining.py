"""Admits or refuses the nodes that join, and gives a new member the replicated state. ``admission`` has the rules.

A member is *admitted* by a WELCOME of the oldest admitted member. The invariant that makes "oldest" agree everywhere:
joiners are judged strictly in the order of joining, so an admitted member is older than every one that still waits. A
sheep that finds itself the oldest of all without having been welcomed is therefore alone with what it knows, and founds
the cluster from its own disks.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import anyio

from sheepdog.contracts.cluster import ClusterDriver
from sheepdog.contracts.services import Services
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.admission import (
    Member,
    Transfer,
    adopt_configuration,
    configuration,
    explained,
    refusal,
)
from sheepdog.daemon.control.cluster.epochs import Epochs
from sheepdog.daemon.control.cluster.local_volumes import inventory
from sheepdog.daemon.control.cluster.messages import Fields, Greeting
from sheepdog.daemon.control.cluster.sequencer import Sequencer
from sheepdog.daemon.control.cluster.transfer import FrozenStates, fetch
from sheepdog.daemon.data.requests.trust import depends_on_clock, distrusted
from sheepdog.daemon.interfaces import Backend, PeerCaller
from sheepdog.daemon.state import SheepState
from sheepdog.daemon.vdi_table import VdiTable
from sheepdog.errors import JoinRefused
from sheepdog.model.clusterinfo import ClusterFlag, ClusterStatus, mode_flag
from sheepdog.model.disk_classes import NO_CLASSES
from sheepdog.model.features import ALWAYS_ON
from sheepdog.model.node import Node, NodeId
from sheepdog.model.ring import Ring
from sheepdog.model.vacancies import NO_VACANCIES
from sheepdog.model.vdi_state import VdiState

logger = logging.getLogger(__name__)

Export = Callable[[], Any]
Restore = Callable[[Any], None]


class Joining(Epochs):
    """Both sides of a join: that of the members, and that of the joiner."""

    def __init__(
        self,
        state: SheepState,
        driver: ClusterDriver,
        backend: Backend,
        peers: PeerCaller,
        sequencer: Sequencer,
        services: Services,
        *,
        auto_vnodes: bool,
    ) -> None:
        super().__init__(state, driver, backend, peers, services.clock, auto_vnodes=auto_vnodes)
        self.sequencer = sequencer
        self.objections: list[Callable[[Member], str | None]] = []  # give further reasons to refuse a joiner
        self.clock_checks: list[Callable[[], Awaitable[bool]]] = []  # return whether this sheep leaves for its clock
        self.frozen = FrozenStates()
        self._welcomers: list[NodeId] = []  # while this sheep fetches the state of the cluster, whom it may ask
        self._fetching: anyio.CancelScope
        self._transport, proof = services.transport, services.transport.proof
        self._speaks = messages.PLAIN if proof is None else messages.TLS | (0 if proof.needed else messages.PLAIN)
        self.on_unfinished: list[Callable[[tuple[Any, ...]], None]] = []  # get the unfinished volumes of a joiner
        self._peers = peers
        self._extras: dict[str, tuple[Export, Restore]] = {}
        self._returned_hooks: list[Callable[[NodeId, Sequence[VdiState]], None]] = []
        self._deciding: tuple[NodeId, int] | None = None
        self._nonce = 0
        self.admitted = False  # this sheep takes part, and has the state of the others

    def extra(self, name: str, export: Export, restore: Restore) -> None:
        """Registers more replicated state that a joiner needs. ``restore(None)`` must reset it."""
        self._extras[name] = (export, restore)

    def on_returned(self, hook: Callable[[NodeId, Sequence[VdiState]], None]) -> None:
        """Calls ``hook(node, its volumes)`` on every member as it admits a node, and on that node before it serves."""
        self._returned_hooks.append(hook)

    # ---- verdicts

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
            self._tasks.start_soon(self._check_joiner, joiner)
        else:
            self._judge(node, nonce, reason)

    async def _check_joiner(self, joiner: Member) -> None:
        """Checks the joiner's certificate and directory, and judges it. An untrusted node must not get any data."""
        node, nonce = joiner.node.id, joiner.greeting.nonce
        distrust = await distrusted(self._transport, node) if self._speaks & messages.TLS else None
        for leaves in self.clock_checks if depends_on_clock(distrust) else ():
            if await leaves():
                return  # the next member judges
        reason = await self.guard.objection(joiner) if distrust is None else str(distrust)
        if self._deciding == (node, nonce) and self.oldest:
            self._judge(node, nonce, reason)

    def _judge(self, node: NodeId, nonce: int, reason: str | None) -> None:
        if reason is None:
            self.send_soon(messages.WELCOME, node=node.pack(), nonce=nonce, empty=not self.state.vdis.schemes)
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
                self._refusal = explained(messages.text(fields, "why"))
                logger.error("%s", self._refusal)
                logger.error("failed to join Sheepdog")
        self._decide()

    async def _welcomed(self, sender: NodeId, fields: Fields) -> None:
        member = self._judged(sender, fields)
        if member is not None and member.node.id == self.state.me.id:
            await self._adopt(sender)
        elif member is not None and self.admitted:
            before, epoch = self.epoch_nodes, self.state.epoch
            await self._admit(member, empty=bool(fields.get("empty")))
            self.frozen.keep(member.greeting.nonce, self._transfer(before, advanced=self.state.epoch != epoch).pack)
        self._decide()

    # ---- the state of a new member

    async def _found_if_oldest(self, view: tuple[Node, ...]) -> None:
        me = self._members.get(self.state.me.id)
        if me is None or not me.pending or not view or view[0].id != self.state.me.id:
            return
        state = self.state
        state.ctime = state.epoch = 0
        state.flags = mode_flag(state.mode) | (ClusterFlag.AUTO_VNODES if self.auto_vnodes else ClusterFlag(0))
        state.recovery_disabled = False
        # Use the whole inventory, although only a part may have been sent.
        me = replace(me, inventory=(*me.inventory, *inventory(self.state.vdis)[0]))
        state.vdis.clear()
        self.epoch_nodes, self.classes = (), NO_CLASSES
        self.sequencer.restore([])
        for _, restore in self._extras.values():
            restore(None)
        await self._admit(me)
        self._attach()
        logger.info("node=%s is the first member, epoch=%d status=%s", state.me.id.text, state.epoch, state.status.name)

    async def _admit(self, member: Member, *, empty: bool = False) -> None:
        """Admits ``member``, and updates the status, the epoch and the volumes from its greeting.

        :param empty: the cluster has no volume, so that there is nothing to catch up with.
        """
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
        await self.reconsider(NO_VACANCIES if empty else self.next_vacancies())

    def _is_newer(self, greeting: Greeting) -> bool:
        if greeting.ctime != self.state.ctime:
            return False
        later = self.metadata.supersedes(greeting)
        return self.log.is_newer(greeting, self.epoch_nodes) if later is None else later

    def welcomers(self) -> list[NodeId]:
        """The members from which this sheep is fetching the state of the cluster, in the order in which it asks."""
        return [node for node in self._welcomers if node in self._older]

    def skip_welcomer(self, node: NodeId) -> None:
        """Stops asking one of the ``welcomers``, which does not answer."""
        self._welcomers.remove(node)
        self._fetching.cancel()

    async def _fetch_state(self, sender: NodeId) -> bytes | None:
        # Only older members can have the state that was frozen for this sheep.
        self._welcomers = sorted(self._older, key=lambda node: node != sender)
        try:
            while True:
                with anyio.CancelScope() as self._fetching:
                    return await fetch(self._peers, self._nonce, self.welcomers)
        finally:
            self._welcomers = []

    async def _adopt(self, sender: NodeId) -> None:
        """Fetches and adopts the cluster's state, after this sheep was welcomed."""
        data = await self._fetch_state(sender)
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
        if self.rejoin_with_features():
            return
        if transfer.status is ClusterStatus.OK:
            await self._start_serving(transfer.before_nodes, transfer.epoch, advanced=transfer.advanced)
            await self.metadata.ensure_stored()
            time = transfer.epoch_time or self.log.time(transfer.epoch)
            await self.log.write(transfer.epoch, transfer.epoch_nodes, time, self.classes)
            await self._record_epoch(transfer.epoch)
        ring, recover = self._ring(), partial(self._recover_after_join, transfer)
        state.install(status=transfer.status, epoch=transfer.epoch, members=self._nodes(), ring=ring, recover=recover)
        self._attach()
        self.send_soon(messages.READY)
        self._fetch_epochs()
        logger.info("joined: epoch=%d status=%s members=%d", state.epoch, state.status.name, len(state.members))

    def rejoin_with_features(self) -> bool:
        """Ends the session after this event if a cluster of release 1.5 has features off, and returns whether it has.

        Its members switch on those in a greeting of their own cluster, which this sheep can send from now on.
        """
        if lacks := not self.state.features.on >= ALWAYS_ON:
            logger.info("the cluster has features off; joining again to switch them on")
            self._give_up = True
        return lacks

    def _recover_after_join(self, transfer: Transfer) -> None:
        if transfer.status is not ClusterStatus.OK:
            return
        if transfer.advanced:
            self._recover_from(Ring(transfer.before_nodes, self.classes))
        else:
            self._continue_epoch()

    def _attach(self) -> None:
        """Makes this sheep take part in changes and in the cluster-wide lock."""
        self.admitted = True
        self.sequencer.attach(self.broadcast)
        if self.state.joining:
            self.state.joining = False
            self.state.install()

    def _transfer(self, before: tuple[Node, ...], *, advanced: bool) -> Transfer:
        state = self.state
        return Transfer(
            **configuration(state),
            position=self.position,
            status=state.status,
            epoch_nodes=self.epoch_nodes,
            epoch_time=self.log.time(state.epoch),
            before_nodes=before,
            advanced=advanced,
            members=tuple(self._members.values()),
            vdis=state.vdis.picture(),
            claims=self.sequencer.export(),
            classes=self.classes,
            extras={name: export() for name, (export, _) in self._extras.items()},
        )
