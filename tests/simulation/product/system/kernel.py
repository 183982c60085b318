"""Virtual time, and the hosts, processes and threads that run in it.

A thread is a greenlet, and runs until it blocks. Computing takes no time, but each wake-up has a random delay, so the
seed decides the interleaving. A killed process is never scheduled again: none of its clean-up code runs.
"""

import asyncio
import itertools
import random
import time
from collections import Counter
from heapq import heappop, heappush

from greenlet import getcurrent, greenlet

START_TIME = 1_800_000_000.0  # seconds since 1970
UPTIME_S, DRIFT = 100 * 86400, 50e-6  # of a host at the start, and of its oscillator, which NTP corrects
WAKE_S = 0.0001  # the longest usual delay of a wake-up
PREEMPTED, PREEMPTED_S = 0.01, 0.005  # so many wake-ups wait for a CPU, for up to so long
SPINS_MAX, SPIN_S = 5000, 0.01  # a thread that reads the clock so often without blocking waits for it in a loop


class Kernel:
    """The queue of events. ``current`` is the running thread, or None while an event of the hardware runs."""

    def __init__(self):
        self.now = 0.0
        self.random = random.Random(0)
        self.current = None
        self.failure = None
        self.marks = Counter()
        """How often each rare thing has happened."""
        self.events = 0
        self.descriptors = {}
        self.numbers = itertools.count(1 << 24)  # of descriptors and threads; far above the real descriptors
        self.processes = []  # also the dead ones, whose finalizers must not run
        self._queue = []
        self._hub = None
        self._loop = None

    def after(self, delay_s, action, *arguments):
        """Calls the action, which must not block, after that time."""
        self.events += 1
        heappush(self._queue, (self.now + delay_s, self.events, action, arguments))

    def run(self, main):
        """Runs until the thread ``main`` has ended, or there is a ``failure``."""
        self._hub, queue = getcurrent(), self._queue
        while not main.ended and self.failure is None:
            self.now, _, action, arguments = heappop(queue)
            action(*arguments)
        self.set_loop(None)

    def fail(self, error):
        """Ends the simulation as soon as the running thread blocks."""
        self.failure = self.failure or error

    def resume(self, thread, turn):
        if turn != thread.turn or not thread.process.alive:
            return
        if thread.process.stopped:
            thread.process.deferred.append((thread, turn))
            return
        thread.turn += 1
        thread.spins = 0
        self.current = thread
        if thread.loop is not self._loop:
            self.set_loop(thread.loop)
        thread.greenlet.switch()
        self.current = None

    def set_loop(self, loop):
        """asyncio keeps the running loop for each real thread."""
        self._loop = loop
        asyncio._set_running_loop(loop)


kernel = Kernel()


class Thread:
    """It begins to run soon after its creation."""

    def __init__(self, process, function, *arguments):
        self.process = process
        self.ident = next(kernel.numbers)
        self.loop = None
        self.turn = self.spins = 0
        self.ended = False
        self.joiners = Waiters()
        self.greenlet = greenlet(lambda: self._run(function, arguments), kernel._hub or getcurrent())
        process.threads.append(self)
        self.wake()

    def _run(self, function, arguments):
        try:
            function(*arguments)
        except BaseException as error:
            error.add_note(f"in {self.process.name}")
            kernel.fail(error)
        self.ended = True
        self.process.threads.remove(self)
        self.joiners.wake_all()

    def wake(self):
        """Ends the present ``block``."""
        chance = kernel.random.random()
        delay_s = chance * WAKE_S if chance > PREEMPTED else chance * (PREEMPTED_S / PREEMPTED)
        kernel.after(delay_s, kernel.resume, self, self.turn)

    def block(self, timeout_s=None):
        """Called by the thread itself."""
        if timeout_s is not None:
            kernel.after(timeout_s, kernel.resume, self, self.turn)
        # asyncio keeps the current task for each real thread too.
        task = None if kernel._loop is None else asyncio.current_task()
        if task is not None:
            asyncio._leave_task(self.loop, task)
        kernel._hub.switch()
        if task is not None:
            asyncio._enter_task(self.loop, task)

    def join(self, timeout_s=None):
        self.joiners.wait_for(lambda: self.ended, timeout_s)


class Waiters(list):
    """The threads that wait for one thing."""

    def wait(self, timeout_s=None):
        thread = kernel.current
        self.append(thread)
        thread.block(timeout_s)
        if thread in self:
            self.remove(thread)

    def wait_for(self, condition, timeout_s=None):
        """Returns whether the condition has become true in time."""
        deadline = None if timeout_s is None else kernel.now + timeout_s
        while not condition():
            if deadline is not None and kernel.now >= deadline:
                return False
            self.wait(None if deadline is None else deadline - kernel.now + 1e-9)
        return True

    def wake_all(self):
        while self:
            self.pop(0).wake()


class Process:
    """Threads and descriptors that end together."""

    def __init__(self, host, name):
        self.host, self.name = host, name
        self.alive, self.stopped = True, False
        self.resumed_s = 0.0
        self.threads, self.deferred = [], []
        self.descriptors = {}
        self.handlers = {}  # of signals
        self.private = {}  # what each real process would have a copy of
        kernel.processes.append(self)

    def spawn(self, function, *arguments):
        return Thread(self, function, *arguments)

    def add(self, descriptor):
        """Returns the number of a new descriptor, which has a method ``close``."""
        number = next(kernel.numbers)
        self.descriptors[number] = kernel.descriptors[number] = descriptor
        return number

    def remove(self, number):
        del self.descriptors[number], kernel.descriptors[number]

    def kill(self):
        """A caller in this process must block for good afterwards."""
        self.alive = False
        for descriptor in list(self.descriptors.values()):
            descriptor.close()

    def resume(self):
        """As SIGCONT."""
        self.stopped, self.resumed_s = False, kernel.now
        while self.deferred:
            kernel.after(kernel.random.random() * WAKE_S, kernel.resume, *self.deferred.pop())


class Host:
    """What the processes of one machine share."""

    def __init__(self, name, address):
        self.name, self.address = name, address
        self.powered = True
        self.root = None  # a ``storage.Directory``
        self.clock_error_s = 0.0
        self.booted_s = -UPTIME_S
        self.drift = kernel.random.choice((-1, 0, 1)) * DRIFT
        self._trap = None

    def time(self):
        return START_TIME + self.clock_error_s + kernel.now

    def set_trap(self, steps, action):
        """Calls the action just before that many more changes of files or sends, or with None not at all."""
        self._trap = None if action is None else [steps, action]

    def step(self):
        """The running thread is about to change a file or send. It does not return if the trap kills its process."""
        if (trap := self._trap) is not None:
            trap[0] -= 1
            if trap[0] <= 0:
                self._trap = None
                trap[1]()
                if not kernel.current.process.alive or kernel.current.process.stopped:
                    kernel.current.block(0)


def sleep(seconds):
    kernel.current.block(seconds)


def monotonic():
    """Begins again at each boot."""
    thread = kernel.current
    if thread is None:
        return kernel.now
    thread.spins += 1
    if thread.spins > SPINS_MAX:
        thread.block(SPIN_S)
    return kernel.now - thread.process.host.booted_s


def clock_gettime(clock):
    assert clock == time.CLOCK_MONOTONIC_RAW, f"clock {clock} is not simulated"
    return monotonic() * (1 + kernel.current.process.host.drift)


def wall_time():
    return START_TIME + kernel.now if kernel.current is None else kernel.current.process.host.time()
