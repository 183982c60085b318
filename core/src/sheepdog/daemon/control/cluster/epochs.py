"""Derives the cluster's status, its epoch and its ring from the admitted members.

A running cluster begins a new epoch at each change of its members. A waiting one starts when all members of its newest
epoch are back. Only the task that handles the driver's events changes this state (``membership``).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from sheepdog.contracts.cluster import ClusterDriver
from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.admission import (
    DirectoryGuard,
    Member,
    MetadataPort,
)
from sheepdog.daemon.control.cluster.epoch_log import EpochLog
from sheepdog.daemon.control.cluster.session import SessionOwner
from sheepdog.daemon.interfaces import Backend, PeerCaller
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ConfigError, JoinRefused, TransportError
from sheepdog.model.clusterinfo import ClusterFlag, ClusterStatus
from sheepdog.model.disk_classes import NO_CLASSES, ClassMap
from sheepdog.model.node import Node, NodeId
from sheepdog.model.ring import Ring, weighted_ring
from sheepdog.model.vacancies import NO_VACANCIES, Vacancies

logger = logging.getLogger(__name__)


class Epochs(SessionOwner):
    """The members and the epochs, as one sheep knows them."""

    def __init__(
        self,
        state: SheepState,
        driver: ClusterDriver,
        backend: Backend,
        peers: PeerCaller,
        clock: Clock,
        *,
        auto_vnodes: bool,
    ) -> None:
        super().__init__(state, driver)
        self.log = EpochLog(state, backend, peers)
        self.auto_vnodes = auto_vnodes
        self.gateway = state.me.gateway
        self.epoch_nodes: tuple[Node, ...] = ()  # members of state.epoch as logged
        self.classes = NO_CLASSES  # of state.epoch
        self.guard = DirectoryGuard()
        self.metadata = MetadataPort()
        self._backend = backend
        self._clock = clock
        self._members: dict[NodeId, Member] = {}  # in the order of joining
        self._serving = False  # this sheep's disks belong to the running cluster

    # ---- members

    def awaited(self) -> list[NodeId]:
        """The members of the last epoch for which the cluster waits: they are absent, or their disks are."""
        if self.state.status is ClusterStatus.OK:
            return []
        here = {member.node.id for member in self.members()}
        lacking = {one.node.id for one in self.members() if one.node.lacks_disks}
        return [
            node.id for node in self.epoch_nodes if node.id not in here or (node.id in lacking and not node.lacks_disks)
        ]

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

    @property
    def _ending(self) -> bool:
        return self.state.status in (ClusterStatus.SHUTDOWN, ClusterStatus.KILLED)

    # ---- epochs

    async def epoch_ring(self, epoch: int, *, strict: bool = False) -> Ring | None:
        """The ring of an earlier epoch as it was logged; ``None`` when no member knows it.

        :raises TransportError: with ``strict``, if only a member that does not answer may know it.
        """
        ring = await self.log.ring(epoch, self.other_members(), strict=strict)
        if ring is None and strict and any(node.id not in self._members for node in self.state.ring.nodes):
            raise TransportError(f"a node is leaving, and may know the members of epoch {epoch}")  # it was not asked
        return ring

    async def complete_epochs(self) -> None:
        """Fetches the epochs that this sheep's log lacks from the other members."""
        await self.log.complete(self.other_members())

    def _nodes(self) -> tuple[Node, ...]:
        return tuple(member.node for member in self.members())

    def _ring(self, classes: ClassMap | None = None) -> Ring:
        auto = ClusterFlag.AUTO_VNODES in self.state.flags if self.state.ctime else self.auto_vnodes
        return weighted_ring(
            self._nodes(), self.state.mode, auto=auto, classes=self.classes if classes is None else classes
        )

    def next_vacancies(self, sick: frozenset[NodeId] | None = None) -> Vacancies:
        """The vacancies for an epoch of the present members, which follows one in which the cluster runs.

        :param sick: without it, the sick nodes stay so, unless a storage node of another zone has left.
        """
        state, before = self.state, self.state.ring
        if state.status is not ClusterStatus.OK or not state.allows_vacancies:
            return NO_VACANCIES
        if sick is None:
            sick, present = before.vacancies.sick, {node.id for node in self._nodes()}
            zones = {node.zone for node in (*before.nodes, *before.vacancies.kept) if node.id in sick}
            if any(node.id not in present and node.zone not in zones for node in before.storage):
                sick = frozenset()
        ring = self._ring(replace(self.classes, vacancies=Vacancies(sick=sick)))
        return before.vacancies.following(before.storage, ring.storage, sick)

    async def _refresh(self, *, changed: bool, vacancies: Vacancies = NO_VACANCIES) -> None:
        """Updates the status, the epoch and the ring from the members.

        :param changed: a running cluster needs a new epoch even if the set of members is that of the newest one.
        :param vacancies: of a new epoch in a running cluster.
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
                await self.begin_epoch(vacancies=vacancies)
            else:
                self._install_ring()
        elif not self.awaited() and not self.metadata.is_awaited():
            if present != last or any(one.reports("disk_given_up") for one in self.members()):
                await self.begin_epoch()
            else:
                await self._resume()
        else:
            self._install_ring()
            self._fetch_epochs()

    async def reconsider(self, vacancies: Vacancies = NO_VACANCIES) -> None:
        """Starts a waiting cluster, if nothing prevents that any more. The parameter is that of ``_refresh``."""
        if not self._ending:
            await self._refresh(changed=False, vacancies=vacancies)

    def _install_ring(self) -> None:
        self.state.install(members=self._nodes(), ring=self._ring())

    async def begin_epoch(
        self, change: Callable[[], None] = lambda: None, *, vacancies: Vacancies = NO_VACANCIES
    ) -> None:
        """Begins a new epoch of the present members, and starts the recovery from the previous one.

        :param change: changes the state in the same instant as the epoch.
        """
        state = self.state
        before = self.epoch_nodes
        old_ring = state.ring if state.status is ClusterStatus.OK else Ring(before, self.classes)
        await self._start_serving(before, state.epoch)
        self.classes = replace(self.classes, vacancies=vacancies)
        ring = self._ring()
        epoch = state.epoch + 1
        self.epoch_nodes = ring.nodes
        await self.metadata.begin(epoch)
        await self.log.write(epoch, ring.nodes, int(self._clock.time()), self.classes)
        await self._record_epoch(epoch)
        change()
        recover = partial(self._recover_from, old_ring)
        state.install(status=ClusterStatus.OK, epoch=epoch, members=self._nodes(), ring=ring, recover=recover)
        logger.info("epoch=%d members=%d zones=%d", epoch, len(ring.nodes), ring.zones)
        if vacancies.kept:
            logger.info("replicas stay on %s", ", ".join(node.id.text for node in vacancies.serving))
        self._fetch_epochs()
        if self.oldest:
            self.send_soon(messages.STAMP, e=self.log.stamp())

    async def _resume(self) -> None:
        """Continues in the newest epoch, because exactly its members are back."""
        state = self.state
        await self._start_serving(self.epoch_nodes, state.epoch)
        await self.metadata.begin(state.epoch)
        if self.log.own_epoch < state.epoch:  # the outage came before this member had logged it
            time = self.log.time(state.epoch) or int(self._clock.time())
            await self.log.write(state.epoch, self.epoch_nodes, time, self.classes)
        await self._record_epoch(state.epoch)
        ring = self._ring()
        state.install(status=ClusterStatus.OK, members=self._nodes(), ring=ring, recover=self._continue_epoch)
        logger.info("epoch=%d continues, members=%d", state.epoch, len(ring.nodes))
        self._fetch_epochs()

    def _recover_from(self, old_ring: Ring) -> None:
        self.log.clean = False
        self._backend.recovery.membership_changed(old_ring, True)

    def _continue_epoch(self) -> None:
        recovery, clean, self.log.clean = self._backend.recovery, self.log.clean, False
        if clean:
            recovery.resumed()
        else:
            recovery.membership_changed(self.state.ring, False)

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

    async def _start_serving(self, before: tuple[Node, ...], epoch: int, *, advanced: bool = False) -> None:
        """Prepares this sheep's disks for the running cluster, once per membership.

        :param before: the members of the epoch whose data is valid.
        :param epoch: the newest epoch of the cluster; with ``advanced`` it is the one after that of ``before``.
        :raises JoinRefused: the directory of this sheep must not be used.
        :raises ConfigError: it cannot store what its next start has to know.
        """
        if self._serving:
            return
        try:
            if reason := await self.guard.prepare(before, epoch - advanced):
                raise JoinRefused(reason)
            await self.log.catch_up(before, epoch, advanced=advanced, gateway=self.gateway)
            await self._backend.recovery.note_retired(epoch - advanced)
            await self.guard.serving()
        except (JoinRefused, ConfigError) as error:
            self._refusal = str(error)  # ends the session also where the error is caught
            raise
        self._serving = True

    def _fetch_epochs(self) -> None:
        if self._tasks is not None and self.state.epoch:
            self._tasks.start_soon(self.log.try_complete, self.other_members)
