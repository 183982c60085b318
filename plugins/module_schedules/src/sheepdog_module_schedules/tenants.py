"""What a tenant may do: it sets, reads and removes schedules of snapshots for its own volumes."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Sequence
from dataclasses import replace

from anyio.lowlevel import checkpoint

from sheepdog.api import InvalidParameters, VdiNotFound
from sheepdog.modules import (
    Change,
    HeldLock,
    LookupOutcome,
    NotPermitted,
    Run,
    Schedule,
    Scope,
    Tenants,
    TenantUsage,
    TextTable,
    decode_name,
    labels,
    schedule_rules,
)

AT_ONCE = 256  # schedules that are processed between yields to the event loop
WIDE_SCHEDULES_MAX = 64  # of one scope, by pattern or by labels


class TenantRules:
    """Opens the schedules of snapshots, and their last runs, to tenants."""

    def __init__(self, tenants: Tenants, schedules: TextTable[Schedule], runs: TextTable[Run]) -> None:
        self._tenants = tenants
        self._schedules = schedules
        self._runs = runs
        tenants.show(schedules, self._owns)
        tenants.show(runs, self._owns)
        tenants.accept([schedules, runs], self._review)
        tenants.add_usage(self._usage)
        tenants.add_meaning(self._meaning)

    def _owns(self, scope: Scope, name: bytes) -> bool:
        """Whether a tenant of this scope has made the schedule with that name."""
        text = self._schedules.text(name)
        if text is None or '"tenant":' not in text:
            return False
        schedule = schedule_rules.unpack_schedule(text)
        wide = bool(schedule.labels) or schedule_rules.is_pattern(decode_name(name))
        return schedule.tenant == scope.key if wide else bool(schedule.tenant) and self._tenants.contains(scope, name)

    async def _wide(self, scope: Scope) -> AsyncIterator[bytes]:
        """The names of the scope's schedules by pattern or by labels."""
        for count, name in enumerate(list(self._schedules.rows), 1):
            if schedule_rules.is_selector(name) and self._owns(scope, name):
                yield name
            if not count % AT_ONCE:
                await checkpoint()

    async def _usage(self, scope: Scope, names: Collection[bytes]) -> TenantUsage:
        """The schedule of one volume counts as a setting of that volume."""
        wide = [name async for name in self._wide(scope)]
        tables = (self._schedules, self._runs)
        return TenantUsage(
            [(name, text) for name in wide for table in tables if (text := table.text(name)) is not None]
        )

    def _meaning(self, name: bytes) -> str:
        selects = schedule_rules.is_selector(name) and name in self._schedules.rows
        return "that of a schedule for several volumes" if selects else ""

    async def _review(self, lock: HeldLock, scope: Scope, changes: Sequence[Change], by_token: bool) -> list[Change]:
        if any(one.subject == self._runs.subject and one.text is not None for one in changes):
            raise NotPermitted("this concerns the whole cluster, and the caller is restricted to some volumes")
        stored = []
        for change in changes:
            name, text = change.name, change.text
            if text is not None:
                wanted = schedule_rules.unpack_schedule(text)
                await self._check_reach(lock, scope, name, wanted)
                own = replace(wanted, command="", tenant=scope.key, quota_bytes=scope.quota_bytes, by_token=by_token)
                text = own.pack()
            if name in self._schedules.rows and not self._owns(scope, name):
                raise NotPermitted(f"the operator has set the schedule {decode_name(name)}")
            stored.append(change._replace(text=text))
            await checkpoint()
        wide = {one.name for one in stored if one.text is not None and schedule_rules.is_selector(one.name)}
        if wide and len(wide | {name async for name in self._wide(scope)}) > WIDE_SCHEDULES_MAX:
            raise InvalidParameters(f"a tenant has at most {WIDE_SCHEDULES_MAX} schedules by pattern or label")
        return stored

    async def _check_reach(self, lock: HeldLock, scope: Scope, name: bytes, wanted: Schedule) -> None:
        """Refuses a schedule that could select a volume outside the scope."""
        text = decode_name(name)
        missing = VdiNotFound(f"there is no volume {text}")
        selects = schedule_rules.is_selector(name)
        if not selects and (await self._tenants.lookup(lock, scope, name)).outcome is not LookupOutcome.FOUND:
            raise missing
        if wanted.labels:
            named = text == schedule_rules.labelled_name(wanted.labels, scope.prefix)
            if not (named and labels.matches(wanted.labels, scope.labels)):
                raise NotPermitted("a schedule by labels must name the caller's labels and prefix")
        elif not schedule_rules.is_pattern(text):
            if not self._tenants.contains(scope, name):
                raise missing
        elif not text.startswith(scope.prefix) or (scope.labels and not scope.prefix):
            way = f"begin it with {scope.prefix!r}" if scope.prefix else "select the volumes by labels"
            raise NotPermitted(f"the pattern {text} reaches beyond the caller's volumes; {way}")
