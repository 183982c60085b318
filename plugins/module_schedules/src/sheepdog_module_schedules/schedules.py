"""Runs the schedules (``model.schedule``) on the oldest member.

The last run of each schedule is a setting too, so another member can take over without a handover. A snapshot has the
time in its tag, and is not taken twice. A dog command can be repeated, and resumes where it stopped.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import count, islice
from zlib import crc32

import anyio
import anyio.lowlevel

from sheepdog.api import Orders, ProtocolError, SheepdogError, VdiExists, VdiLocked, VolumeInfo
from sheepdog.modules import (
    BY_OPERATOR,
    CANCELLED,
    DONE,
    FAILED,
    Answer,
    Kind,
    ListedVdi,
    ModuleContext,
    Outcome,
    Progress,
    Run,
    Schedule,
    Scope,
    TextFormat,
    Work,
    decode_name,
    encode_name,
    info_of,
    labels,
    schedule_rules,
    subjects,
)
from sheepdog_module_schedules.tenants import TenantRules

TENANT_SUFFIX = "-tenant"  # keeps the retention rules of operators and tenants apart

logger = logging.getLogger(__name__)

SNAPSHOTS = Work("schedule-snapshots", "scheduled snapshots")
RETRY_S = 60.0  # after snapshots that could not be made
COMMAND_RETRY_S = 600.0
SKIP_S = 900.0  # a run that is later than this counts as missed
STEP_S = 60.0  # a clock that is set back by less does not make anything due twice
AT_ONCE = 256  # schedules or volumes that are processed between yields to the event loop
TOGETHER_MAX = 256
COMMANDS_MAX = 4  # that run at the same time
ERROR_MAX = 500
FAILING_MAX = 20  # schedules in one health report

SCHEDULES = TextFormat(Schedule.pack, schedule_rules.unpack_schedule)
RUNS = TextFormat(Run.pack, schedule_rules.unpack_run)

type Key = tuple[str, bytes]  # subject and name of the setting

type Step = Callable[[Progress], Awaitable[Outcome | None]]


def _work(name: bytes) -> Work:
    shown = name.decode(errors="backslashreplace")
    return Work(f"schedule-{crc32(name):08x}", f"scheduled command {shown}")


class Schedules(Kind):
    """One job takes all snapshots that are due, and each command has a job of its own."""

    name = "schedule"
    at_once = COMMANDS_MAX + 1
    look_s = 5.0
    recurs = True

    def __init__(self, context: ModuleContext) -> None:
        self._settings = context.tables
        self._catalog = context.catalog
        self._jobs = context.jobs
        self._leads = context.jobs.leads
        self._clock = context.services.clock
        self._run_dog = context.run_dog
        self._schedules: dict[Key, Schedule] | None = None  # as last loaded from the settings
        self._due: dict[Key, float] = {}  # when each is due next
        self._polled = 0.0
        self._edits = 0  # of schedules, counted to notice one during a wait
        self._runs: dict[str, tuple[Work, Step]] = {}  # that are due, by id
        self._running: set[str] = set()
        self._failing: dict[Key, str] = {}
        context.jobs.add(self)
        context.add_facts(self._facts)
        self._tables = {subject: context.table(subject, SCHEDULES) for subject in (subjects.SCHEDULE, subjects.TASK)}
        self._last_runs = {subject: context.table(subject + subjects.RUN, RUNS) for subject in self._tables}
        for subject, table in self._tables.items():
            table.follow(self._changed)
            self._last_runs[subject].follow(partial(self._ran, subject))
        TenantRules(context.tenants, self._tables[subjects.SCHEDULE], self._last_runs[subjects.SCHEDULE])

    def _changed(self, name: bytes | None) -> None:
        self._schedules = None
        self._edits += 1

    def _ran(self, subject: str, name: bytes | None) -> None:
        """The record of a run has changed."""
        if name is None:
            self._failing = {key: why for key, why in self._failing.items() if key[0] != subject}
        runs = self._last_runs[subject].rows
        for key in [(subject, name)] if name is not None else [(subject, one) for one in runs]:
            if error := self._last_run(*key).error:
                self._failing[key] = error
            else:
                self._failing.pop(key, None)

    def _last_run(self, subject: str, name: bytes) -> Run:
        return self._last_runs[subject].get(name) or Run()

    def failing(self) -> Mapping[str, str]:
        """The operator's schedules whose last run failed, and why. Tenants' failures do not affect the health."""
        return {
            decode_name(name): why
            for (subject, name), why in self._failing.items()
            if (text := self._tables[subject].text(name)) and not _is_tenants(text)
        }

    async def _facts(self) -> Answer:
        return {"failing": dict(islice(self.failing().items(), FAILING_MAX))}

    async def look(self) -> None:
        """Finds what is due."""
        self._runs = {number: run for number, run in self._runs.items() if number in self._running}
        if not any(table.rows for table in self._tables.values()) or not self._leads():
            self._schedules = None  # reload later, because another leader may run schedules meanwhile
            return
        now = self._clock.time()
        schedules, edits = self._schedules, self._edits
        if schedules is None or now < self._polled:  # after the clock was set back, what is due lies too far ahead
            schedules = await self._load(now)
            if edits != self._edits:
                return
            self._schedules = schedules
        self._polled = now
        snapshots: list[bytes] = []
        for key in [key for key, when in self._due.items() if when <= now]:
            schedule = schedules[key]
            work = SNAPSHOTS if key[0] == subjects.SCHEDULE else _work(key[1])
            if work.id in self._running:
                continue
            if schedule.skip and now - schedule.last(now) > SKIP_S:
                await self._ended(key, schedule, now, "")
            elif key[0] == subjects.SCHEDULE:
                snapshots.append(key[1])
            elif len(self._runs.keys() - {SNAPSHOTS.id}) < COMMANDS_MAX:
                self._runs[work.id] = work, partial(self._command, key, schedule, now)
        if snapshots and SNAPSHOTS.id not in self._running:
            self._runs[SNAPSHOTS.id] = SNAPSHOTS, partial(self._all_snapshots, snapshots, schedules, now, edits)

    def wanted(self) -> list[Work]:
        return [work for work, _ in self._runs.values()]

    async def step(self, work: Work, progress: Progress) -> Outcome | None:
        self._running.add(work.id)
        try:
            outcome = await self._runs[work.id][1](progress)
        except SheepdogError:
            self._schedules = None  # the next poll finds what is left to do
            del self._runs[work.id]
            raise
        finally:
            self._running.discard(work.id)
        del self._runs[work.id]
        return outcome

    async def cancel(self, number: str) -> None:
        """The leader sees the record, and skips this run."""
        record = self._jobs.records.all.get(number)
        work = self.find(number) or Work(number, record.what if record else "a scheduled run")
        ended = self._jobs.records.ended(self.name, work, Outcome(CANCELLED, BY_OPERATOR))
        await self._settings.change_even_if_full([ended])

    async def _load(self, now: float) -> dict[Key, Schedule]:
        """Loads all schedules, and computes from their last runs when each is due next."""
        schedules: dict[Key, Schedule] = {}
        self._due = {}
        settings = [(subject, name) for subject, table in self._tables.items() for name in table.rows]
        for number, (subject, name) in enumerate(settings, 1):
            try:
                schedule = self._tables[subject].get(name)
            except ProtocolError as error:
                logger.warning("schedule %s: %s", decode_name(name), error)
                continue
            if schedule is None:
                continue  # it was removed meanwhile
            schedules[subject, name] = schedule
            done, last = max(self._last_run(subject, name).due, schedule.since), schedule.last(now)
            following = done if now < done < now + STEP_S else now
            self._due[subject, name] = last if last > done else schedule.next(following)
            if number % AT_ONCE == 0:
                await anyio.lowlevel.checkpoint()
        return schedules

    async def _ended(self, key: Key, schedule: Schedule, now: float, error: str, retry_s: float = RETRY_S) -> None:
        """Records the result of a run, and when the next one is due."""
        subject, name = key
        if name not in self._tables[subject].rows:
            return  # the schedule was removed meanwhile
        due = self._last_run(subject, name).due if error else schedule.last(now)
        now = min(now, self._clock.time())  # the clock may have been set back while a command ran
        self._due[key] = now + retry_s if error else schedule.next(now)
        run = Run(due, self._clock.time(), error.encode(errors="backslashreplace").decode()[:ERROR_MAX])
        await self._settings.change([self._last_runs[subject].change(name, run)])

    # ---- commands

    async def _command(self, key: Key, schedule: Schedule, now: float, progress: Progress) -> Outcome | None:
        """Returns no outcome if another member has taken over, which runs the command again."""
        shown, refused, errors = decode_name(key[1]), schedule_rules.refusal(schedule.command), list[str]()
        logger.info("schedule %s: dog %s", shown, schedule.command)
        with progress.interruptible():
            code, said = (0, "") if refused else await self._run_dog(schedule.command)
            errors.append(refused or (f"exit code {code}: {said}" if code else ""))
        if not errors and not progress.cancelled:
            return None
        if error := "".join(errors):
            logger.warning("schedule %s: dog %s: %s", shown, schedule.command, error)
        await self._ended(key, schedule, now, error, COMMAND_RETRY_S)
        return Outcome(FAILED, error) if error else Outcome(DONE) if errors else Outcome(CANCELLED, BY_OPERATOR)

    # ---- snapshots

    async def _all_snapshots(
        self, names: Sequence[bytes], schedules: Mapping[Key, Schedule], now: float, edits: int, progress: Progress
    ) -> Outcome | None:
        def continues() -> bool:
            return self._leads() and not progress.cancelled

        for suffix in ("", TENANT_SUFFIX) if edits == self._edits else ():  # the operator's come first
            plans = {
                name: schedule
                for (subject, name), schedule in schedules.items()
                if subject == subjects.SCHEDULE and bool(schedule.tenant) == bool(suffix)
            }
            if due := [name for name in names if name in plans]:
                await self._snapshots(due, plans, now, suffix, continues, lambda: edits == self._edits and continues())
        if progress.cancelled:
            for key in [
                (subjects.SCHEDULE, name) for name in names if self._due.get((subjects.SCHEDULE, name), now) <= now
            ]:
                await self._ended(key, schedules[key], now, "")
            return Outcome(CANCELLED, BY_OPERATOR)
        failing = self.failing()
        errors = [failing[text] for name in names if (text := decode_name(name)) in failing]
        return None if not self._leads() else Outcome(FAILED, errors[0]) if errors else Outcome(DONE)

    async def _snapshots(
        self,
        due: Sequence[bytes],
        plans: Mapping[bytes, Schedule],
        now: float,
        suffix: str,
        continues: Callable[[], bool],
        valid: Callable[[], bool],
    ) -> None:
        """
        :param suffix: of the tags of these plans, which are all the operator's or all tenants'.
        :param valid: the plans are still in force. Otherwise no snapshot is deleted; the next run catches up.
        """
        labelled = dict(self._settings.of(subjects.LABELS))
        listed = {vdi.vid: vdi for vdi in await self._catalog.listed()}
        filling = self._settings.of(subjects.INCOMPLETE)
        volumes = {
            decode_name(vdi.header.name): vdi
            for vdi in listed.values()
            if not vdi.header.is_snapshot and vdi.header.name not in filling
        }
        working = sorted(volumes)
        kept: dict[str, list[VolumeInfo]] = {}
        for vdi in listed.values():
            if _is_ours(vdi, suffix):
                kept.setdefault(decode_name(vdi.header.name), []).append(info_of(vdi.header))
        wide = [(self._means(name, one), one) for name, one in plans.items() if _is_wide(name, one)]
        named = {name: one for name, one in plans.items() if not _is_wide(name, one)}

        def holds(volume: bytes) -> bool:
            """Whether the plans and the volume's labels, which select its retention rules, are unchanged.

            A rename or a deletion takes the labels away from the name.
            """
            return valid() and self._settings.of(subjects.LABELS).get(volume) == labelled.get(volume)

        for name in due:
            schedule = plans[name]
            try:
                orders = self._catalog.orders(schedule)
            except SheepdogError as error:
                await self._ended((subjects.SCHEDULE, name), schedule, now, str(error), COMMAND_RETRY_S)
                continue
            if _is_wide(name, schedule):
                meant = await _filtered(self._means(name, schedule), working)
            else:
                meant = [volume for volume in [decode_name(name)] if volume in volumes]
            errors = [] if meant or _is_wide(name, schedule) else ["there is no such volume"]
            size = TOGETHER_MAX if schedule.together else 1
            for start in range(0, len(meant), size):
                group = meant[start : start + size]
                if not continues():
                    return
                if all(_is_idle(volumes[one], listed, suffix) for one in group):
                    continue  # each snapshot uses one of 16 million vids, permanently unless they are recycled
                tag = _free_tag(schedule.last(now), [kept.get(one, []) for one in group], suffix)
                try:
                    for made in await self._make(orders, group, tag) if tag else ():
                        kept.setdefault(made.name, []).append(made)
                except SheepdogError as error:
                    errors.append(f"{', '.join(group)[:100]}: {error}")
            for volume_name in meant:
                keepers = [one for means, one in wide if means(volume_name)]
                keepers += filter(None, [named.get(encode_name(volume_name))])
                still = partial(holds, encode_name(volume_name))
                await self._thin_out(orders, volume_name, kept.get(volume_name, []), keepers, suffix, still)
            for text in errors[:10]:
                logger.warning("schedule %s: %s", decode_name(name), text)
            more = f"; and {len(errors) - 1} more" if len(errors) > 1 else ""
            await self._ended((subjects.SCHEDULE, name), schedule, now, f"{errors[0]}{more}" if errors else "")

    async def _make(self, orders: Orders, names: Sequence[str], tag: str) -> Sequence[VolumeInfo]:
        try:
            if len(names) == 1:
                return [await orders.snapshot(names[0], tag)]
            return await orders.snapshot_together(names, tag)
        except VdiExists:
            return []  # an earlier leader has taken them

    def _means(self, name: bytes, schedule: Schedule) -> Callable[[str], bool]:
        """A function that says whether a schedule for several volumes applies to the volume of a name."""
        scope = Scope.from_key(schedule.tenant) if schedule.tenant else Scope()
        compiled = None if schedule.labels else schedule_rules.pattern(decode_name(name))

        def means(volume: str) -> bool:
            if compiled is not None and compiled.match(volume) is None:
                return False
            labelled = schedule.labels or scope.labels
            its = labels.unpack(self._settings.text(subjects.LABELS, encode_name(volume))) if labelled else {}
            return labels.matches(its, schedule.labels) and scope.contains(volume, its)

        return means

    async def _thin_out(
        self,
        orders: Orders,
        name: str,
        snapshots: Sequence[VolumeInfo],
        keepers: Sequence[Schedule],
        suffix: str,
        valid: Callable[[], bool],
    ) -> None:
        """Deletes the volume's scheduled snapshots that none of its schedules keeps."""
        ordered = sorted(snapshots, key=lambda volume: volume.snap_id)
        times = {when: volume for volume in ordered if (when := schedule_rules.time_of(volume.tag, suffix)) is not None}
        if not all(schedule.retention for schedule in keepers):
            return  # a schedule without retention keeps all
        kept = {when for schedule in keepers for when in schedule.retention.kept(times)}
        for when in sorted(set(times) - kept):
            if not valid():
                return
            snapshot = times[when]
            try:
                await orders.delete(name, snapshot.snap_id, vid=snapshot.vid)
            except VdiLocked as error:
                logger.info("the snapshot %s of %s is kept for now: %s", snapshot.tag, name, error)
            except SheepdogError as error:
                logger.warning("the snapshot %s of %s cannot be deleted: %s", snapshot.tag, name, error)


