"""Advances real nodes one at a time through a guest's request, and sums up what they do.

``probe.py`` counts inside each node, and strace lists its system calls.
"""

import itertools
import os
import re
import select
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.connection import Listener
from pathlib import Path

from sheepdog.client.nbd import NbdClient
from sheepdog.testing.processes.server import missing_service
from sheepdog.toolkit.filestore.io import data_ranges

PROBE = Path(__file__).with_name("probe.py")
HANG_S = 120.0
PATIENT_ROUNDS = 40  # without work and without a reply, after which the timers fire
ROUNDS_MAX = 1000  # a request needs about ten

# How often a process waits, reads the clock, gets memory or changes its core depends on the machine and its libc.
UNCOUNTED = (
    "epoll_wait epoll_pwait epoll_pwait2 futex sched_yield restart_syscall clock_gettime gettimeofday getpid "
    "brk mmap munmap mremap mprotect madvise sched_setaffinity"
)
# How many pages SQLite reads and writes depends on its version and on the shape of its trees. Its other calls count.
SQLITE_PAGES = re.compile(r"p(read|write)64 .*\.db(-wal)?")
FLUSHES = {"fsync", "fdatasync", "syncfs", "sync", "msync"}
WRITES = {"write", "writev", "pwrite64", "pwritev", "pwritev2"}
SYSTEM_CALL = re.compile(r"^(\d+) +(\w+)\((?:(\d+)<([^>]*)>)?(.*)", re.MULTILINE)


class Node:
    """The test's end of one probe."""

    def __init__(self, sheep, control, stack):
        self._pid, self._control, self._disks = sheep.process.pid, control, sheep.disks or (sheep.directory,)
        path = sheep.log_path.with_suffix(".strace")
        uncounted = ",".join(f"?{name}" for name in UNCOUNTED.split())
        command = ["strace", "-f", "-y", "-s0", "-e", f"trace=!{uncounted}", "-o", path, "-p", str(self._pid)]
        strace = stack.enter_context(subprocess.Popen(command, stderr=subprocess.PIPE, text=True))
        stack.callback(strace.terminate)
        if "attached" not in (said := strace.stderr.readline()):
            missing_service(f"strace cannot trace a process here: {said}")
        self._trace = stack.enter_context(path.open())

    def ask(self, *command):
        self._control.send(command)
        assert self._control.poll(HANG_S), f"a node does not answer {command}"
        return self._control.recv()

    def fill_page_cache(self):
        """A read that misses the page cache takes another path, and the kernel may evict pages at any time."""
        packs = [path for disk in self._disks for pattern in ("*.pack", "*.sums") for path in disk.rglob(pattern)]
        assert {path.suffix for path in packs} == {".pack", ".sums"}
        for path in packs:
            with path.open("rb") as pack, open(os.devnull, "wb") as nowhere:
                os.posix_fadvise(pack.fileno(), 0, 0, os.POSIX_FADV_RANDOM)  # it would read holes ahead
                for begin, end in data_ranges(pack.fileno(), 0, path.stat().st_size):
                    os.sendfile(nowhere.fileno(), pack.fileno(), begin, end - begin)

    def collect(self):
        """Returns the counts since the last call, by measure and name."""
        counts, threads, control = self.ask("collect")
        for thread, call, descriptor, path, rest in SYSTEM_CALL.findall(self._trace.read()):
            if int(thread) not in threads or descriptor == str(control):
                continue
            name = f"{call} {re.sub(r'[0-9a-f]{6,}|[0-9]+', '#', os.path.basename(path))}".strip()
            if not SQLITE_PAGES.fullmatch(name):
                counts["syscalls", name] += 1
            # An ``open`` with O_DSYNC stands for the write to a file that is closed by now.
            if call in FLUSHES or re.search(r"\b(O|RWF)_D?SYNC", rest) or self._is_durable(call, descriptor, path):
                counts["flushes", name] += 1
        return counts

    def _is_durable(self, call, descriptor, path):
        if call in WRITES and path.startswith("/"):
            with suppress(FileNotFoundError), open(f"/proc/{self._pid}/fdinfo/{descriptor}") as info:
                return bool(int(re.search(r"flags:\s*(\d+)", info.read())[1], 8) & os.O_DSYNC)
        return False


class Lockstep:
    """All nodes of a cluster."""

    def __init__(self, nodes):
        self._nodes = nodes
        self.holding = False

    def ask_all(self, *command):
        return [node.ask(*command) for node in self._nodes]

    @contextmanager
    def held(self):
        """In this block, the nodes work only when they are told to."""
        self.ask_all("hold")
        self.holding = True
        self.run()
        yield
        self.holding = False
        self.ask_all("release")

    def run(self, until=lambda: True):
        """The nodes take turns until all are idle and the condition holds.

        A request that has to be retried needs the timers. Their work then counts too, so the median drops that sample.
        """
        idle_rounds = itertools.count(1)
        for _ in range(ROUNDS_MAX):
            if not any(self.ask_all("step")):
                if until():
                    return
                time.sleep(0.05)  # for a timer, a background thread or the kernel
                if next(idle_rounds) > PATIENT_ROUNDS:
                    self.ask_all("fire_timers")
        raise AssertionError(f"the nodes stay busy, or the guest gets no reply: {self._collect().most_common(30)}")

    def _collect(self):
        return sum((node.collect() for node in self._nodes), Counter())

    def count(self, request):
        """Returns all that the nodes do for ``request()``, also after their reply."""
        for node in self._nodes:
            node.fill_page_cache()
        self._collect()
        request()
        return self._collect()


class Guest(NbdClient):
    """Sends a whole request before the nodes see any of it, and lets them finish before it reads the reply."""

    lockstep = None
    _sent = False

    def _send(self, data):
        super()._send(data)
        self._sent = True

    def _receive_into(self, view):
        if self._sent and self.lockstep is not None and self.lockstep.holding:
            self.lockstep.run(until=lambda: select.select([self._socket], [], [], 0)[0])
        self._sent = False
        super()._receive_into(view)


@contextmanager
def restarted_in_lockstep(cluster):
    """Shuts the cluster down and starts it with probes. The nodes then have nothing in their own caches."""
    cluster.dog("cluster", "shutdown")
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="sheep-probes-"))  # a socket's path is short
        listeners = [stack.enter_context(Listener(f"{directory}/{sheep.index}")) for sheep in cluster.sheep]
        for sheep, listener in zip(cluster.sheep, listeners, strict=True):
            sheep.process.wait(HANG_S)
            sheep.command = (sys.executable, "-P", str(PROBE), listener.address)
        for sheep in cluster.sheep:
            cluster.restart(sheep.index, wait=False)
        cluster.wait_recovered(timeout_s=HANG_S)
        controls = [stack.enter_context(listener.accept()) for listener in listeners]
        yield Lockstep([Node(sheep, control, stack) for sheep, control in zip(cluster.sheep, controls, strict=True)])
