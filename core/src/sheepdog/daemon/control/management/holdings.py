"""What a tenant holds, and its quota (docs/tenants.md#the-quota).

A tenant is any caller that sends commands with a restricted scope. Operators have many ways to make volumes and
snapshots, and tenants have one, so the cluster records what tenants make. Whatever has no record is the operator's.

A record is stored before the change that it describes, and is written so that it does no harm if the change never
happens. Records of what no longer exists are removed from time to time. All changes run under the cluster-wide lock.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Callable, Sequence
from typing import NamedTuple

from anyio.lowlevel import checkpoint

from sheepdog.daemon.control.catalog.interface import ListedVdi
from sheepdog.daemon.control.catalog.retained import Retained, RetainedVolumes
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.management.listing import Listing, is_hidden, visible_bytes
from sheepdog.errors import RequestError
from sheepdog.management.errors import QuotaExceeded
from sheepdog.model.attachments import Attachments, TenantHosts
from sheepdog.model.features import Feature
from sheepdog.model.inode import InodeHeader
from sheepdog.model.schedule import time_of
from sheepdog.model.scopes import Scope, encode_text
from sheepdog.model.settings import (
    ATTACHED,
    CACHE,
    IDENTITY,
    LABELS,
    OF_TENANTS_VOLUMES,
    RENAMED,
    TENANT_ADOPTED,
    TENANT_BYTES,
    TENANT_CACHE,
    TENANT_HOSTS,
    TENANT_LABELS,
    TENANT_RESTRICTED,
    TENANT_SNAPSHOT,
    Change,
)
from sheepdog.model.stable_ids import stable_id, vid_in
from sheepdog.model.temporary_snapshots import is_temporary
from sheepdog.model.vdi_lookup import LookupOutcome
from sheepdog.model.vdi_state import VdiState
from sheepdog.model.vid_lists import unpack_numbers
from sheepdog.toolkit.volume_info import decode_name
from sheepdog.wire.results import Result

AT_ONCE = 256  # volumes or records that are processed before other tasks may run


class Sized(NamedTuple):
    """A volume or snapshot, and the size that a guest sees."""

    header: InodeHeader
    size_bytes: int


def is_reserved(tag: bytes) -> bool:
    """Whether backups, mirrors, exports or an operator's schedules would take a snapshot with that tag for theirs."""
    text = decode_name(tag)
    return is_temporary(text) or time_of(text) is not None


