"""Advances the generation of this host while it stores changes, and tells the other members.

No write waits for this. The first change after a pause advances the generation at once, and further changes advance it
once per period. An idle sheep writes and sends nothing. Each member stores what it hears, so that the hosts can check
each other after a restart of all of them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import anyio

from sheepdog.daemon.control.cluster.epoch_log import EpochLog
from sheepdog.daemon.control.cluster.host_reports import SEEN_MAX, HostReports, Report
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.cluster.sequencer import Sequencer
from sheepdog.daemon.identity import CRASHED, LEFT, SHUT_DOWN, HostRecord, Identity, Seen
from sheepdog.daemon.interfaces import Backend
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ConfigError, SheepdogError
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.findings import Finding
from sheepdog.model.node import NodeId

logger = logging.getLogger(__name__)

REPORT = "host.report"
ADVANCE = "host.advance"
PERIOD_S = 1.0  # between two generations of one host, at least
REPORTS_PER_S = 4  # of all hosts together: the period is longer in a large cluster
SAVES_PER_PERIOD = 4
ALL_ADVANCE_S = 5.0  # a shutdown waits so long for the last generations
LAST_REPORT_S = 0.2  # a sheep that stops waits so long for its last report, and guests wait with it
LAST_SAVE_S = 2.0


class Activity(NamedTuple):
    """What has happened to the data of this host. A new generation is due when any of it changes."""

    changes: int = 0
    last_clean_epoch: int = 0
    lossy_epoch: int = 0
    incomplete: bool = False


@dataclass(eq=False, repr=False)
class Generations:
    """The generation of one host. ``run`` is its background task."""

    _state: SheepState
    _log: EpochLog
    _sequencer: Sequencer
    _backend: Backend
    identity: Identity
    _activity: Callable[[], Activity]
    _resume_after_s: int

    def __post_init__(self) -> None:
        self.reports = HostReports(self._state, self.identity.record.ctime, self.identity.record.seen)
        self._ending = self.identity.record.ending
        self._restarted = self._ending != CRASHED
        self._serving = False
        self._has_served = self._finished = False
        self._reported: tuple[int, Activity] | None = None  # the epoch and the activity as of the last report
        self._due_s = 0.0  # no new generation before this time
        self._failure = ""
        self._wake = anyio.Event()
        self._heard = anyio.Event()
        self._saving = anyio.Lock()
        self._state.observe(self._state_changed)
        self._sequencer.register(REPORT, self._apply_report)
        self._sequencer.register(ADVANCE, self._apply_advance)

    # ---- this host's report

    def report(self) -> Report:
        """What is true of this host now, according to its stored record."""
        identity, record = self.identity, self.identity.record
        moved = record.address not in ("", self._state.me.id.text)
        return Report(
            generation=record.generation,
            base=identity.base,
            mount=identity.mount,
            empty=not self._log.own_ctime,
            former=record.address if moved else "",
            accepted=identity.accepted,
            epoch=self._log.own_epoch,
            last_clean_epoch=record.last_clean_epoch,
            lossy_epoch=self._activity().lossy_epoch,
            incomplete=identity.is_incomplete or self._state.lacks_disks,
            ending=self._ending,
            grace_s=self._resume_after_s,
            restarted=self._restarted,
            disk_given_up=Finding.FEWER_DISKS in identity.found,
        )

    def greeting(self) -> Fields:
        """The part of a greeting that describes directories."""
        return {"report": self.report().pack(), "seen": self.reports.pack_seen(SEEN_MAX)}

    # ---- start and stop

    async def begin(self, *, incomplete: bool) -> None:
        """Stores a record of this cluster with a new generation, before the sheep serves.

        :param incomplete: it has to fetch objects that it once had.
        :raises ConfigError: its record still says that the cluster was shut down. After an outage, that would let the
            cluster continue without the hosts that have newer data.
        """
        self._serving = self._has_served = True
        self._ending = LEFT  # until its log has the epoch: it may have voted for epochs that it does not know yet
        self._reported = None
        if not self._state.lacks_disks:
            self.identity.found &= ~Finding.FEWER_DISKS
        await self._save(self._activity()._replace(incomplete=incomplete or self.identity.record.incomplete))
        if self._failure and self.identity.record.ending == SHUT_DOWN:
            raise ConfigError(self._failure)
        self._wake.set()

    def session_ended(self, *, on_purpose: bool) -> None:
        """:param on_purpose: the sheep gave up its membership, so the others may continue with its consent."""
        if self._serving and on_purpose and self._ending == CRASHED:
            self._ending = LEFT
            self._wake.set()
        self._restarted &= not self._serving
        self._serving = False

    def _state_changed(self) -> None:
        if self._state.status is ClusterStatus.OK:  # a signal handler ends that, where anyio has no clock
            self.tick()

    def tick(self) -> None:
        """Called often while the sheep is at work; costs little."""
        if self._is_due():
            self._wake.set()

    async def run(self) -> None:
        """Stores and reports until cancelled."""
        while True:
            idle_s = PERIOD_S if self._failure else None
            with anyio.move_on_after(max(self._due_s - anyio.current_time(), 0) if self._has_news() else idle_s):
                await self._wake.wait()
            self._wake = anyio.Event()
            period_s = max(PERIOD_S, len(self._state.members) / REPORTS_PER_S)
            if self._is_due():
                self._due_s = anyio.current_time() + period_s
                await self._advance()
            elif not await self._save(None):
                continue
            with anyio.move_on_after(period_s / SAVES_PER_PERIOD):
                while self._due_s:  # a shutdown sets it to 0 and does not wait for this pause
                    await self._heard.wait()

    async def advance_all(self) -> None:
        """Before a shutdown, has every member report a new generation, and waits a limited time for them."""
        before = {node: report.generation for node, report in self.reports.members.items()}
        if self._state.status is not ClusterStatus.OK:
            return
        with anyio.move_on_after(ALL_ADVANCE_S):
            await self._sequencer.submit(ADVANCE)
            while any(before.get(node) == report.generation for node, report in self.reports.members.items()):
                await self._heard.wait()

    async def finish(self) -> None:
        """Reports the last changes of a sheep that stops, and records how it has ended."""
        shut_down, self._finished = self._state.status is ClusterStatus.SHUTDOWN, True
        if self._serving:
            self._ending = SHUT_DOWN if shut_down else LEFT
        with anyio.move_on_after(LAST_SAVE_S):
            if self._serving and not shut_down and self._reported != (self._state.epoch, self._activity()):
                await self._save(self._activity())
                with anyio.move_on_after(LAST_REPORT_S):
                    await self._tell()
            await self._save(None)

    # ---- steps

    def _has_news(self) -> bool:
        state = self._state
        return self._serving and state.status is ClusterStatus.OK and self._reported != (state.epoch, self._activity())

    def _is_due(self) -> bool:
        return anyio.current_time() >= self._due_s and self._has_news()

    async def _advance(self) -> None:
        epoch, activity = self._state.epoch, self._activity()
        if not self._finished:
            self._ending = CRASHED
        await self._save(activity)
        if self._failure:
            return  # the next period tries again
        if await self._tell():
            self._reported = (epoch, activity)

    async def _tell(self) -> bool:
        try:
            await self._sequencer.submit(REPORT, report=self.report().pack())
        except SheepdogError as error:
            logger.debug("the generation of this host is not reported: %s", error)
            return False
        return True

    async def _save(self, activity: Activity | None) -> bool:
        """Stores what this host knows, and a new generation if ``activity`` is given. False: nothing was new."""
        async with self._saving:
            old = self.identity.record
            if not self._has_served or not self._state.ctime:
                return False
            record = replace(old, ending=self._ending, seen=dict(self.reports.seen))
            if activity is not None:
                record = self._next(record, activity)
            elif record == old or old.ctime != self._state.ctime:
                return False
            try:
                await self._backend.executor.run(partial(self.identity.save, record))
                self._failure = ""
            except SheepdogError as error:
                if str(error) != self._failure:
                    logger.warning("the generation of this host cannot be stored: %s", error)
                self._failure = str(error)
            return True

    def _next(self, record: HostRecord, activity: Activity) -> HostRecord:
        address = self._state.me.id.text
        return replace(
            record,
            ctime=self._state.ctime,
            address=address,
            generation=max(record.generation, self.reports.generation(address)) + 1,
            last_clean_epoch=activity.last_clean_epoch,
            incomplete=activity.incomplete or (record.incomplete and self._state.lacks_disks),
            epoch=self._state.epoch if self._state.thin and self._state.status is ClusterStatus.OK else 0,
        )

    async def _apply_report(self, fields: Fields, sender: NodeId) -> None:
        report = Report.unpack(fields.get("report"))
        if report is not None:
            self.reports.members[sender] = report
            self.reports.learn(sender.text, Seen(report.generation, report.mount))
            if sender != self._state.me.id:
                self._wake.set()
            self._notify()

    async def _apply_advance(self, fields: Fields, sender: NodeId) -> None:
        self._reported, self._due_s = None, 0.0
        self._wake.set()
        self._notify()

    def member_left(self, node: NodeId) -> None:
        """Drops the node's report, but remembers its generation."""
        self.reports.members.pop(node, None)
        self._notify()

    def _notify(self) -> None:
        heard, self._heard = self._heard, anyio.Event()
        heard.set()