def _free_tag(due: float, snapshots: Sequence[Sequence[VolumeInfo]], suffix: str) -> str:
    """The tag for a group of volumes that have these snapshots; empty if all have that of ``due`` as their newest.

    An older snapshot has the tag if the clock was ahead when it was made. Then the next free second is used.
    """
    tag = schedule_rules.tag_of(due, suffix)
    if all(its and max(its, key=lambda volume: volume.snap_id).tag == tag for its in snapshots):
        return ""
    taken = {volume.tag for its in snapshots for volume in its}
    return next(tag for second in count() if (tag := schedule_rules.tag_of(due + second, suffix)) not in taken)


def _is_tenants(text: str) -> bool:
    try:
        return bool(schedule_rules.unpack_schedule(text).tenant)
    except ProtocolError:
        return False


def _is_ours(vdi: ListedVdi, suffix: str) -> bool:
    """Whether a schedule has taken this snapshot."""
    return vdi.header.is_snapshot and schedule_rules.time_of(decode_name(vdi.header.tag), suffix) is not None


def _is_idle(vdi: ListedVdi, listed: Mapping[int, ListedVdi], suffix: str) -> bool:
    """Whether the volume is unchanged since its last snapshot, and a schedule has taken that one."""
    before = listed.get(vdi.header.parent_vdi_id)
    if before is None or before.header.name != vdi.header.name or not _is_ours(before, suffix):
        return False
    if vdi.own is None or vdi.shared is None or before.own is None or before.shared is None:
        return False
    return vdi.own == 0 and vdi.shared == before.own + before.shared and vdi.header.vdi_size == before.header.vdi_size


def _is_wide(name: bytes, schedule: Schedule) -> bool:
    """Whether the schedule can apply to several volumes."""
    return bool(schedule.labels) or schedule_rules.is_pattern(decode_name(name))


async def _filtered(means: Callable[[str], bool], names: Sequence[str]) -> list[str]:
    found: list[str] = []
    for start in range(0, len(names), AT_ONCE):
        found += filter(means, names[start : start + AT_ONCE])
        await anyio.lowlevel.checkpoint()  # lets other tasks run
    return found