class Holdings:
    """Computes what a scope holds, and admits every change that adds to it."""

    def __init__(self, vdis: Vdis, listing: Listing, retained: RetainedVolumes) -> None:
        self._vdis = vdis
        self._state = vdis.state
        self._settings = vdis.settings
        self._listing = listing
        self._retained = retained
        self._records_kept = 0  # by the last sweep
        self._swept_bytes = 0  # of settings that had been written by then

    # ---- counting

    async def held_bytes(self, scope: Scope) -> int:
        """The bytes that count against the quota of the scope: volumes, snapshots and retained volumes.

        :raises RequestError: AGAIN, an inode that counts cannot be read now.
        """
        entries = await self._retained_in(scope)
        held = sum(self._charge(entry.id, entry.size_bytes) for entry in entries)
        snapshots = {int(name[:6], 16) for name in self._settings.of(TENANT_SNAPSHOT)}
        volumes = self._settings.of(TENANT_BYTES)

        def has_record(known: VdiState) -> bool:
            if known.snapshot:
                return known.vid in snapshots
            return (self._settings.text(IDENTITY, known.name) or "").encode() in volumes

        # The snapshots of a retained volume have no labels meanwhile, and a restore brings them back.
        names = {entry.name for entry in entries if scope.labels}
        left = frozenset(name for name in names if encode_text(name) not in self._settings.of(IDENTITY))
        for part in [scope, Scope(names=left)] if left else [scope]:
            async for header, size in self._members(part, has_record):
                if not header.create_time:
                    raise RequestError("the quota cannot be checked while a volume is unavailable", result=Result.AGAIN)
                if not header.is_snapshot:
                    held += self._charge(self._settings.text(IDENTITY, header.name) or "", size)
                elif self.is_tenants(header):
                    held += size
        return held

    def is_tenants(self, snapshot: InodeHeader) -> bool:
        """Whether a tenant has taken the snapshot."""
        return self._settings.text(TENANT_SNAPSHOT, _id_of(snapshot)) == snapshot.tag.hex()

    def _charge(self, identity: str, size: int) -> int:
        """The part of a volume's size that tenants have asked for."""
        low, high = map(int, (self._settings.text(TENANT_BYTES, identity.encode()) or "0 0").split())
        return max(min(size, high) - low, 0)

    async def _retained_in(self, scope: Scope) -> list[Retained]:
        return [one async for _, one in self._retained.of_scope(scope) if one.vid not in self._state.vdis.deleted]

    async def _members(self, scope: Scope, wanted: Callable[[VdiState], bool] = bool) -> AsyncIterator[Sized]:
        members = await self._listing.members(scope)
        for start in range(0, len(members), AT_ONCE):
            vdis = await self._listing.read([known.vid for known in members[start : start + AT_ONCE] if wanted(known)])
            luks = await self._listing.encryption(vdis)
            for vdi in vdis:
                yield Sized(vdi.header, visible_bytes(vdi.header, luks.get(vdi.vid)))
            await checkpoint()

    # ---- changes

    async def growth(self, scope: Scope, identity: str, size: int, new_size: int) -> list[Change]:
        """Admits that a volume is about to grow, and returns the record to store first. A new one grows from 0.

        :raises QuotaExceeded: the scope has no room for it.
        """
        if not scope.restricted or 0 < size >= new_size:
            return []
        await self._admit(scope, new_size - size)
        return [Change(TENANT_BYTES, identity.encode(), f"{size - self._charge(identity, size)} {new_size}")]

    async def shrunk(self, name: bytes) -> None:
        """After a rollback, keeps the bytes that the volume has lost from counting again if an operator adds them.

        It takes the lock.
        """
        if (self._settings.text(IDENTITY, name) or "").encode() not in self._settings.of(TENANT_BYTES):
            return
        async with self._vdis.sequencer.exclusive() as lock:
            found, identity = await self._vdis.lookup(lock, name), self._settings.text(IDENTITY, name)
            if identity is not None and found.outcome is LookupOutcome.FOUND:
                vid, header = found.found()
                size = visible_bytes(header, (await self._listing.encryption([ListedVdi(vid, header)])).get(vid))
                text = f"{size - self._charge(identity, size)} {size}"
                await self._settings.change_in_batches([Change(TENANT_BYTES, identity.encode(), text)])

    async def add_snapshots(self, scope: Scope, volumes: Sequence[Sized], tag: bytes, more: Sequence[Change]) -> None:
        """Admits that the present states of these volumes are about to become snapshots, and stores ``more`` with that.

        :raises QuotaExceeded: the scope has no room for them.
        """
        records = [Change(TENANT_SNAPSHOT, _id_of(one.header), tag.hex()) for one in volumes]
        await self._admit(scope, sum(one.size_bytes for one in volumes))
        await self._settings.change_in_batches([*records, *more])

    async def _admit(self, scope: Scope, more_bytes: int) -> None:
        if scope.quota_bytes is not None and more_bytes:
            held = await self.held_bytes(scope)
            if held + more_bytes > scope.quota_bytes:
                raise QuotaExceeded(
                    f"volumes, snapshots and the trash use {held} bytes of a quota of {scope.quota_bytes}, which "
                    f"leaves no room for {more_bytes} more; delete or purge some, or ask for a larger quota"
                )
        await self._sweep()

    async def _sweep(self) -> None:
        """Removes the records of what no longer exists, whenever their number has doubled or they may be large."""
        subjects, table = (*OF_TENANTS_VOLUMES, TENANT_SNAPSHOT, TENANT_RESTRICTED, RENAMED), self._state.vdis
        total = sum(len(self._settings.of(subject)) for subject in subjects)
        written = self._settings.written.size_bytes
        if total <= 2 * self._records_kept + AT_ONCE and written <= self._swept_bytes + self._settings.bytes_max // 32:
            return
        if self._settings.lacking_modules():
            return  # such a module may retain volumes, which must keep their records
        identities, stale = {setting.text for setting in self._settings.of(IDENTITY).values()}, []
        for subject in subjects:
            for count, name in enumerate(list(self._settings.of(subject)), 1):
                if subject == RENAMED:
                    vids = unpack_numbers(self._settings.text(subject, name) or "")
                    alive = not vids or any(vid not in table.deleted for vid in vids) or table.has_name(name)
                elif subject in (TENANT_SNAPSHOT, TENANT_RESTRICTED):
                    alive = (vid := vid_in(name.decode())) in table.in_use and vid not in table.deleted
                else:
                    alive = name.decode() in identities or self._retained.has_id(name)
                if not alive:
                    stale.append(Change(subject, name, None))
                if not count % AT_ONCE:
                    await checkpoint()
        await self._settings.change_in_batches(stale)
        self._records_kept, self._swept_bytes = total - len(stale), written

    # ---- clusters that were formatted before tenants had records

    async def adopt(self, scope: Scope) -> None:
        """Gives records to what is in the scope, if the tenant may have made it without them. Takes the lock."""
        mark = hashlib.sha256(scope.key.encode()).hexdigest()[:32].encode()
        if Feature.TENANTS in self._state.features.allowed or mark in self._settings.of(TENANT_ADOPTED):
            return
        async with self._vdis.sequencer.exclusive():
            complete, records = True, []
            for entry in await self._retained_in(scope):
                texts = {one: entry.setting(one) for one in _ADOPTED}
                records += self._adopted(entry.id, entry.size_bytes, texts)
            async for header, size in self._members(scope):
                if not header.create_time:
                    complete = False
                elif is_hidden(scope, header.is_hypervolume, size):
                    continue
                elif not header.is_snapshot:
                    if (identity := self._settings.text(IDENTITY, header.name)) is None:
                        identity = _id_of(header).decode()
                        records.append(Change(IDENTITY, header.name, identity))
                    texts = {one: self._settings.text(one, header.name) for one in _ADOPTED}
                    records += self._adopted(identity, size, texts)
                elif not is_reserved(header.tag) and not self.is_tenants(header):
                    records.append(Change(TENANT_SNAPSHOT, _id_of(header), header.tag.hex()))
            await self._settings.change_in_batches(records + [Change(TENANT_ADOPTED, mark, "")] * complete)

    def _adopted(self, identity: str, size: int, texts: dict[str, str | None]) -> list[Change]:
        """The records of a volume that has none, from its size and its settings."""
        key, attached = identity.encode(), texts[ATTACHED]
        if key in self._settings.of(TENANT_BYTES):
            return []
        hosts = attached and TenantHosts(True, Attachments.unpack(attached).hosts).pack()
        records = {
            TENANT_BYTES: f"0 {size}",
            TENANT_LABELS: texts[LABELS],
            TENANT_CACHE: texts[CACHE],
            TENANT_HOSTS: hosts,
        }
        return [Change(subject, key, text) for subject, text in records.items() if text is not None]


_ADOPTED = (LABELS, CACHE, ATTACHED)


def _id_of(header: InodeHeader) -> bytes:
    return stable_id(header.vdi_id, header.create_time).encode()
