"""The trash: deleted volumes that can be restored until their retention time is over (docs/trash.md).

A volume in the trash is a snapshot without a successor, with the name ``.trash-ID``. Its former name is therefore as
free as after a deletion, and its snapshots stay under that name. A restore makes a child of that snapshot and deletes
the snapshot, so no step copies data.

The record and the intent are stored before the inode changes, and the next operation under the cluster-wide lock
finishes an interrupted deletion. Only an inode that has the name ``.trash-ID`` is ever purged.

Times come from the median of the members' clocks, so one wrong clock cannot shorten the retention.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from statistics import median_high, median_low

from sheepdog.contracts.services import Clock
from sheepdog.daemon.catalog.interface import ListedVdi
from sheepdog.daemon.catalog.vdi import Vdis, expect_vid
from sheepdog.daemon.cluster import messages
from sheepdog.daemon.cluster.messages import Fields
from sheepdog.daemon.cluster.sections import Section
from sheepdog.daemon.jobs.kinds import Kind, Progress, Work
from sheepdog.daemon.management.listing import Listing, visible_bytes
from sheepdog.errors import InvalidParameters, SheepdogError, VdiExists, VdiNotFound
from sheepdog.model import jobs
from sheepdog.model.attachments import Attachments, TenantHosts
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.features import Feature
from sheepdog.model.health import Member
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import SNAP_CTIME_OFFSET, InodeHeader, check_name
from sheepdog.model.node import Node, NodeId
from sheepdog.model.settings import (
    ATTACHED,
    CACHE,
    IDENTITY,
    INCOMPLETE,
    LABELS,
    LIMIT,
    RENAMED,
    SCHEDULE,
    TENANT_HOSTS,
    TRASH_RETENTION,
    TRASHED,
    TRASHED_SETTING,
    TRASHING,
    Change,
)
from sheepdog.model.stable_ids import stable_id
from sheepdog.model.timestamps import pack_time
from sheepdog.model.trash import RETENTION_MAX_S, Trashed, check_not_reserved, retention_of, setting_key, stored_name
from sheepdog.model.vdi_lookup import LookupResult, Outcome
from sheepdog.model.vid_lists import pack_numbers
from sheepdog.toolkit.volume_info import decode_name, encode_name
from sheepdog.wire import commands

logger = logging.getLogger(__name__)

MOVED = "vdi.trashed"
EXPIRY = Work("trash-expiry", "purge of expired volumes from the trash")
KEPT = (LABELS, LIMIT, SCHEDULE, CACHE, ATTACHED)  # the settings that a restore brings back


class Trash(Kind):
    """Serves ``trash``, ``trash-retention``, ``restore`` and ``purge``, and purges what has expired."""

    name = "trash expiry"
    look_s = 10.0
    recurs = postponable = True

    def __init__(
        self, vdis: Vdis, listing: Listing, ask: Callable[[Sequence[Node]], Awaitable[list[Member]]], clock: Clock
    ) -> None:
        """:param ask: returns what the nodes say about their health, which includes their clocks."""
        self._vdis = vdis
        self._state = vdis.state
        self._settings = vdis.settings
        self._listing = listing
        self._ask = ask
        self._clock = clock
        self._expired: list[Trashed] = []
        vdis.jobs.add(self)
        vdis.sections.register(MOVED, self._apply_moved)
        vdis.settings.record_after(MOVED)
        vdis.settlers[TRASHING] = self._settle

    def entries(self) -> list[Trashed]:
        """The volumes in the trash."""
        deleted = self._state.vdis.deleted
        return [entry for entry in self._records() if entry.vid not in deleted]

    def _records(self) -> list[Trashed]:
        return [entry for one in self._settings.of(TRASHED).values() if (entry := Trashed.unpack(one.text))]

    async def _times(self) -> list[float]:
        """The present time according to each member that answers."""
        members = await self._ask(self._state.ring.nodes)
        return [self._clock.time() + member.skew_s for member in members if member.health] or [self._clock.time()]

    async def set_retention(self, command: commands.TrashRetention) -> Fields:
        seconds = command.seconds
        if seconds > RETENTION_MAX_S:
            raise InvalidParameters(f"the trash keeps volumes for at most {RETENTION_MAX_S // 86400} days")
        if seconds and self._state.flags & ClusterFlag.RECYCLE_VID:
            raise InvalidParameters("a cluster that was formatted with --recyclevid cannot have a trash")
        if seconds:
            await self._state.require(Feature.TRASH)
        await self._settings.change([Change(TRASH_RETENTION, b"", str(seconds) if seconds else None)])
        await self._vdis.barrier.wait()
        return {}

    # ---- into the trash

    async def take(self, section: Section, found: LookupResult) -> bool:
        """Moves a working volume into the trash. Returns False, and does nothing, if it is to be deleted at once.

        :raises InvalidParameters: the trash cannot hold this volume.
        """
        await self._settings.complete()
        header, retention_s = found.header, retention_of(self._settings.text(TRASH_RETENTION, b""))
        if not retention_s or header is None or header.is_snapshot or header.name in self._settings.of(INCOMPLETE):
            return False
        if header.is_hypervolume or found.unreadable is not None:
            what = "a hypervolume" if header.is_hypervolume else "a volume that cannot be read"
            raise InvalidParameters(f"the trash cannot hold {what}; delete it permanently")
        name, vid = header.name, header.vdi_id
        identity = self._settings.text(IDENTITY, name) or stable_id(vid, header.create_time)
        luks = (await self._listing.encryption([ListedVdi(vid, header)])).get(vid)
        now = round(median_high(await self._times()))
        entry = Trashed(identity, decode_name(name), visible_bytes(header, luks), now, now + retention_s, vid)
        if earlier := Trashed.unpack(self._settings.text(TRASHED, identity.encode())):
            await self._purge(section, earlier)  # an interrupted restore has left it
        kept = {subject: self._settings.text(subject, name) for subject in KEPT}
        released = self._released(identity, kept[ATTACHED])
        kept[ATTACHED] = kept[ATTACHED] and Attachments().pack()  # no former host may write after a restore
        await self._settings.change_even_if_full(
            [
                Change(TRASHED, identity.encode(), entry.pack()),
                Change(TRASHING, name, identity),
                Change(RENAMED, stored_name(identity), pack_numbers([vid])),
                *(
                    Change(TRASHED_SETTING, setting_key(identity, subject), text)
                    for subject, text in kept.items()
                    if text
                ),
                *released,
            ]
        )
        await self._move(section, entry)
        return True

    def _released(self, identity: str, attached: str | None) -> list[Change]:
        """Records that the deletion, and not an operator, has detached the hosts of a tenant."""
        before = TenantHosts.unpack(self._settings.text(TENANT_HOSTS, identity.encode()))
        hosts = Attachments.unpack(attached or "").hosts
        after = replace(before, hosts=tuple(host for host in before.hosts if host not in hosts))
        return [Change(TENANT_HOSTS, identity.encode(), after.pack())] * (after != before)

    async def _move(self, section: Section, entry: Trashed) -> None:
        """Can be repeated."""
        name, target = encode_name(entry.name), stored_name(entry.id)
        known = self._state.vdis.get(entry.vid)
        if known is not None and not known.deleted and known.name != target:
            header = await self._vdis.header(entry.vid)
            frozen = replace(header, name=target, tag=name, snap_ctime=pack_time(max(entry.deleted, 1)))
            await self._vdis.objects.write(inode_oid(entry.vid), 0, frozen.pack()[: SNAP_CTIME_OFFSET + 8])
            await section.change(MOVED, vid=entry.vid, old=name, new=target)
        await self._vdis.barrier.wait(drain_vid=entry.vid)
        await self._settings.change_even_if_full([Change(TRASHING, name, None)])

    async def _settle(self, section: Section) -> None:
        for name, intent in list(self._settings.of(TRASHING).items()):
            entry = Trashed.unpack(self._settings.text(TRASHED, (intent.text or "").encode()))
            try:
                if entry is None:
                    await self._settings.change_even_if_full([Change(TRASHING, name, None)])
                else:
                    logger.warning("completing the interrupted deletion of %s", entry.name)
                    await self._move(section, entry)
            except SheepdogError as error:  # other operations must not wait for that
                logger.warning("the deletion of %s cannot be completed yet: %s", decode_name(name), error)

    async def _apply_moved(self, fields: Fields, sender: NodeId) -> None:
        vid, table = messages.integer(fields, "vid"), self._state.vdis
        self._vdis.close(vid, messages.octets(fields, "old"))
        if (known := table.get(vid)) is not None:
            table.put(replace(known, name=messages.octets(fields, "new"), snapshot=True))

    # ---- out of the trash

    async def restore(self, command: commands.Restore) -> Fields:
        identity, wanted = command.identity, check_name(command.name)
        check_not_reserved(wanted)
        await self._settings.complete()
        async with self._vdis.sections.exclusive() as section:
            entry = Trashed.unpack(self._settings.text(TRASHED, identity.encode()))
            if not await self._is_restored(section, identity):
                header = None if entry is None else await self._snapshot(section, entry)
                if entry is None or header is None:
                    raise VdiNotFound(f"the trash has no volume with the id {identity[:64]}")
                await self._revive(section, entry, header, wanted or encode_name(entry.name))
            if entry is not None:
                await self._purge(section, entry)
        await self._vdis.barrier.wait()
        return await self._listing.describe(commands.Describe(identity=identity, scope=command.scope))

    async def _is_restored(self, section: Section, identity: str) -> bool:
        """Whether a volume has that id. Removes the settings that an interrupted restore has left without a volume."""
        await self._vdis.lookup(section, stored_name(identity))  # finishes an interrupted deletion
        for name in [name for name, its in self._settings.of(IDENTITY).items() if its.text == identity]:
            if (await self._vdis.lookup(section, name)).outcome is Outcome.FOUND:
                return True
            await self._settings.change_even_if_full([Change(subject, name, None) for subject in (IDENTITY, *KEPT)])
        return False

    async def _revive(self, section: Section, entry: Trashed, header: InodeHeader, name: bytes) -> None:
        found = await self._vdis.lookup(section, name)
        if found.outcome is Outcome.FOUND or name in self._settings.of(INCOMPLETE):
            raise VdiExists(f"another volume has the name {decode_name(name)}; restore this one under a new name")
        kept = [Change(one, name, self._settings.trashed_text(entry.id, one)) for one in KEPT]
        await self._settings.change_even_if_full([Change(IDENTITY, name, entry.id), *kept])
        await self._vdis.continue_from(section, replace(header, name=name), found)

    async def purge(self, command: commands.Purge) -> Fields:
        await self._settings.complete()
        async with self._vdis.sections.exclusive() as section:
            entry = Trashed.unpack(self._settings.text(TRASHED, command.identity.encode()))
            if entry is None:
                return {"vid": 0}
            expect_vid(command.vid, entry.vid)
            vid = await self._purge(section, entry)
        await self._vdis.barrier.wait()
        return {"vid": vid}

    async def _find(self, section: Section, entry: Trashed) -> LookupResult | None:
        """The snapshot of the entry, unless an operator has deleted or renamed it."""
        found = await self._vdis.lookup(section, stored_name(entry.id), encode_name(entry.name))
        if found.outcome is not Outcome.FOUND and (known := self._state.vdis.get(entry.vid)) and known.snap_id:
            found = await self._vdis.lookup(section, stored_name(entry.id), b"", known.snap_id)  # it is unreadable
        return found if found.outcome is Outcome.FOUND and found.vid == entry.vid else None

    async def _snapshot(self, section: Section, entry: Trashed) -> InodeHeader | None:
        found = await self._find(section, entry)
        return None if found is None else found.found()[1]

    async def _purge(self, section: Section, entry: Trashed) -> int:
        """Returns the vid whose objects are being freed, or 0."""
        found = await self._find(section, entry)
        if found is not None:
            await self._vdis.deletions.begin(section, found)
        keys = [(TRASHED, entry.id.encode()), (RENAMED, stored_name(entry.id))]
        keys += [(TRASHED_SETTING, setting_key(entry.id, subject)) for subject in KEPT]
        await self._settings.change_even_if_full(
            [Change(subject, name, None) for subject, name in keys if name in self._settings.of(subject)]
        )
        return 0 if found is None else entry.vid

    # ---- expiry

    async def look(self) -> None:
        expired = []
        if self._vdis.jobs.leads() and self._settings.of(TRASHED):
            now, deleted = median_low(await self._times()), self._state.vdis.deleted
            expired = [entry for entry in self._records() if entry.expires <= now or entry.vid in deleted]
        self._expired = expired

    def wanted(self) -> list[Work]:
        return [EXPIRY] if self._expired else []

    def parts(self, number: str) -> list[Work]:
        return [EXPIRY] if number == EXPIRY.id and self._settings.of(TRASHED) else []

    async def step(self, work: Work, progress: Progress) -> jobs.Outcome | None:
        expired = self._expired
        for number, entry in enumerate(expired):
            progress.report(number, len(expired))
            async with self._vdis.sections.exclusive() as section:
                if self._vdis.jobs.is_postponed(work.id):
                    return None
                if self._settings.text(TRASHED, entry.id.encode()) == entry.pack():
                    logger.info("purging %s (id %s) from the trash", entry.name, entry.id)
                    await self._purge(section, entry)
        self._expired = []
        return None if self._vdis.jobs.is_postponed(work.id) else jobs.Outcome(jobs.DONE)
