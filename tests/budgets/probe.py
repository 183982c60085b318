"""Runs a real sheep whose work a test can advance step by step, and count.

    python probe.py SOCKET python -m sheepdog_cli.sheep WORDS...

Timers of ``NEVER_S`` or more never fire, so that the state of the caches does not depend on the age of the process.
Otherwise the sheep runs as usual until the test sends ``hold``. From then on until ``release``:

* The event loop runs only during a ``step``, which ends when the node has nothing left to do.
* Work for worker threads starts when the loop is idle, one piece at a time.
* Timers of ``BACKGROUND_S`` or more wait for ``fire_timers``. That stops all periodic work.
* What the Raft thread passes to the loop, such as heartbeats and their answers, waits too. No guest request needs it.
* The node's clock advances only by the delays of the timers that fire. So no request is late, and no peer is silent.

So the order of events does not depend on the machine's speed. Only the threads in ``BACKGROUND_THREADS`` run freely,
and they are not counted. The product has no code for any of this.
"""

import asyncio
import contextvars
import ctypes
import gc
import os
import sys
import threading
import time
from collections import Counter, deque
from multiprocessing.connection import Client

import uvloop

from sheepdog.daemon.data.runtime.clock import SystemClock
from sheepdog.daemon.data.runtime.executor import ThreadExecutor
from sheepdog.daemon.data.runtime.loop_watch import LoopWatch
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.model.plural import plural
from sheepdog.model.ring import Ring
from sheepdog.toolkit.group.session import Mailbox
from sheepdog.toolkit.net.senders import Senders
from sheepdog.toolkit.net.tls import TlsChannel
from sheepdog_cli.sheep import main

real_time = time.monotonic

BACKGROUND_S = 0.02
NEVER_S = 10.0
BACKGROUND_THREADS = ("sheepdog-raft", "sheepdog-memory", "sheepdog-probe")
IDLE_TURNS = 3  # of the loop without a call, after which it has nothing left to do
PR_SET_PTRACER = 0x59616D61

# The calls inside these differ from run to run: those of the executor race with the loop, and the length of a walk on
# the ring depends on the nodes' ports.
AS_LIBRARIES = (ThreadExecutor.__module__, Ring.__module__)
# Python 3.12 and later inline these.
COMPREHENSIONS = ("<listcomp>", "<dictcomp>", "<setcomp>")
# These hand work to a thread, like ``ThreadExecutor.submit``.
OTHER_SWITCHES = (
    "anyio.to_thread:run_sync",
    "concurrent.futures.thread:ThreadPoolExecutor.submit",
    "threading:Thread.start",
)
MESSAGE = f"{TlsChannel.__module__}:{TlsChannel.write.__qualname__}"


def is_product(frame):
    module = frame.f_globals.get("__name__", "") if frame is not None else ""
    return module.startswith("sheepdog") and module not in AS_LIBRARIES


def name_of(frame):
    return f"{frame.f_globals.get('__name__')}:{frame.f_code.co_qualname}"


