"""The trash: deleted volumes that can be restored until their retention time is over (docs/trash.md).

A volume in the trash is a snapshot without a successor, with the name ``.trash-ID``. Its former name is therefore as
free as after a deletion, and its snapshots stay under that name. A restore makes a child of that snapshot and deletes
the snapshot, so no step copies data.

The record and the intent are stored before the inode changes, and the next operation under the cluster-wide lock
finishes an interrupted deletion. A restore stores an intent too, so that the id leaves the name again if no volume
was made. Only an inode that has the name ``.trash-ID`` is ever purged.

Times come from the median of the members' clocks, so one wrong clock cannot shorten the retention.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from statistics import median_high, median_low

from sheepdog.api import Attachments, InvalidParameters, SheepdogError, VdiExists
from sheepdog.modules import (
    DONE,
    Answer,
    Change,
    ClusterFlag,
    HeldLock,
    InodeHeader,
    Kind,
    LookupOutcome,
    LookupResult,
    ModuleContext,
    Outcome,
    Progress,
    Scope,
    TenantHosts,
    TextFormat,
    Trashed,
    Work,
    check_name,
    commands,
    decode_name,
    encode_name,
    expect_vid,
    pack_numbers,
    schedule_rules,
    stable_id,
    subjects,
    trash_rules,
)
from sheepdog_module_trash.tenants import TenantRules, not_in_trash

logger = logging.getLogger(__name__)

EXPIRY = Work("trash-expiry", "purge of expired volumes from the trash")
RESTORING = "+"  # before the id in the intent of a restore
# The settings that a restore brings back.
KEPT = (subjects.LABELS, subjects.LIMIT, subjects.SCHEDULE, subjects.CACHE, subjects.ATTACHED)


class Trash(Kind):
    """Serves ``trash``, ``trash-retention``, ``restore`` and ``purge``, and purges what has expired."""

    name = "trash expiry"
    look_s = 10.0
    recurs = postponable = True

    def __init__(self, context: ModuleContext) -> None:
        self._context = context
        self._catalog = context.catalog
        self._state = context.state
        self._settings = context.tables
        # All are essential, because the operator must be able to delete volumes when the settings are full.
        self._retention = context.table(
            subjects.TRASH_RETENTION, TextFormat[int](str, trash_rules.retention_of), essential=True
        )
        self._entries = context.table(subjects.TRASHED, TextFormat(Trashed.pack, Trashed.unpack), essential=True)
        self._intents = context.table(subjects.TRASHING, TextFormat[str](str, str), essential=True)
        self._kept = context.table(subjects.TRASHED_SETTING, TextFormat[str](str, str), essential=True)
        self._expired: list[Trashed] = []
        self._tenants = TenantRules(context, self._entries, self._retention)
        context.jobs.add(self)
        context.catalog.add_retained(self._entries, trash_rules.NAME_PREFIX, context.tables.trashed_text)
        context.catalog.before_deletion(self.take)
        context.catalog.before_lookup(subjects.TRASHING, self._finish_interrupted)
        context.add_command(commands.TrashRetention, self.set_retention)
        context.add_command(commands.Restore, self.restore)
        context.add_command(commands.Purge, self.purge)
        context.add_facts(self._facts)

    async def _facts(self) -> Answer:
        return {"trashed": sum(entry.vid not in self._state.vdis.deleted for entry in self._records())}

    def _records(self) -> list[Trashed]:
        return [entry for _, entry in self._entries.items()]

    async def set_retention(self, command: commands.TrashRetention) -> Answer:
        seconds = command.seconds
        if seconds > trash_rules.RETENTION_MAX_S:
            raise InvalidParameters(f"the trash keeps volumes for at most {trash_rules.RETENTION_MAX_S // 86400} days")
        if seconds and self._state.flags & ClusterFlag.RECYCLE_VID:
            raise InvalidParameters("a cluster that was formatted with --recyclevid cannot have a trash")
        await self._settings.change([self._retention.change(b"", seconds or None)])
        await self._context.barrier()
        return {}

    # ---- into the trash

    async def take(self, lock: HeldLock, found: LookupResult) -> bool:
        """Moves a working volume into the trash. Returns False, and does nothing, if it is to be deleted at once.

        :raises InvalidParameters: the trash cannot hold this volume.
        """
        await self._settings.complete()
        header, retention_s = found.header, self._retention.get(b"")
        if (
            not retention_s
            or header is None
            or header.is_snapshot
            or header.name in self._settings.of(subjects.INCOMPLETE)
        ):
            return False
        if header.is_hypervolume or found.unreadable is not None:
            what = "a hypervolume" if header.is_hypervolume else "a volume that cannot be read"
            raise InvalidParameters(f"the trash cannot hold {what}; delete it permanently")
        name, vid = header.name, header.vdi_id
        identity = self._settings.text(subjects.IDENTITY, name) or stable_id(vid, header.create_time)
        size_bytes = await self._catalog.guest_bytes(header)
        now = round(median_high(await self._context.member.clocks()))
        entry = Trashed(identity, decode_name(name), size_bytes, now, now + retention_s, vid)
        if earlier := self._entries.get(identity.encode()):
            await self._purge(lock, earlier)  # an interrupted restore has left it
        kept = {subject: self._settings.text(subject, name) for subject in KEPT}
        released = self._released(identity, kept[subjects.ATTACHED])
        if kept[subjects.ATTACHED]:
            kept[subjects.ATTACHED] = Attachments().pack()  # no former host may write after a restore
        await self._settings.change_even_if_full(
            [
                self._entries.change(identity.encode(), entry),
                self._intents.change(name, identity),
                Change(subjects.RENAMED, trash_rules.stored_name(identity), pack_numbers([vid])),
                *(
                    self._kept.change(trash_rules.setting_key(identity, subject), text)
                    for subject, text in kept.items()
                    if text
                ),
                *released,
            ]
        )
        await self._move(lock, entry)
        await self._end_intent(name)
        return True

    def _released(self, identity: str, attached: str | None) -> list[Change]:
        """Records that the deletion, and not an operator, has detached the hosts of a tenant."""
        before = TenantHosts.unpack(self._settings.text(subjects.TENANT_HOSTS, identity.encode()))
        hosts = Attachments.unpack(attached or "").hosts
        after = replace(before, hosts=tuple(host for host in before.hosts if host not in hosts))
        return [Change(subjects.TENANT_HOSTS, identity.encode(), after.pack())] * (after != before)

    async def _move(self, lock: HeldLock, entry: Trashed) -> None:
        """Turns the volume into its snapshot in the trash. Can be repeated."""
        name, target = encode_name(entry.name), trash_rules.stored_name(entry.id)
        await self._catalog.retire(lock, entry.vid, name, target, entry.deleted)

    async def _end_intent(self, name: bytes) -> None:
        await self._settings.change_even_if_full([self._intents.change(name, None)])

    async def _finish_interrupted(self, lock: HeldLock) -> None:
        for name, intent in self._intents.items():
            entry = self._entries.get(intent.encode())
            try:
                if entry is not None:
                    logger.warning("completing the interrupted deletion of %s", entry.name)
                    await self._move(lock, entry)
                await self._has_volume(lock, intent.removeprefix(RESTORING))
                await self._end_intent(name)
            except SheepdogError as error:  # other operations must not wait for that
                logger.warning("the deletion of %s cannot be completed yet: %s", decode_name(name), error)

    # ---- out of the trash

    async def restore(self, command: commands.Restore) -> Answer:
        identity, wanted = command.identity, check_name(command.name)
        trash_rules.check_not_reserved(wanted)
        await self._settings.complete()
        async with self._context.lock() as lock:
            entry = self._entries.get(identity.encode())
            await self._catalog.lookup(lock, trash_rules.stored_name(identity))  # finishes an interrupted deletion
            if not await self._has_volume(lock, identity):
                found = None if entry is None else await self._find(lock, entry)
                if entry is None or found is None:
                    raise not_in_trash(identity)
                await self._revive(lock, entry, found.found()[1], wanted or encode_name(entry.name))
            if entry is not None:
                await self._purge(lock, entry)
        await self._context.barrier()
        return await self._catalog.describe(identity, command.scope)

    async def _has_volume(self, lock: HeldLock, identity: str) -> bool:
        """Whether a volume has that id. Removes the settings of a name that has the id and no volume."""
        if name := self._settings.name_of(identity):
            if (await self._catalog.lookup(lock, name)).outcome is LookupOutcome.FOUND:
                return True
            await self._settings.change_even_if_full(
                [Change(subject, name, None) for subject in (subjects.IDENTITY, *KEPT)]
            )
        return False

    async def _revive(self, lock: HeldLock, entry: Trashed, header: InodeHeader, name: bytes) -> None:
        found = await self._catalog.lookup(lock, name)
        if found.outcome is LookupOutcome.FOUND or name in self._settings.of(subjects.INCOMPLETE):
            raise VdiExists(f"another volume has the name {decode_name(name)}; restore this one under a new name")
        kept = [Change(one, name, self._settings.trashed_text(entry.id, one)) for one in KEPT]
        if schedule_rules.is_selector(encode_name(entry.name)):  # that schedule was not the volume's
            kept = [one._replace(text=None) if one.subject == subjects.SCHEDULE else one for one in kept]
        ids = [self._intents.change(name, RESTORING + entry.id), Change(subjects.IDENTITY, name, entry.id)]
        await self._settings.change_even_if_full([*ids, *kept])
        await self._catalog.continue_from(lock, replace(header, name=name), found)
        await self._end_intent(name)

    async def purge(self, command: commands.Purge) -> Answer:
        await self._settings.complete()
        async with self._context.lock() as lock:
            entry = self._entries.get(command.identity.encode())
            if entry is None or not self._tenants.holds(Scope.unpack(command.scope), entry):
                return {"vid": 0}
            expect_vid(command.vid, entry.vid)
            vid = await self._purge(lock, entry)
        await self._context.barrier()
        return {"vid": vid}

    async def _find(self, lock: HeldLock, entry: Trashed) -> LookupResult | None:
        """The snapshot of the entry, unless an operator has deleted or renamed it."""
        name = trash_rules.stored_name(entry.id)
        found = await self._catalog.lookup(lock, name, encode_name(entry.name))
        if found.outcome is not LookupOutcome.FOUND and (known := self._state.vdis.get(entry.vid)) and known.snap_id:
            found = await self._catalog.lookup(lock, name, b"", known.snap_id)  # it is unreadable
        return found if found.outcome is LookupOutcome.FOUND and found.vid == entry.vid else None

    async def _purge(self, lock: HeldLock, entry: Trashed) -> int:
        """Returns the vid whose objects are being freed, or 0."""
        found = await self._find(lock, entry)
        if found is not None:
            await self._catalog.delete(lock, found)
        removals = [
            self._entries.change(entry.id.encode(), None),
            Change(subjects.RENAMED, trash_rules.stored_name(entry.id), None),
            *(self._kept.change(trash_rules.setting_key(entry.id, subject), None) for subject in KEPT),
        ]
        await self._settings.change_even_if_full(
            [one for one in removals if one.name in self._settings.of(one.subject)]
        )
        return 0 if found is None else entry.vid

    # ---- expiry

    async def look(self) -> None:
        expired = []
        if self._context.jobs.leads() and self._entries.rows:
            now, deleted = median_low(await self._context.member.clocks()), self._state.vdis.deleted
            expired = [entry for entry in self._records() if entry.expires <= now or entry.vid in deleted]
        self._expired = expired

    def wanted(self) -> list[Work]:
        return [EXPIRY] if self._expired else []

    def parts(self, number: str) -> list[Work]:
        return [EXPIRY] if number == EXPIRY.id and self._entries.rows else []

    async def step(self, work: Work, progress: Progress) -> Outcome | None:
        expired = self._expired
        for number, entry in enumerate(expired):
            progress.report(number, len(expired))
            async with self._context.lock() as lock:
                if self._context.jobs.is_postponed(work.id):
                    return None
                if self._entries.text(entry.id.encode()) == entry.pack():
                    logger.info("purging %s (id %s) from the trash", entry.name, entry.id)
                    await self._purge(lock, entry)
        self._expired = []
        return None if self._context.jobs.is_postponed(work.id) else Outcome(DONE)
