"""The faults. Each function injects one, lets it last, and removes it; the cluster may still be recovering then."""

from __future__ import annotations

import random
import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from sheepdog.testing.processes.network import Packets

from .availability import CLEAN_STOP_LIMIT_S, KILL_LIMIT_S, STALL_LIMIT_S
from .clock import NEVER, now
from .hosts import DATA_PORT, RAFT_PORT, Hosts

DURATION_S = (2.0, 30.0)
LOSS_PERCENT = 2
HEAVY_LOSS_PERCENT = 5  # TCP with CUBIC then carries about 1 MB/s, and the large writes of the guests queue for that
HEAVY_LOSS_LIMIT_S = 30.0
EVICTION_S = 12.0  # after this long, the cluster has dropped a dead host and has to recover it when it returns
REJOIN_S = 60.0


@dataclass(frozen=True, slots=True)
class Step:
    """One fault of a run.

    :param other: a second host, for the faults that need two.
    """

    name: str
    victim: int
    other: int
    seconds: float

    def random(self) -> random.Random:
        """The source of the fault's own choices, so that a step always does the same."""
        return random.Random(repr(self))


@dataclass(frozen=True, slots=True)
class Fault:
    """A kind of fault.

    :param affected: the hosts that are not healthy during the fault. Their guests may stall and get errors.
    :param limit_s: the longest stall that a guest on any other host may see.
    :param failures: how many hosts can lack current data at the same time.
    """

    inject: Callable[[Hosts, Step], None]
    affected: Callable[[Hosts, Step], tuple[int, ...]] = lambda _, step: (step.victim,)
    limit_s: float = STALL_LIMIT_S
    failures: int = 1


def _restart(number: signal.Signals) -> Callable[[Hosts, Step], None]:
    def inject(hosts: Hosts, step: Step) -> None:
        hosts.stop(step.victim, number=number)
        time.sleep(step.seconds)
        hosts.start(step.victim)

    return inject


def _stop(hosts: Hosts, step: Step) -> None:
    hosts.send(step.victim, signal.SIGSTOP)
    time.sleep(step.seconds)
    hosts.send(step.victim, signal.SIGCONT)


def _drop(selections: Callable[[Step], list[Packets]]) -> Callable[[Hosts, Step], None]:
    def inject(hosts: Hosts, step: Step) -> None:
        hosts.network.drop(*selections(step))
        time.sleep(step.seconds)
        hosts.network.drop()

    return inject


def _both_ways(one: int, other: int | None = None, *, port: int | None = None, percent: int = 100) -> list[Packets]:
    return [Packets(one, other, port, percent), Packets(other, one, port, percent)]


def _flap(hosts: Hosts, step: Step) -> None:
    chance, left_s = step.random(), step.seconds
    while left_s > 0:
        down_s, up_s = chance.uniform(2, 8), chance.uniform(1, 4)
        FAULTS["isolate"].inject(hosts, Step("isolate", step.victim, step.other, down_s))
        time.sleep(up_s)
        left_s -= down_s + up_s


def _during_recovery(hosts: Hosts, step: Step) -> None:
    """Kills a sheep, and injects a second fault as soon as that sheep is a member again."""
    FAULTS["kill"].inject(hosts, Step("kill", step.victim, step.other, EVICTION_S))
    deadline = now() + REJOIN_S
    while not hosts.is_member(step.victim, asked=step.other):
        assert now() < deadline, f"host {step.victim} did not join again within {REJOIN_S:.0f} s"
    chance = step.random()
    name, victim = chance.choice(("kill", "stop", "isolate")), chance.choice((step.victim, step.other, step.other))
    FAULTS[name].inject(hosts, Step(name, victim, victim, step.seconds / 2))


def _reboot_two(hosts: Hosts, step: Step) -> None:
    """The second host leaves before the first is back, and returns first or last."""
    chance = step.random()
    hosts.stop(step.victim)
    time.sleep(chance.choice((0, step.seconds / 2)))
    hosts.stop(step.other)
    for host in chance.sample((step.victim, step.other), 2):
        time.sleep(step.seconds / 2)
        hosts.start(host)


def _kill_everybody(hosts: Hosts, _: Step) -> None:
    hosts.stop(*hosts.all)
    for host in hosts.all:
        hosts.start(host)


def _pull_disk(hosts: Hosts, step: Step) -> None:
    """The disk fails, is then missing, and comes back."""
    for disk in hosts.disks.get(step.victim, ())[:1]:
        disk.fail()
        time.sleep(step.seconds / 2)
        disk.unmount()
        time.sleep(step.seconds / 2)
        disk.mend()


def _hang_disk(hosts: Hosts, step: Step) -> None:
    for disk in hosts.disks.get(step.victim, ())[:1]:
        disk.freeze()
        time.sleep(step.seconds)
        disk.thaw()


def _pair(_: Hosts, step: Step) -> tuple[int, ...]:
    return step.victim, step.other


FAULTS: dict[str, Fault] = {
    "kill": Fault(_restart(signal.SIGKILL), limit_s=KILL_LIMIT_S),
    "term": Fault(_restart(signal.SIGTERM), limit_s=CLEAN_STOP_LIMIT_S),
    "stop": Fault(_stop),
    "isolate": Fault(_drop(lambda step: _both_ways(step.victim))),
    "deaf": Fault(_drop(lambda step: [Packets(target=step.victim)])),
    "mute": Fault(_drop(lambda step: [Packets(source=step.victim)])),
    "partial": Fault(_drop(lambda step: _both_ways(step.victim, step.other)), _pair),
    "dataport": Fault(_drop(lambda step: _both_ways(step.victim, port=DATA_PORT))),
    "raftport": Fault(_drop(lambda step: _both_ways(step.victim, port=RAFT_PORT))),
    "loss": Fault(_drop(lambda step: _both_ways(step.victim, percent=LOSS_PERCENT))),
    "heavyloss": Fault(
        _drop(lambda step: _both_ways(step.victim, percent=HEAVY_LOSS_PERCENT)), limit_s=HEAVY_LOSS_LIMIT_S
    ),
    "flap": Fault(_flap),
    "disk": Fault(_pull_disk, lambda *_: ()),
    "diskhang": Fault(_hang_disk, lambda *_: ()),
    "recovery": Fault(_during_recovery, _pair, failures=2),
    "two": Fault(_reboot_two, _pair, limit_s=NEVER, failures=2),
    "everybody": Fault(_kill_everybody, lambda hosts, _: hosts.all),
}


def random_steps(seed: int, host_count: int, names: list[str]) -> Iterator[Step]:
    """An endless plan. Every fault of ``names`` occurs once before any occurs again."""
    chance = random.Random(f"{seed}/faults")
    while True:
        for name in chance.sample(names, len(names)):
            victim, other = chance.sample(range(host_count), 2)
            yield Step(name, victim, other, chance.uniform(*DURATION_S))
