"""What one sheep knows: its own identity, the cluster's configuration, the epoch and its ring, all volumes.

The control plane (membership, cluster operations) changes it, always between two awaits; the data path only reads it.
Everything here is the same on every member once the same events were processed, except ``me`` and the local store.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Final

from sheepdog.daemon.schemes import Coding
from sheepdog.daemon.vdi_table import VdiTable
from sheepdog.model import anchors
from sheepdog.model.clusterinfo import ClusterFlag, ClusterStatus
from sheepdog.model.features import FeatureSet
from sheepdog.model.ids import is_sparse
from sheepdog.model.node import Node, VnodeMode
from sheepdog.model.overlays import OBJECT_SHIFT_MAX, volume_of
from sheepdog.model.ring import Ring
from sheepdog.model.settings import DEGRADED_WRITES, ON
from sheepdog.model.stores import CLASSIC_STORES, PACKS_STORE
from sheepdog.model.vacancies import obstacle_for
from sheepdog.model.vdi_state import VdiState
from sheepdog.toolkit.settings_view import View

CLUSTER_ITSELF = "(the cluster)"  # in place of the host of a client, for work that changes no content
OK: Final = ClusterStatus.OK
"""An alias for the data path, because looking up an enum member costs as much as two calls."""


def always() -> bool:
    """The default for optional conditions."""
    return True


class SheepState:
    """The shared state of one daemon. Observers are called, on the loop, right after ``install`` swapped the view."""

    def __init__(
        self, me: Node, mode: VnodeMode = VnodeMode.NODE, batcher: AbstractContextManager[None] | None = None
    ) -> None:
        """
        :param mode: what vnodes belong to, and so how long node records are; never changes.
        :param batcher: the ``Batcher`` of the observers.
        """
        self._batcher = batcher or nullcontext()
        self.me = me
        self._host = me.id.host
        self.former_hosts: frozenset[str] = frozenset()
        """Earlier addresses of this host, until their attachments have moved (``admin.hosts.former_addresses``)."""
        self.mode = mode
        self.status = ClusterStatus.WAIT
        self.epoch = 0
        self.ctime = 0  # 0: never formatted
        self.flags = ClusterFlag(0)
        self.copies = 0
        self.copy_policy = 0
        self.block_size_shift = 0
        self.store_name = ""
        self.recovery_disabled = False
        self.has_served = False  # was OK at least once: requests then wait for a re-join instead of being refused
        self.joining = True  # the cluster's status is not known yet, and object requests wait for it
        self.excluded = False  # has left because its data path is broken, and waits until it works
        self.flushes = True  # false with ``-n``, with which a power loss can undo any write
        self.lacks_disks = False
        """This storage node runs without its disks (``repair.disks``). ``me`` says so from its next join on."""
        self.alive: Callable[[], bool] = always
        """Whether this sheep is certainly still a member, so that no node can have seen its ``Left``.

        The sheep serves nothing while this is false, or while it has no session.
        """
        self.members: tuple[Node, ...] = ()  # oldest first
        self.ring = Ring(())
        self.vdis = VdiTable()
        self.codings: dict[int, Coding] = {}
        """The recorded plugin of each policy byte. The dictionary is never replaced."""
        self.cached_volumes: set[bytes] = set()
        """The names of the write-back volumes whose writes this sheep may have cached."""
        self.flushed_volumes: set[bytes] = set()
        """The names of the volumes whose writes any sheep may have cached: their flushes go to all nodes."""
        self.writers: dict[bytes, frozenset[str]] = {}
        """The hosts to which each restricted volume is attached, by its name. The dictionary is never replaced."""
        self.settings = View()
        """The settings that are in force. Only ``metadata.settings`` changes them."""
        self.settings_complete = True
        """False after a total outage, until the members have agreed on their settings. Clients' changes wait."""
        self.conversion_postponed = False
        """An operator has cancelled the conversion to a thin cluster, so recovery leaves misplaced shards alone."""
        self.features = FeatureSet()
        self.disk_classes: Mapping[str, str] = {}
        """The class of each disk of this sheep that has one, by path. It is replaced as a whole."""
        self.store_shares: bool | None = None
        """Whether the store of this sheep can share blocks; ``None`` on a gateway."""
        self._observers: list[Callable[[], None]] = []

    @property
    def formatted(self) -> bool:
        return self.ctime != 0

    @property
    def serving(self) -> bool:
        """Whether this sheep serves reads and writes now."""
        return self.status is OK and self.alive()

    @property
    def thin(self) -> bool:
        """Whether the cluster is thin: objects take space only for written blocks, and share them with snapshots."""
        return ClusterFlag.THIN in self.flags

    @property
    def makes_overlays(self) -> bool:
        """Whether new clones get overlays. A gateway has no store to ask, and knows only those of this release."""
        shares = self.store_name in (PACKS_STORE, *CLASSIC_STORES) if self.store_shares is None else self.store_shares
        return self.thin and shares

    @property
    def allows_vacancies(self) -> bool:
        """Whether an epoch may have a kept ring or sick nodes. It is the same on all members of a running cluster."""
        return not self._vacancies_obstacle()

    def _vacancies_obstacle(self) -> str:
        obstacles = (
            (self.settings.text(DEGRADED_WRITES, b"") != ON, "the setting is off"),
            (not self.thin, "the cluster is not thin"),
            (self.recovery_disabled, "recovery is disabled"),
            (self.flags & ClusterFlag.STRICT, "the cluster is strict"),
            (self.flags & ClusterFlag.RECYCLE_VID, "the cluster reuses volume ids"),
        )
        return next((why for applies, why in obstacles if applies), "")

    def undegraded(self, awaited: Sequence[str]) -> dict[str, str]:
        """Why degraded writes have no effect at present, by the policy byte as text. Other policies are left out.

        :param awaited: the absent nodes whose objects are not rebuilt yet.
        """
        general, ring = self._vacancies_obstacle(), self.ring
        storage = ring.vacancies.kept or ring.storage
        displaced = ", ".join(sorted(set(awaited).difference(node.id.text for node in ring.vacancies.kept)))
        displaced = displaced and f"other hosts have taken the place of {displaced}, which is away"
        found = {one: general or obstacle_for(one, storage) or displaced for one in sorted({0, *self.vdis.policies})}
        return {str(policy): why for policy, why in found.items() if why}

    def may_write(self, vid: int, host: str) -> bool:
        """False if this sheep knows for certain that the attachments of the volume exclude the host.

        :param host: empty for the host of this sheep. ``CLUSTER_ITSELF`` may always write.
        """
        writers = self.writers
        if not writers or host == CLUSTER_ITSELF or (known := self.vdis.get(vid)) is None or known.snapshot:
            return True
        hosts = writers.get(known.name)
        if hosts is None:
            hosts = writers.get(self.settings.other_name(known.name))
        if hosts is None or (host or self._host) in hosts or not (self.settings_complete and self.serving):
            return True
        return not host and not self.former_hosts.isdisjoint(hosts)

    def sparse(self, oid: int, *, reserve: bool = False) -> bool:
        """Whether a new shard of the object does without space for its zeros.

        :param reserve: the object is preallocated.
        """
        return is_sparse(oid) or (self.thin and not reserve)

    def placement_oid(self, oid: int) -> int:
        """The id by which rings place the object."""
        return self.vdis.placing.placement_oid(oid)

    def class_of(self, vid: int) -> str:
        """The present disk class of a volume; empty for none."""
        return self.vdis.placing.class_of(self.ring, vid)

    def owner_of_copy(self, vid: int, source: int) -> int:
        """The owner of the volume's copy of an object of ``source``: an overlay if only that can share its blocks."""
        owner, parent, schemes = self.vdis.placing.owner_beside(vid, source), volume_of(source), self.vdis.schemes
        if owner == vid or schemes[vid] != schemes.get(parent) or schemes[vid][2] > OBJECT_SHIFT_MAX:
            return vid
        return owner if self.class_of(vid) == self.class_of(parent) else vid

    def copy_shares(self, vid: int, source: int) -> bool:
        """Whether the volume's copy of an object of ``source`` is placed and coded like that object."""
        parent, schemes, placed = volume_of(source), self.vdis.schemes, self.placement_oid
        alike = schemes.get(vid) == schemes.get(parent) and self.class_of(vid) == self.class_of(parent)
        return alike and placed(self.owner_of_copy(vid, source) << 32) == placed(source << 32)

    def disks_for(self, oid: int) -> tuple[str, ...]:
        """The paths of this sheep's disks that have the class of the object. None means that any disk will do."""
        name = self.vdis.placing.class_of_object(self.ring, oid)
        return tuple(path for path, its in self.disk_classes.items() if its == name) if name else ()

    def anchor_record(self, vid: int, new: VdiState | None = None) -> bytes:
        """What the inode has to say of its anchor, its class, its stripe unit and revision, and its origins.

        :param new: the state of a new volume, which the table does not have yet.
        """
        record = anchors.pack_record(self.ctime, vid, self.vdis.anchors.get(vid, 0))
        disk_class = (new.disk_class if new else "") or self.vdis.placing.first_class(vid)
        known = new or self.vdis.get(vid) or VdiState(vid)
        scheme = anchors.pack_scheme(self.ctime, vid, known.revision, known.copies, known.copy_policy, known.unit_shift)
        origins = anchors.pack_origins(self.ctime, vid, self.vdis.placing.origins_of(vid))
        return record + anchors.pack_class(self.ctime, vid, disk_class) + scheme + origins if self.thin else record

    def relatives(self, vid: int) -> Mapping[int, int]:
        """See ``VdiTable.relatives``."""
        return self.vdis.relatives(vid)

    @property
    def widths(self) -> frozenset[int]:
        """The numbers of shards that objects have, or had since the last format."""
        return frozenset({self.copies, *self.vdis.widths} - {0})

    def object_bytes_max(self) -> int:
        """No data object of the cluster is larger."""
        return 1 << max(self.block_size_shift, self.vdis.shift_max)

    def observe(self, changed: Callable[[], None]) -> None:
        """Registers ``changed()``, which is called after every change of status, epoch or ring.

        It must start or end requests only through ``Batcher.defer``, because other parts do not know the change yet.
        """
        self._observers.append(changed)

    def install(
        self,
        *,
        status: ClusterStatus | None = None,
        epoch: int | None = None,
        members: tuple[Node, ...] | None = None,
        ring: Ring | None = None,
        recover: Callable[[], None] = lambda: None,
    ) -> None:
        """Installs a new view. There is no await between the assignments, so no task sees only a part of it.

        :param recover: tells recovery, after the observers and before any waiting request resumes. Such a request could
            otherwise read a replica that recovery is about to mark stale.
        """
        if members is not None:
            self.members = members
        if ring is not None:
            self.ring = ring
            for node in ring.nodes:
                if node.id == self.me.id:
                    # A drained or sick node still announces its own vnodes, which count again afterwards.
                    is_aside = node.drain_zones or node.id in ring.vacancies.sick
                    self.me = replace(node, vnodes=self.me.vnodes) if is_aside else node
        if epoch is not None:
            self.epoch = epoch
        if status is not None:
            self.status = status
            self.has_served = self.has_served or status is ClusterStatus.OK
        with self._batcher:
            for changed in self._observers:
                changed()
            recover()
