"""Gathers the operations of several parts of the node under the contracts that modules see."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Container, Sequence
from typing import Any

from sheepdog.contracts.command_fields import Answer
from sheepdog.contracts.modules.volumes import ListedVdi
from sheepdog.contracts.orders import Orders
from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.admin.hosts.classes import DiskClasses
from sheepdog.daemon.control.admin.hosts.records import HostRows
from sheepdog.daemon.control.admin.room import Room
from sheepdog.daemon.control.catalog.commands import Commands
from sheepdog.daemon.control.catalog.interface import VolumeContents
from sheepdog.daemon.control.catalog.retained import RetainedVolumes
from sheepdog.daemon.control.catalog.retiring import Retiring
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.cluster.features import AskAll
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.sequencer import ClusterLock
from sheepdog.daemon.control.management.listing import Listing, visible_bytes
from sheepdog.daemon.control.management.scheme_switch import SchemeSwitch
from sheepdog.daemon.control.metadata.codings import Codings
from sheepdog.daemon.interfaces import Backend
from sheepdog.model.inode import InodeHeader
from sheepdog.wire.commands import Describe


class NodeCatalog:
    """Implements ``Catalog``."""

    def __init__(
        self,
        vdis: Vdis,
        listing: Listing,
        retained: RetainedVolumes,
        commands: Commands,
        listed: Callable[[], Awaitable[Sequence[ListedVdi]]],
        orders: Callable[..., Orders],
    ) -> None:
        self._vdis = vdis
        self._listing = listing
        self.orders = orders
        self.listed = listed
        self.snapshots = listing.snapshots_of
        self.add_retained = retained.add
        self.find = vdis.find
        self.lookup = vdis.lookup
        self.header = vdis.header
        self.stored_header = vdis.stored_header
        self.refuse_incomplete = vdis.refuse_incomplete
        self.continue_from = vdis.continue_from
        self.retire = Retiring(vdis).retire
        self.delete = vdis.deletions.begin
        self.before_deletion: Callable[..., None] = commands.before_deletion.append

    async def describe(self, identity: str, scope: Any) -> Answer:  # Any: as ``Command.scope``
        return await self._listing.describe(Describe(identity=identity, scope=scope))

    async def guest_bytes(self, header: InodeHeader) -> int:
        headers = await self._listing.encryption([ListedVdi(header.vdi_id, header)])
        return visible_bytes(header, headers.get(header.vdi_id))

    def before_lookup(self, subject: str, finish: Callable[[ClusterLock], Awaitable[None]]) -> None:
        assert subject not in self._vdis.finishers, f"two parts finish the operations in {subject}"
        self._vdis.finishers[subject] = finish


class NodePlacement:
    """Implements ``Placement``."""

    def __init__(
        self,
        room: Room,
        switch: SchemeSwitch,
        classes: DiskClasses,
        codings: Codings,
        contents: Callable[[], VolumeContents],
    ) -> None:
        self._contents = contents
        self.sizes = room.sizes
        self.plan = room.plan
        self.take_room = room.take
        self.bind = codings.bind
        self.with_unit = codings.with_unit
        self.retain = switch.retain
        self.recode = switch.step
        self.undo_raise = switch.undo_raise
        self.record_all = switch.record_all
        self.cancel_class_move = classes.cancel_move

    async def unshare(
        self, header: InodeHeader, own: Container[int], report: Callable[[int, int], Awaitable[None]]
    ) -> bool:
        return await self._contents().unshare(header, own, report)


class NodeMember:
    """Implements ``Member``."""

    def __init__(
        self,
        membership: Membership,
        backend: Backend,
        rows: HostRows,
        ask_all: AskAll,
        clock: Clock,
        leaving: list[Callable[[], Collection[str]]],
        grace_s: float,
    ) -> None:
        self.grace_s = grace_s
        self._leaving = leaving
        self._membership = membership
        self._backend = backend
        self._ask_all = ask_all
        self._clock = clock
        self.row_of = rows.of
        self.announce = membership.update
        self.replace_voter = membership.replace_server
        self.await_nodes = backend.recovery.maintenance_changed

    @property
    def oldest(self) -> bool:
        return self._membership.oldest

    @property
    def clean_epoch(self) -> int:
        return self._backend.recovery.clean_epoch

    @property
    def drains_disks(self) -> bool:
        return self._backend.store is not None and self._backend.store.drains_disks

    async def clocks(self) -> list[float]:
        members = await self._ask_all(self._membership.state.ring.nodes)
        return [self._clock.time() + member.skew_s for member in members if member.health] or [self._clock.time()]

    async def reports(self, only: Collection[str] | None = None) -> dict[str, Answer]:
        membership = self._membership
        known = (*membership.epoch_nodes, *(member.node for member in membership.members()), membership.state.me)
        nodes = {node.id: node for node in known if only is None or node.id.text in only}
        return {one.name: one.health for one in await self._ask_all([*nodes.values()]) if one.health is not None}

    def is_recovering(self) -> bool:
        status = self._backend.recovery.status()
        return status.in_recovery and not status.awaited

    def recover(self) -> None:
        self._backend.recovery.disks_changed()

    def disks(self) -> Collection[str]:
        return () if self._backend.store is None else self._backend.store.weights()

    def failed_disks(self) -> Collection[str]:
        return self._backend.failed

    def add_leaving_disks(self, paths: Callable[[], Collection[str]]) -> None:
        self._leaving.append(paths)

    async def drain_disk(self, path: str | None) -> None:
        await self._backend.drain_disk(path)

    async def uses_disk(self, path: str) -> bool:
        return await self._backend.use(lambda store: store.uses_disk(path))

    async def unplug(self, path: str) -> None:
        await self._backend.unplug(path)
