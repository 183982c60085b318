"""Lets ownership and the operator's restrictions follow a volume's data (docs/tenants.md#what-the-operator-has-set).

Both are rows under the id of the volume, so they stay with it through renames, rollbacks and the trash. Data leaves the
volume in three ways. A clone inherits the restrictions. The snapshots of a deleted volume get them as rows of their
own. A backup or a mirror carries the ownership, and the command ``own`` stores it in the other cluster.
"""

from __future__ import annotations

from dataclasses import dataclass

from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.management.listing import Listing, requested_labels
from sheepdog.errors import InvalidParameters
from sheepdog.model import labels
from sheepdog.model.inode import InodeHeader
from sheepdog.model.ownership import Restrictions, lower_rate
from sheepdog.model.rates import imposed_rate, pack_tenants_rate, unpack_rate
from sheepdog.model.settings import (
    CACHE,
    IDENTITY,
    INCOMPLETE,
    LIMIT,
    TENANT_BYTES,
    TENANT_CACHE,
    TENANT_LABELS,
    TENANT_RESTRICTED,
    TENANT_SNAPSHOT,
    WRITE_BACK,
    Change,
)
from sheepdog.model.stable_ids import stable_id
from sheepdog.wire import commands


@dataclass(eq=False, repr=False)
class Inheritance:
    """Serves ``own``. The callers of the other methods hold the cluster-wide lock."""

    _vdis: Vdis
    _listing: Listing

    def __post_init__(self) -> None:
        self._settings = self._vdis.settings

    def _identity(self, name: bytes) -> str:
        return self._settings.text(IDENTITY, name) or ""

    def _of_volume(self, name: bytes) -> Restrictions:
        asked = self._settings.text(TENANT_CACHE, self._identity(name).encode())
        overruled = asked == WRITE_BACK and name not in self._settings.of(CACHE)
        return Restrictions(imposed_rate(self._settings.text(LIMIT, name)), overruled)

    def _kept(self, snapshot: InodeHeader) -> Restrictions:
        """Those of the snapshot's deleted volume, unless that is back from the trash and has its own again."""
        volume, kept = Restrictions.unpack(self._settings.text(TENANT_RESTRICTED, _key(snapshot)))
        return Restrictions() if volume and volume == self._identity(snapshot.name) else kept

    def restrictions(self, snapshot: InodeHeader) -> Restrictions:
        """What binds a tenant's clone of the snapshot."""
        return self._of_volume(snapshot.name).joined(self._kept(snapshot))

    async def before_deletion(self, name: bytes) -> None:
        """Stores the volume's restrictions with its snapshots, which outlive it."""
        if not (self._of_volume(name) or self._settings.of(TENANT_RESTRICTED)):
            return
        changes = []
        for snapshot in await self._listing.snapshots_of(name):
            kept = self.restrictions(snapshot)
            text = kept.pack("" if self._kept(snapshot) else self._identity(name)) if kept else None
            if text != self._settings.text(TENANT_RESTRICTED, _key(snapshot)):
                changes.append(Change(TENANT_RESTRICTED, _key(snapshot), text))
        await self._settings.change_in_batches(changes)

    def before_rollback(self, snapshot: InodeHeader) -> list[Change]:
        """What restricts a volume that is about to get the data of an earlier volume with its name."""
        name, kept, changes = snapshot.name, self._kept(snapshot), []
        if kept.limit:
            now = self._settings.text(LIMIT, name)
            rates = (lower_rate(rate, kept.limit) for rate in (unpack_rate(now), imposed_rate(now)))
            changes.append(Change(LIMIT, name, pack_tenants_rate(*rates)))
        if kept.write_through:
            changes += [Change(CACHE, name, None), Change(TENANT_CACHE, self._identity(name).encode(), WRITE_BACK)]
        return changes

    async def own(self, command: commands.Own) -> Fields:
        """Records what a tenant has made of a volume that a restore or a mirror is filling."""
        name, own_labels = command.name, labels.pack(requested_labels(command.labels))
        if command.cache not in ("", WRITE_BACK):
            raise InvalidParameters(f"{command.cache!r:.40} is not a cache mode")
        await self._settings.complete()
        async with self._vdis.sequencer.exclusive() as lock:
            vid, header = (await self._vdis.lookup(lock, name)).found()
            if self._settings.text(INCOMPLETE, name) != command.note:
                return {"differ": [name]}
            identity = (self._identity(name) or stable_id(vid, header.create_time)).encode()
            wanted = [
                Change(IDENTITY, name, identity.decode()),
                Change(TENANT_BYTES, identity, None if command.low is None else f"{command.low} {command.high}"),
                Change(TENANT_LABELS, identity, own_labels),
                Change(TENANT_CACHE, identity, command.cache or None),
            ]
            tags = set(command.tags)
            for snapshot in await self._listing.snapshots_of(name) if tags else ():
                if snapshot.tag in tags:
                    wanted.append(Change(TENANT_SNAPSHOT, _key(snapshot), snapshot.tag.hex()))
            await self._settings.change_in_batches(
                one for one in wanted if one.text != self._settings.text(one.subject, one.name)
            )
        return {}


def _key(snapshot: InodeHeader) -> bytes:
    return stable_id(snapshot.vdi_id, snapshot.create_time).encode()
