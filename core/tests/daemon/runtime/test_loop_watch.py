"""What holds the event loop is named, and nothing else is."""

import faulthandler
import gc
import inspect
import os
import signal
import subprocess
import sys
import threading
import time
import traceback

import anyio
import pytest

from sheepdog.daemon.runtime.loop_watch import HOLD_S, LASTING_S, LoopWatch, Warnings
from sheepdog.testing.kits.transport import ASYNCIO, UVLOOP, until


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


async def held_by(callback):
    """What the watch says of ``callback``, which runs on the loop between others."""
    found = []
    with LoopWatch(found.append):
        await anyio.sleep(0.05)
        callback()
        await anyio.sleep(0.1)
    return found


@alone
async def test_computing_is_named():
    """Function, file and line of a callback that computes, and about how long it did."""

    def plan():
        compute(0.4)

    (hold,) = await held_by(plan)

    assert hold.busy_s == pytest.approx(0.4, abs=0.1)
    assert hold.waited_s < 0.1
    names = [code.co_name for code, _ in hold.stack]
    assert names[-2:] == ["plan", "compute"]
    assert "plan (" in str(hold)
    assert "daemon/runtime/test_loop_watch.py:" in str(hold)


@alone_on_uvloop
async def test_one_long_call_in_c_is_named():
    """The interpreter is not to be had while it lasts, and its caller is named all the same."""
    numbers = os.urandom(1 << 16)

    def sort_all():
        end = time.thread_time() + 0.3
        count = 100_000
        while time.thread_time() < end:  # one call of more than HOLD_S, however fast the machine is
            begin = time.thread_time()
            sorted(numbers * (count // 1000))
            if time.thread_time() - begin > 2 * HOLD_S:
                break
            count *= 2

    holds = await held_by(sort_all)

    assert [hold.stack[-1][0].co_name for hold in holds] == ["sort_all"]


@alone
async def test_waiting_in_the_kernel_is_named():
    """A callback that sleeps, as one does that waits for a disk."""
    (hold,) = await held_by(lambda: time.sleep(1.5))

    assert hold.waited_s > 0.2
    assert hold.busy_s < 0.1
    assert "blocked" in str(hold)


@alone
async def test_many_short_callbacks_are_nobodys_fault():
    """A loop that has much to do, and does it bit by bit."""
    found = []
    with LoopWatch(found.append):
        end = time.monotonic() + 1.0
        async with anyio.create_task_group() as tasks:

            async def work():
                while time.monotonic() < end:
                    compute(0.01)
                    await anyio.sleep(0)

            for _ in range(30):
                tasks.start_soon(work)

    assert found == []


@alone_on_uvloop
async def test_short_callbacks_are_not_taken_for_one():
    """Another thread takes the signals, so the watch looks rarely, and cannot know what was in between.

    That holds also when a stray signal reaches the watch after a long gap.
    """
    found = []
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGPROF})
    threading.Thread(target=threading.Event().wait, daemon=True).start()
    with LoopWatch(found.append):
        watching = next(thread for thread in threading.enumerate() if thread.name == "sheepdog-watch")
        for step in range(1, 200):
            if step % 30 == 0:
                signal.pthread_kill(watching.ident, signal.SIGPROF)
            compute(0.01)
            await anyio.sleep(0)

    assert found == []


@alone
async def test_busy_threads_are_nobodys_fault():
    """Threads that want the interpreter all the time make the loop slow, and no callback is to blame."""
    end = time.monotonic() + 1.0

    def work():
        while time.monotonic() < end:
            pass

    found = []
    threads = [threading.Thread(target=work) for _ in range(4)]
    with LoopWatch(found.append):
        for thread in threads:
            thread.start()
        while time.monotonic() < end:
            compute(0.005)
            await anyio.sleep(0.001)
    for thread in threads:
        thread.join()

    assert found == []


STOPPED = """
import anyio, sys, time
from sheepdog.daemon.runtime.loop_watch import LoopWatch

async def main():
    with LoopWatch(print):
        print("ready", flush=True)
        for _ in range(60):
            end = time.thread_time() + 0.01
            while time.thread_time() < end:
                pass
            await anyio.sleep(0.005)

anyio.run(main)
"""


def test_a_stopped_process_is_nobodys_fault():
    """SIGSTOP in the middle of work, for longer than a callback may take."""
    process = subprocess.Popen([sys.executable, "-c", STOPPED], stdout=subprocess.PIPE, text=True)
    assert process.stdout.readline() == "ready\n"
    for _ in range(3):
        process.send_signal(signal.SIGSTOP)
        time.sleep(0.4)
        process.send_signal(signal.SIGCONT)
        time.sleep(0.1)

    output, _ = process.communicate(timeout=30)

    assert output == ""
    assert process.returncode == 0


@alone
async def test_an_idle_loop_is_left_alone():
    """Hardly any CPU time and about one look a second: an idle sheep stays idle."""
    with LoopWatch():
        before = os.times()
        watching = next(thread for thread in threading.enumerate() if thread.name == "sheepdog-watch")
        switches = _switches(watching)
        await anyio.sleep(2.5)

        assert _switches(watching) - switches <= 5
        assert sum(os.times()[:2]) - sum(before[:2]) < 0.05


def _switches(thread):
    """How often the thread has gone to sleep."""
    with open(f"/proc/self/task/{thread.native_id}/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("voluntary_ctxt_switches"))


@alone
async def test_a_loop_that_hangs_is_named_meanwhile(monkeypatch):
    """Who hangs for ever would never be named otherwise."""
    monkeypatch.setattr("sheepdog.daemon.runtime.loop_watch.LASTING_S", 0.3)
    assert LASTING_S > 1
    found = []

    def hang():
        end = time.monotonic() + 20
        while not found and time.monotonic() < end:
            compute(0.01)

    with LoopWatch(found.append):
        await anyio.sleep(0)
        hang()
        await until(lambda: len(found) == 2, "the end to be told, too")

    assert [hold.lasts for hold in found] == [True, False]


@alone_on_uvloop
async def test_warnings_do_not_repeat_themselves(caplog):
    """One callback is warned of once a minute, each other one too."""

    def one():
        compute(0.2)

    def other():
        compute(0.2)

    holds = await held_by(one) + await held_by(other)
    log = Warnings()
    for _ in range(3):
        for hold in holds:
            log.held(hold)

    assert len(caplog.messages) == len({hold.stack[0][0] for hold in holds})
    assert all("the event loop was busy for 0." in message for message in caplog.messages)


@alone
async def test_watching_stops_nobody(monkeypatch):
    """Threads are started while garbage has finalizers that let others run: the process goes on."""
    monkeypatch.setattr("sheepdog.daemon.runtime.loop_watch.STEP_S", 0.001)
    current_frames, looks = sys._current_frames, []

    class Garbage:
        def __init__(self):
            self.circle = self

        def __del__(self):
            time.sleep(0.002)

    def with_garbage():
        looks.append(gc.collect(0))  # the count begins again
        Garbage()
        return current_frames()

    monkeypatch.setattr(sys, "_current_frames", with_garbage)
    gc.set_threshold(2)
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    faulthandler.register(signal.SIGALRM, file=2, chain=True)  # tells where it stood
    signal.alarm(20)  # nothing in Python could end it
    with LoopWatch():
        while len(looks) < 100:
            thread = threading.Thread(target=int)
            thread.start()
            thread.join()

    assert gc.isenabled()