class Probe:
    """Serves the commands of the test, which are its public methods."""

    def __init__(self, address):
        self._control = Client(address)
        self._holding = False
        self._events = []  # a measure and a name for each; threads append without a lock
        self._reported = 0
        self._held_at_s = self._lag_s = 0.0  # the clock while it stands, and how far it is behind otherwise
        self._work = deque()
        self._due_timers = []
        self._mail, self._delivering, self._post = deque(), threading.RLock(), Mailbox.post
        self._short_timers = set()
        self._submit, self._call_later, self._write = ThreadExecutor.submit, uvloop.Loop.call_later, TlsChannel.write
        enter = ThreadExecutor.__aenter__

        async def entered(executor):
            self._executor, self._loop = executor, asyncio.get_running_loop()
            self._loop.add_reader(self._control.fileno(), self._serve)
            os.set_blocking(self._control.fileno(), True)
            return await enter(executor)

        time.monotonic = self._now  # or the Raft session expires while its heartbeats are held back
        SystemClock.monotonic = staticmethod(self._now)
        ThreadExecutor.__aenter__ = entered
        ThreadExecutor.submit = lambda _, work, done: self._submit_later(work, done)
        Senders.submit = ThreadExecutor.submit
        uvloop.Loop.call_later = lambda *arguments, context=None: self._start_timer(*arguments, context=context)
        Mailbox.post = lambda mailbox, call: self._deliver_later(mailbox, call)
        LoopWatch.__enter__ = LoopWatch.__exit__ = lambda *_: None  # it would report the loop that waits for a step
        threading.setprofile(self._profile_thread)
        ctypes.CDLL(None).prctl(PR_SET_PTRACER, ctypes.c_ulong(os.getppid()), 0, 0, 0)  # the test starts strace

    # ---- commands

    def upkeep(self):
        """The store does what it does soon after each start, such as filling its Bloom filter."""
        gc.unfreeze()  # the list lacks frozen objects
        next(one for one in gc.get_objects() if isinstance(one, LocalStore)).upkeep()

    def hold(self):
        self._held_at_s = self._now()
        with self._delivering:  # or a call that is being posted could wake the loop at any later time
            self._holding = True
        gc.disable()  # the product has a callback for each collection
        sys.setprofile(self._profile)

    def release(self):
        sys.setprofile(None)
        gc.enable()
        self._lag_s = real_time() - self._held_at_s
        self._holding = False
        while self._work:
            self._submit(self._executor, *self._work.popleft())
        self.fire_timers()

    def fire_timers(self):
        """The timers that were held back run in the next step."""
        for run, context in self._due_timers:
            self._loop.call_soon(run, context=context)
        self._due_timers = []
        self._deliver()

    def collect(self):
        """Returns the counts since the last call, the ids of the counted threads, and the probe's descriptor."""
        counts, self._events, self._reported = Counter(self._events), [], 0
        threads = {thread.native_id for thread in threading.enumerate() if thread.name not in BACKGROUND_THREADS}
        return counts, threads, self._control.fileno()

    def plant(self, regression):
        """The node does something needless with each message to another node. ``None`` ends that."""
        write = self._write

        def flush(channel, buffers):
            os.fdatasync(self._file)
            write(channel, buffers)

        def durable_write(channel, buffers):
            os.pwrite(self._file, b"x", 0)
            write(channel, buffers)

        def system_call(channel, buffers):
            os.fstat(self._file)
            write(channel, buffers)

        def thread_switch(channel, buffers):
            self._executor.submit(int, lambda *_: write(channel, buffers))

        def calls(channel, buffers):
            for count in range(8):
                plural(count, "call")
            write(channel, buffers)

        def message(channel, buffers):
            data = b"".join(buffers)
            write(channel, [data[:1]])
            write(channel, [data[1:]])

        if regression is None:
            os.close(self._file)
            TlsChannel.write = write
        else:
            self._file = os.open("planted", os.O_WRONLY | os.O_CREAT | os.O_DSYNC)
            planted = (flush, durable_write, system_call, thread_switch, calls, message)
            TlsChannel.write = next(one for one in planted if one.__name__ == regression)

    # ---- steps

    def _serve(self):
        """Blocks the loop while the node is held, until the next step. ``_turn`` answers that."""
        while self._holding or self._control.poll():
            try:
                command, *arguments = self._control.recv()
            except EOFError:
                os._exit(1)  # the test has ended
            if command == "step":
                self._loop.call_soon(self._turn, -1, 0)
                return
            self._control.send(getattr(self, command)(*arguments))

    def _turn(self, seen, idle_turns):
        """Runs once in each turn of the loop, until the step ends. The answer says whether the node was busy."""
        count = len(self._events)
        if self._executor.outstanding:
            self._call_later(self._loop, 0.001, self._turn, count, 0)
        elif count != seen or idle_turns < IDLE_TURNS:
            self._loop.call_soon(self._turn, count, idle_turns + 1 if count == seen else 0)
        elif self._work:
            self._submit(self._executor, *self._work.popleft())
            self._loop.call_soon(self._turn, count, 0)
        else:
            self._short_timers = {timer for timer in self._short_timers if not timer.cancelled()}
            self._control.send(count > self._reported or bool(self._short_timers))
            self._reported = count
            self._serve()

    def _now(self):
        return self._held_at_s if self._holding else real_time() - self._lag_s

    def _submit_later(self, work, done):
        if not self._holding:
            self._submit(self._executor, work, done)
            return
        self._events.append(("switches", name_of(sys._getframe(2))))
        self._work.append((work, done))

    def _deliver_later(self, mailbox, call):
        with self._delivering:
            self._mail.append((mailbox, call))
            if not self._holding:
                self._deliver()

    def _deliver(self):
        with self._delivering:
            while self._mail:
                self._post(*self._mail.popleft())

    def _start_timer(self, loop, delay_s, callback, *arguments, context):
        context = contextvars.copy_context() if context is None else context

        def run():
            if not timer.cancelled():
                self._held_at_s += min(max(delay_s, 0), 10 * BACKGROUND_S)
                callback(*arguments)

        def fire():
            self._short_timers.discard(timer)
            if delay_s >= NEVER_S:
                return
            if self._holding and delay_s >= BACKGROUND_S:
                self._due_timers.append((run, context))
            else:
                run()

        timer = self._call_later(loop, delay_s, fire, context=context)
        if delay_s < BACKGROUND_S:
            self._short_timers.add(timer)
        return timer

    # ---- counting

    def _profile_thread(self, *_):
        sys.setprofile(None if threading.current_thread().name in BACKGROUND_THREADS else self._profile)

    def _profile(self, frame, event, argument):
        """Counts each call that the product makes or receives. What happens inside a library does not count."""
        if not self._holding:
            return
        if event == "c_call" and is_product(frame):
            self._events.append(("calls", argument.__qualname__))
        elif event == "call" and (is_product(frame) or is_product(frame.f_back)):
            if frame.f_code.co_name in COMPREHENSIONS or frame.f_globals is globals():
                return
            name = name_of(frame)
            self._events.append(("calls", name))
            if name == MESSAGE:
                self._events.append(("messages", name_of(frame.f_back)))
            elif name in OTHER_SWITCHES:
                self._events.append(("switches", name_of(frame.f_back)))


if __name__ == "__main__":
    Probe(sys.argv[1])
    sys.argv[:] = ["sheep", *sys.argv[5:]]
    main()
