"""What holds the event loop is named, and nothing else is.

How much is blamed on a callback is tested with scripted samples, because the scheduler decides what a real watch sees.
"""

import faulthandler
import gc
import inspect
import os
import signal
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import anyio
import pytest

from sheepdog.daemon.data.runtime import loop_watch
from sheepdog.daemon.data.runtime.loop_watch import HOLD_S, LASTING_S, STEP_S, Hold, LoopWatch, Sample, Warnings
from sheepdog.testing.kits.transport import ASYNCIO, UVLOOP


def alone(test, backends=(ASYNCIO, UVLOOP)):
    """The test runs in a process without other threads, as a sheep is when its watch begins: one that does not block
    the signal can take it from the watch."""

    def run(backend, **fixtures):
        reading, writing = os.pipe()
        child = os.fork()
        if child == 0:
            gc.freeze()  # garbage of earlier tests may have finalizers that wait for threads which are not here
            failure = ""
            try:
                name, options = backend
                anyio.run(lambda: test(**fixtures), backend=name, backend_options=options)
            except BaseException:
                failure = traceback.format_exc()
            os.write(writing, failure.encode()[-60_000:])
            os._exit(0 if not failure else 1)
        os.close(writing)
        with open(reading, encoding="utf-8") as pipe:
            failure = pipe.read()
        _, status = os.waitpid(child, 0)
        if status:
            pytest.fail(failure or f"the process ended with {status}", pytrace=False)

    own = inspect.signature(test).parameters.values()
    run.__signature__ = inspect.Signature([inspect.Parameter("backend", inspect.Parameter.POSITIONAL_OR_KEYWORD), *own])
    run.__name__, run.__doc__ = test.__name__, test.__doc__
    return pytest.mark.parametrize("backend", backends)(run)


def alone_on_uvloop(test):
    """As ``alone``, for what the watch decides without regard to the kind of loop."""
    return alone(test, [UVLOOP])


def compute(seconds):
    """So much CPU time of this thread is used."""
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        pass


async def named(callback):
    """The first hold that the watch blames on ``callback``, which runs on the loop again and again until then."""
    found = []

    def held(hold):
        if any(code is callback.__code__ for code, _ in hold.stack):
            found.append(hold)

    with LoopWatch(held), anyio.fail_after(60):
        while not found:
            await anyio.sleep(0.05)
            callback()
    return found[0]


@alone
async def test_computing_is_named():
    """Function, file and line of a callback that computes."""

    def plan():
        compute(0.4)

    hold = await named(plan)

    assert [code.co_name for code, _ in hold.stack][-2:] == ["plan", "compute"]
    assert "plan (" in str(hold)
    assert "daemon/runtime/test_loop_watch.py:" in str(hold)


@alone_on_uvloop
async def test_one_long_call_in_c_is_named(monkeypatch):
    """The watch cannot run during the call, but still names its caller."""
    # On a busy machine, the watch's own waits for a CPU excuse every call. ``test_a_late_look`` covers that.
    monkeypatch.setattr(loop_watch, "_queued_s", lambda thread: 0.0)
    numbers = os.urandom(1 << 16)

    def sort_all():
        nonlocal numbers
        begin = time.thread_time()
        sorted(numbers)
        if time.thread_time() - begin < 3 * HOLD_S:  # however fast the machine is
            numbers *= 2

    assert (await named(sort_all)).stack[-1][0].co_name == "sort_all"


@alone
async def test_waiting_in_the_kernel_is_named():
    """A callback that sleeps, as one does that waits for a disk."""
    assert "blocked" in str(await named(lambda: time.sleep(1.5)))


class Script:
    """A watch without a thread, which gets its samples from the test."""

    def __init__(self, monkeypatch):
        self.found = []
        self.now_s = self.cpu_s = self.queued_s = 0.0
        monkeypatch.setattr(loop_watch, "signal", Mock())
        monkeypatch.setattr(loop_watch, "_queued_s", lambda thread: self.queued_s)
        self.watch = LoopWatch(self.found.append)
        self.watch._loop, self.watch._native_id = Mock(), 0

    def see(self, frame, *, after_s=STEP_S, cpu_s=STEP_S, queued_s=0.0, busy=True, locked_s=0.0):
        self.now_s += after_s
        self.cpu_s += cpu_s
        self.queued_s += queued_s
        self.watch._judge(Sample(self.now_s, self.cpu_s, busy, locked_s, ((compute.__code__, 1),), frame))

    def holds(self):
        self.see(None)
        return [(round(hold.busy_s, 2), round(hold.waited_s, 2)) for hold in self.found]


@pytest.fixture
def script(monkeypatch):
    return Script(monkeypatch)


@pytest.mark.parametrize(
    ("sample", "holds"),
    [
        pytest.param({}, [(0.4, 0.0)], id="computes"),
        pytest.param({"cpu_s": 0, "busy": False}, [(0.0, 0.38)], id="sleeps"),
        pytest.param({"cpu_s": 0, "busy": False, "queued_s": STEP_S}, [], id="waits for a CPU"),
        pytest.param({"cpu_s": 0}, [], id="other threads have the interpreter"),
        pytest.param({"cpu_s": 0, "busy": False, "after_s": 0.4}, [], id="the process is stopped"),
    ],
)
def test_what_a_callback_is_blamed_for(script, sample, holds):
    """Only the time in which it computed, or slept although it had a CPU and the interpreter."""
    frame = object()
    for _ in range(21):
        script.see(frame, **sample)

    assert script.holds() == holds


