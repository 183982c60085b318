"""Watches the health while the cluster has targets, and sends their messages.

Every node runs this loop, but only the *sender* judges the health. The others ask it for its report in each round,
and so learn that it is alive and what it has sent. That needs no quorum. A sender that dies between a delivery and its
record leaves the message to be sent twice, which is better than never.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial

import anyio

from sheepdog.api import SheepdogError
from sheepdog.modules import Answer, Change, Finding, ModuleContext
from sheepdog_module_notify.conditions import sample_of
from sheepdog_module_notify.decisions import FACT, Delays, History, Told, decide, retry_s, sender_of
from sheepdog_module_notify.delivery import deliver
from sheepdog_module_notify.messages import Message, about_health
from sheepdog_module_notify.targets import Target, Targets

logger = logging.getLogger(__name__)

ROUND_S_MAX = 15.0  # between two rounds
STALL_S = 120.0  # a round in which the cluster stalls for so long is given up
STORE_S = 5.0


class Watch:
    """The part of one node."""

    def __init__(self, context: ModuleContext, targets: Targets) -> None:
        self._context = context
        self._targets = targets
        self._clock = context.services.clock
        self._has_read_copy = False
        self._since: float | None = None  # when the loop has started, while it runs
        self._history = History()
        self.sender = ""
        # By the id of the target:
        self._told: dict[str, Told] = {}
        self._sending: set[str] = set()
        self._retries: dict[str, tuple[int, float]] = {}  # the failures in a row, and the time of the next attempt
        targets.rows.follow(self._rows_changed)
        context.state.observe(self._state_changed)
        context.add_facts(self._facts)
        context.add_findings(self._findings)
        context.before_stop(self._announce_stop)

    @property
    def _me(self) -> str:
        return self._context.state.me.id.text

    def told(self, target: Target) -> Told:
        """What the target has been told, as far as this node knows."""
        return target.told.merged(self._told.get(target.id, target.told))

    # ---- starting and ending

    def _state_changed(self) -> None:
        """A node that starts without a quorum has its targets only in its own copy of the tables."""
        if not self._targets.has_served() and self._context.state.epoch and not self._has_read_copy:
            self._has_read_copy = True
            if self._targets.all():
                self._start()

    def _rows_changed(self, _: bytes | None) -> None:
        if self._targets.rows.rows:
            self._start()

    def _start(self) -> None:
        if self._since is None:
            self._since = self._clock.time()
            self._context.spawn(self._run)

    async def _run(self) -> None:
        try:
            while targets := self._targets.all():
                try:
                    with anyio.move_on_after(STALL_S):
                        await self._round()
                except Exception:  # the loop must outlast it, or the operator would never hear of anything again
                    logger.exception("cannot check the health for messages")
                await anyio.sleep(min(ROUND_S_MAX, *(target.after_s / 2 for target in targets.values())))
        finally:
            self._since, self.sender, self._history = None, "", History()
            self._told, self._retries = {}, {}

    # ---- what other nodes learn

    def _own_facts(self) -> Answer:
        if self._since is None:
            return {FACT: {}}
        told = {number: asdict(one) for number, one in self._told.items()}
        return {FACT: {"since": self._since, "told": told, "sending": sorted(self._sending)}}

    async def _facts(self) -> Answer:
        return self._own_facts()

    def _findings(self) -> Iterator[Finding]:
        """Only notices, because a target that fails must not hold back the all-clear for the others."""
        for name, target in self._targets.all().items() if self._since is not None else ():
            if failure := self.told(target).failure:
                advice = f"the cluster retries it; 'dog notify test {name}' tries the target now"
                yield Finding(f"a message to the target {name} has failed: {failure}", advice, notice=True)

    async def _announce_stop(self) -> None:
        """Records that this node's absence is planned. It waits for the row, but not for all members to store it."""
        if self._since is None:
            return
        stops, key, done = self._targets.stops, self._me.encode(), anyio.Event()
        stops.follow(lambda changed: done.set() if changed == key else None)

        async def store() -> None:
            await self._store([stops.change(key, "stopped")])
            done.set()

        self._context.spawn(store)
        await done.wait()

    async def _store(self, changes: list[Change]) -> None:
        """The next round repeats what fails here."""
        with anyio.move_on_after(STORE_S), suppress(SheepdogError):
            await self._context.tables.change_even_if_full(changes)

    # ---- one round

    async def _round(self) -> None:
        context, stops = self._context, self._targets.stops
        if context.state.serving and stops.text(self._me.encode()) is not None:
            await self._store([stops.change(self._me.encode(), None)])
        reports = await self._choose_sender()
        if self.sender != self._me:
            self._history = History()
            return
        # The plans are read first. Otherwise a node could return and end its maintenance after it was seen to be down.
        stopped = self._targets.stopped()
        maintenance = {node for one in reports.values() if one.get("serving") for node in one.get("maintenance", ())}
        state = await context.overview.look()
        self._history.add(sample_of(state, stopped, maintenance), self._clock.monotonic())
        busy = self._sending.union(*(one.get(FACT, {}).get("sending", ()) for one in reports.values()))
        for name, target in self._targets.all().items():
            if target.id in busy:
                continue
            before = self.told(target)
            delays = Delays(target.after_s, context.member.grace_s, starting=not self._targets.has_served())
            told, send, news = decide(self._history, before, delays)
            if not send:
                self._told[target.id] = told
            elif self._clock.monotonic() >= self._retries.get(target.id, (0, 0.0))[1]:
                self._sending.add(target.id)
                message = about_health(state, news, self._me, before.missed)
                context.spawn(partial(self._send, name, target, message, told))
        await self._record()

    async def _choose_sender(self) -> Mapping[str, Answer]:
        """Returns the reports on which the choice rests. While the sender stays, the others ask only that node."""
        member = self._context.member
        if self.sender not in ("", self._me):
            reports = self._learn(await member.reports([self.sender]))
            own = {self._me: {"serving": self._context.state.serving, **self._own_facts()}}
            if sender_of(reports | own) != self._me:
                return reports
        reports = self._learn(await member.reports())
        self.sender = sender_of(reports) or self._me
        return reports

    def _learn(self, reports: dict[str, Answer]) -> dict[str, Answer]:
        known = {target.id: self.told(target) for target in self._targets.all().values()}
        for report in reports.values():
            for number, fields in report.get(FACT, {}).get("told", {}).items():
                if number in known:
                    known[number] = known[number].merged(Told.unpack(fields))
        self._told = known
        return reports

    async def _send(self, name: str, target: Target, message: Message, told: Told) -> None:
        try:
            failure = (await deliver(self._targets.url(name), message)).failure
        finally:
            self._sending.discard(target.id)
        before = self.told(target)
        if failure:
            failures = self._retries.get(target.id, (0, 0.0))[0] + 1
            self._retries[target.id] = failures, self._clock.monotonic() + retry_s(target.after_s, failures)
            self._told[target.id] = before.changed(failure=failure, missed=before.missed or message.title)
            logger.warning("a message to the target %s has failed, and will be retried: %s", name, failure)
        else:
            self._retries.pop(target.id, None)
            self._told[target.id] = replace(told, serial=before.serial + 1, sent=self._clock.time())
            logger.info("sent to the target %s: %s", name, message.title)
        await self._record()

    async def _record(self) -> None:
        """Stores what the targets were told, so that it outlasts this node. The versions protect a removal."""
        table = self._targets.rows
        changes = [
            table.change(key, replace(target, told=told), table.rows[key].version)
            for key, target in table.items()
            if (told := self.told(target)) != target.told
        ]
        if changes and self._context.state.serving:
            await self._store(changes)
