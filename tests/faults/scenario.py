"""One run: sets a cluster up, injects faults under the workload, and collects the findings."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

from tests.guest_threads import Worker

from .availability import Outcome, Window, outcomes
from .clock import NEVER, now, say
from .history import Kind, Request
from .hosts import Hosts, empty_hosts
from .injection import FAULTS, Step
from .machine import Machine
from .workload import Workload

HEALTHY_S = 150.0
HEALTH_POLL_S = 1.0
EXAMPLES_MAX = 3  # of each kind of finding
TRACEBACK = "Traceback (most recent call last)"


def run(
    base: Path, host_count: int, redundancy: str, seed: int, steps: Iterable[Step], with_disks: Iterable[int]
) -> list[str]:
    """The findings of one run. The logs and data of the hosts stay in ``base``, with the histories after a finding.

    With two replicas on three hosts, the last host is a witness.

    :param with_disks: the hosts that have a data disk.
    """
    with empty_hosts(host_count, base) as hosts:
        hosts.witness = 2 if (host_count, redundancy) == (3, "2") else None
        for host in set(with_disks) - {hosts.witness}:
            hosts.new_disk(host)
        hosts.set_up(redundancy)
        return _Scenario(hosts, redundancy, seed).run(steps)


class _Scenario:
    def __init__(self, hosts: Hosts, redundancy: str, seed: int) -> None:
        self._hosts = hosts
        copies, _, parity = redundancy.partition(":")
        self._failures_max = int(parity) if parity else int(copies) - 1
        self._workload = Workload(hosts, seed)
        self._machine = Machine(lambda: list(hosts.pids.values()), hosts.base / "probe")
        self._windows: list[Window] = []
        self._findings: list[str] = []

    def run(self, steps: Iterable[Step]) -> list[str]:
        if not self._wait_healthy("the setup"):
            return self._findings
        with ExitStack() as running:
            running.callback(Worker("CPU meter", self._machine.watch_cpu).stop)
            running.callback(Worker("disk meter", self._machine.watch_disk).stop)
            running.callback(self._workload.stop)
            running.push(lambda failure, *_: self._abort() if failure else None)
            self._workload.start()
            recovered = self._wait_working("the setup") and all(self._inject(step) for step in steps)
            if not recovered:
                self._abort()
        if recovered and self._wait_healthy("the guests stopped"):
            self._workload.read_everything()
            self._check_replicas()
        self._findings += self._workload.findings
        self._findings += [*self._check_consistency(), *self._check_availability(), *self._check_logs()]
        say(f"{len(self._windows)} faults, {len(self._requests())} requests, commands: {dict(self._workload.counts)}")
        if not self._workload.counts["clone"]:
            self._findings.append("no snapshot could be taken and cloned during the whole run")
        if not self._workload.counts["detach"]:
            self._findings.append("no host could be detached during the whole run")
        if self._findings:
            for volume in self._workload.volumes:
                (self._hosts.base / f"{volume.name}.history").write_text("\n".join(map(str, volume.requests)))
        return self._findings

    def _abort(self) -> None:
        """Kills all sheep, so that no guest keeps waiting for a cluster that is stuck."""
        self._windows.append(Window("the end of the run", now(), NEVER, self._hosts.all, NEVER))
        self._hosts.kill_all()

    def _inject(self, step: Step) -> bool:
        """Whether the cluster got healthy again after the fault."""
        fault = FAULTS[step.name]
        affected = fault.affected(self._hosts, step)
        name = f"{step.name} of host {' and '.join(map(str, affected or [step.victim]))}"
        say(f"{name} for {step.seconds:.0f} s; host {self._hosts.leader()} is the Raft leader")
        start = now()
        fault.inject(self._hosts, step)
        removed = now()
        say("  the fault is removed")
        time.sleep(HEALTH_POLL_S)
        healthy = self._wait_healthy(name) and self._wait_working(name)
        say(f"  {'healthy' if healthy else 'still not healthy'} after {now() - removed:.0f} s")
        # With more failures than the redundancy covers, data is unavailable: guests wait, but get no errors.
        limit_s = fault.limit_s if fault.failures <= self._failures_max else NEVER
        self._windows.append(Window(f"fault {len(self._windows) + 1}, {name}", start, now(), affected, limit_s))
        return healthy

    def _wait_healthy(self, after: str) -> bool:
        hosts, deadline = self._hosts, now() + HEALTHY_S
        while now() < deadline:
            if exited := [host for host in hosts.all if not hosts.runs(host)]:
                self._findings.append(f"the sheep of host {exited[0]} exited by itself after {after}")
                return False
            asked = {volume: volume.history.now() for volume in self._workload.volumes}
            if hosts.healthy():
                for volume, moment in asked.items():
                    volume.history.settle(moment)
                return True
            time.sleep(HEALTH_POLL_S)
        answers = [hosts.run(host, "dog", "cluster", "health", timeout_s=30) for host in hosts.all]
        self._findings.append(
            f"the cluster is not healthy {HEALTHY_S:.0f} s after {after}:\n"
            + "".join(f"host {host}: {done.stdout}{done.stderr}\n" for host, done in enumerate(answers))
        )
        return False

    def _wait_working(self, after: str) -> bool:
        """Whether every guest gets an answer to a new request, so that none still reconnects after the last fault."""
        since = now()
        while idle := [guest.name for guest in self._workload.machines if guest.served < since]:
            if now() > since + HEALTHY_S:
                self._findings.append(f"the guests {idle} get no answers {HEALTHY_S:.0f} s after {after}")
                return False
            time.sleep(0.05)
        return True

    def _requests(self) -> list[Request]:
        return [request for volume in self._workload.volumes for request in volume.requests]

    def _check_replicas(self) -> None:
        done = self._hosts.run(0, "dog", "cluster", "check", "--dry-run")
        if done.returncode:
            self._findings.append(f"'dog cluster check' finds damage:\n{(done.stdout + done.stderr)[-2000:]}")

    def _check_consistency(self) -> Iterator[str]:
        for volume in self._workload.volumes:
            if volume.violations:
                yield _finding(f"{volume.name}: no order of the writes explains some reads", volume.violations)

    def _check_availability(self) -> Iterator[str]:
        by_fault: dict[str, list[Outcome]] = {window.name: [] for window in self._windows}
        for outcome in outcomes(self._requests(), self._windows, self._machine.delay):
            by_fault.setdefault(outcome.fault, []).append(outcome)
        for fault, found in by_fault.items():
            found.sort(key=lambda outcome: outcome.stall_s, reverse=True)
            if guests := [outcome for outcome in found if outcome.request.kind is not Kind.IMAGE]:
                longest_s = max(outcome.wait_s for outcome in guests)
                say(f"{fault}: longest wait {longest_s:.2f} s; longest {guests[0].timing()}")
            failed = [outcome.request for outcome in found if outcome.request.error]
            if failed:
                yield _finding(f"{fault}: guests on healthy hosts got errors", sorted(failed, key=lambda one: one.end))
            if slow := [f"{outcome.request}\n  {outcome.timing()}" for outcome in found if outcome.too_slow]:
                yield _finding(f"{fault}: guests on healthy hosts stalled", slow)

    def _check_logs(self) -> Iterator[str]:
        for host in self._hosts.all:
            for path in self._hosts.logs(host):
                text = path.read_text(errors="replace")
                if (at := text.find(TRACEBACK)) >= 0:
                    first = text[max(0, at - 200) : at + 2000]
                    yield f"{path} has {text.count(TRACEBACK)} tracebacks; the first:\n{first}"


def _finding(title: str, cases: Sequence[object]) -> str:
    return "\n".join([f"{title} ({len(cases)} cases)", *map(str, cases[:EXAMPLES_MAX])])