def test_short_callbacks_are_not_blamed(script):
    """Neither many tasks that take turns, nor one that yields to the loop between two samples."""
    for frame in [object(), object(), object()] * 10:
        script.see(frame, cpu_s=1.0)
    for _ in range(30):
        script.watch._answer()
        script.see(frame, cpu_s=1.0)

    assert script.holds() == []


@pytest.mark.parametrize(
    ("wait_s", "look_s", "starved_s", "every_signal", "holds"),
    [
        pytest.param(0.3, 0.0, 0.0, True, [(0.3, 0.0)] * 2, id="one long call"),
        pytest.param(0.3, 0.0, 0.25, True, [], id="the watch had no CPU"),
        pytest.param(0.3, 0.0, 0.0, False, [], id="another thread takes the signals"),
        pytest.param(STEP_S, 0.3, 0.0, True, [], id="the previous look was slow"),
    ],
)
def test_a_late_look(script, monkeypatch, wait_s, look_s, starved_s, every_signal, holds):
    """A gap proves one long call only if the watch waited for a signal that it must have got, and had a CPU."""
    frames = [object(), object()]

    def wait(signals, timeout_s):
        script.watch._ended = not frames
        script.cpu_s += wait_s
        script.queued_s += starved_s
        return signal.SIGPROF

    def look():
        script.cpu_s += look_s
        return ((compute.__code__, 1),), frames.pop()

    loop_watch.signal.sigtimedwait = wait
    monkeypatch.setattr(loop_watch, "time", Mock(monotonic=lambda: 0.0, clock_gettime=lambda clock: script.cpu_s))
    monkeypatch.setattr(loop_watch, "_gets_every_signal", lambda: every_signal)
    script.watch._cpu_clock = 0
    script.watch._sample = look
    script.watch._run()

    assert script.holds() == holds


@alone_on_uvloop
async def test_a_thread_that_takes_the_signal_is_noticed():
    """The watch finds a thread that does not block the signal."""
    LoopWatch()  # not started: a thread that waits for the signal does not block it meanwhile
    with ThreadPoolExecutor(1) as other:
        other.submit(int).result()
        assert loop_watch._gets_every_signal()
        other.submit(signal.pthread_sigmask, signal.SIG_UNBLOCK, {signal.SIGPROF}).result()
        assert not loop_watch._gets_every_signal()


@alone
async def test_an_idle_loop_is_left_alone():
    """Hardly any CPU time and about one look a second: an idle sheep stays idle."""
    watch, own, stacks = LoopWatch(), sys._getframe().f_code, []
    judge = watch._judge
    watch._judge = lambda sample: (stacks.append([code for code, _ in sample.stack]), judge(sample))
    begin_s = time.monotonic()
    with watch:
        before = os.times()
        await anyio.sleep(2.5)

        assert sum(os.times()[:2]) - sum(before[:2]) < 0.05
    # While this function stands still on a busy machine, the loop is not idle.
    assert sum(own not in stack for stack in stacks) <= time.monotonic() - begin_s + 3


@alone
async def test_a_loop_that_hangs_is_named_meanwhile(monkeypatch):
    """Who hangs for ever would never be named otherwise."""
    monkeypatch.setattr("sheepdog.daemon.data.runtime.loop_watch.LASTING_S", 0.3)
    assert LASTING_S > 1
    found = []

    def hang():
        end = time.monotonic() + 60
        while not any(hold.lasts for hold in found) and time.monotonic() < end:
            compute(0.01)

    with LoopWatch(found.append):
        await anyio.sleep(0)
        hang()
        await anyio.sleep(0)

    assert [hold.lasts for hold in found if "hang (" in str(hold)] == [True, False]


def test_warnings_do_not_repeat_themselves(caplog):
    """One callback is warned of once a minute, each other one too."""
    holds = [Hold(0.2, 0.0, ((function.__code__, 1),)) for function in (compute, named)]
    log = Warnings()
    for _ in range(3):
        for hold in holds:
            log.held(hold)

    assert len(caplog.messages) == 2
    assert all("the event loop was busy for 0." in message for message in caplog.messages)


@alone
async def test_watching_stops_nobody(monkeypatch):
    """The process keeps running when threads start while garbage has finalizers that let other threads run."""
    monkeypatch.setattr("sheepdog.daemon.data.runtime.loop_watch.STEP_S", 0.001)
    current_frames, looks = sys._current_frames, []

    class Garbage:
        def __init__(self):
            self.circle = self

        def __del__(self):
            time.sleep(0.002)

    def with_garbage():
        looks.append(gc.collect(0))  # the count begins again
        if len(looks) <= 100:  # otherwise each collection leaves the next one twice as much to finalize
            Garbage()
        return current_frames()

    monkeypatch.setattr(sys, "_current_frames", with_garbage)
    gc.set_threshold(2)
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    faulthandler.register(signal.SIGALRM, file=2, chain=True)  # tells where it stood
    signal.alarm(100)  # nothing in Python could end it
    with LoopWatch():
        while len(looks) < 100:
            thread = threading.Thread(target=int)
            thread.start()
            thread.join()

    assert gc.isenabled()
