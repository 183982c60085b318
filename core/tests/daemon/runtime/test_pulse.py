"""When the timers of a sheep go off."""

import anyio
import trio
from trio.testing import MockClock

from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.pulse import BEAT_S, REST_S, Pulse


def a_pass(batcher):
    with batcher:
        pass


def beats(until_s, *, busy=False, passes_at=(), enter=a_pass):
    """When there was a beat."""
    found = []
    batcher = Batcher()

    async def beat():
        pulse = Pulse(batcher)
        while True:
            await pulse.beat(busy=busy)
            with batcher:
                found.append(round(trio.current_time(), 3))

    async def main():
        with anyio.move_on_after(until_s):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(beat)
                for at in passes_at:
                    await trio.sleep_until(at)
                    enter(batcher)

    trio.run(main, clock=MockClock(autojump_threshold=0))
    return found


def test_quiet():
    """While nothing happens there is hardly a beat; that of the pulse itself is no reason for another."""
    assert beats(10 * REST_S + 0.5) == [REST_S * number for number in range(1, 11)]


def test_busy():
    """While something waits there are twenty."""
    assert len(beats(10.01, busy=True)) == 10 / BEAT_S


def test_request_outside_a_pass():
    """A front end sends without beginning a pass. Its request is watched as soon as any other."""
    assert beats(2.6, passes_at=(2.5,), enter=lambda batcher: batcher.defer(lambda: None)) == [2.0, 2.55]


def test_something_happens():
    """What begins while nothing else happens is looked at as soon as at any other time."""
    assert beats(4.6, passes_at=(2.5, 2.52, 2.57, 3.0)) == [2.0, 2.55, 2.6, 2.65, 3.05]
