"""Recovery takes the rate that leaves the guests nearly their usual latency."""

from types import SimpleNamespace

import anyio
import pytest

from sheepdog.daemon.repair.recovery.run import allowance
from sheepdog.daemon.repair.recovery.run.allowance import RATE_FIRST, RATE_MAX, RATE_MIN, STEP_S, Allowance, Allowances
from sheepdog.errors import InvalidParameters
from sheepdog.model.node import NodeId

MiB = 1 << 20


class Host:
    """A node with a guest whose latency is a function of the rate of recovery."""

    def __init__(self):
        self.now, self.count, self.seconds, self.clean = 100.0, 0, 0.0, True
        self.allowance = Allowance(self, lambda: (self.count, self.seconds), lambda: self.clean)

    def monotonic(self):
        return self.now

    def run(self, seconds, latency_s, *, recovering=True):
        """Returns the rate in each step."""
        self.clean, rates = not recovering, []
        for _ in range(round(seconds / STEP_S)):
            rates.append(self.allowance.answer()["rate"] if recovering else 0)
            self.now += STEP_S * 1.001
            if latency_s:
                self.count, self.seconds = self.count + 10, self.seconds + 10 * latency_s(rates[-1])
            self.allowance.tick()
        return rates


def disk(capacity, usual_s=0.003):
    """The latency doubles when recovery takes the capacity."""
    return lambda rate: usual_s * (1 + rate / capacity)


@pytest.mark.parametrize("capacity", [100 * MiB, 1000 * MiB])
@pytest.mark.parametrize("known", [True, False], ids=["old guest", "new guest"])
def test_the_rate_follows_the_hardware(capacity, known):
    """The guest keeps more than half of its speed, and recovery gets a good part of any capacity."""
    host = Host()
    host.run(2, disk(capacity) if known else None, recovering=False)

    rates = host.run(120, disk(capacity))

    assert capacity / 3 < sum(rates) / len(rates) < capacity * 0.9


def test_limits():
    """Guests neither stop a recovery nor let its rate grow without end."""
    for latency_s, reached in ((lambda rate: 0.003, RATE_MAX), (lambda rate: 0.003 + rate / MiB, RATE_MIN)):
        host = Host()
        host.run(2, latency_s, recovering=False)
        rates = host.run(4, latency_s)
        assert reached in rates
        assert RATE_MIN <= min(rates) <= max(rates) <= RATE_MAX


@pytest.mark.parametrize("usual_s", [0.03, 0.0005], ids=["slower", "faster"])
def test_another_workload(usual_s):
    """The node learns a latency that has changed for the guest's own reasons."""
    host = Host()
    host.run(2, disk(400 * MiB), recovering=False)
    host.run(10, disk(400 * MiB))

    rates = host.run(200, disk(400 * MiB, usual_s))[-300:]

    assert 100 * MiB < sum(rates) / len(rates) < 400 * MiB


def test_large_requests_are_soon_forgotten():
    """Their latency is not taken for the usual one of the small requests that follow."""
    host = Host()
    host.run(10, disk(400 * MiB, 0.1), recovering=False)
    host.run(5, disk(400 * MiB), recovering=False)

    assert max(host.run(20, disk(400 * MiB))) < 400 * MiB


def test_no_guest_no_limit():
    """A node has no opinion once its guests are idle."""
    host = Host()
    host.run(2, disk(MiB))

    assert host.run(2, None)[-1] == 0


@pytest.mark.anyio
async def test_the_lowest_allowance_counts():
    """A node finds the one busy host among many with few questions at a time, and then follows it."""
    nodes = [NodeId.of(f"10.0.0.{number}", 7000) for number in range(1, 21)]
    rates, asked = {nodes[5]: 300 * MiB, nodes[13]: 200 * MiB}, []
    clock = SimpleNamespace(monotonic=lambda: now)
    state = SimpleNamespace(ring=SimpleNamespace(nodes=[SimpleNamespace(id=node) for node in nodes]))

    async def ask(node, question):
        asked.append(node)
        if node == nodes[0]:
            raise InvalidParameters("an older release")
        return {"rate": rates.get(node, 0)}

    async def rounds(count):
        nonlocal now
        for _ in range(count):
            now += STEP_S * 1.001
            asked.clear()
            allowances.lowest()
            await anyio.wait_all_tasks_blocked()
            assert 0 < len(asked) <= allowance.ASKED_AT_ONCE + 1
        return allowances.lowest()

    async with anyio.create_task_group() as tasks:
        now, allowances = 0.0, Allowances(state, clock, ask, tasks.start_soon)
        assert await rounds(5) == 200 * MiB
        rates[nodes[13]] = 20 * MiB
        assert await rounds(1) == 20 * MiB
        rates.clear()
        assert await rounds(2) == RATE_FIRST
