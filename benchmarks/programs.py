"""Runs the programs that the benchmarks need, and accounts for their CPU time."""

from __future__ import annotations

import ctypes
import json
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from sheepdog.testing.processes.network import Network, why_not

TIMEOUT_S = 1200
POLL_S = 0.05
SYSTEM = "system"  # the mount point of a system disk
_clock_of_process = ctypes.CDLL(None).clock_getcpuclockid


class BenchmarkError(Exception):
    """A measurement cannot be made. The message says why."""


def run(*words: object, environment: Mapping[str, str] | None = None, timeout_s: float = TIMEOUT_S) -> str:
    """The standard output of a command that succeeded."""
    command = [str(word) for word in words]
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, stdin=subprocess.DEVNULL, timeout=timeout_s, env=environment
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise BenchmarkError(str(error)) from None
    if done.returncode:
        raise BenchmarkError(f"{shlex.join(command)[:300]} failed:\n{done.stdout[-500:]}{done.stderr[-500:]}")
    return done.stdout


def wait_for(condition: Callable[[], bool], failure: str, pause_s: float = POLL_S) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise BenchmarkError(f"{failure} within {TIMEOUT_S} s")
        time.sleep(pause_s)


class Checkout:
    """The ``sheep`` and ``dog`` of one source tree or directory of programs; without a path, those of this interpreter.

    A tree with a ``.venv`` runs in that environment. Any other tree runs in this one, with its own sources first on
    the path and its own C extensions.
    """

    def __init__(self, path: Path | None = None) -> None:
        self.name = "Sheepdog" if path is None else str(path)
        self._variables: dict[str, str] = {}
        programs = Path(sys.executable).parent
        if path is not None and (path / "sheep").is_file() and (path / "dog").is_file():
            programs = path.resolve()
        elif path is not None:
            path = path.resolve()
            if not (path / "core" / "src").is_dir():
                raise BenchmarkError(f"{path} has no core/src; name a checkout, or a directory with sheep and dog")
            sources = [source for pattern in ("core/src", "cli/src", "plugins/*/src") for source in path.glob(pattern)]
            self._variables["PYTHONPATH"] = os.pathsep.join(map(str, sources))
            if (path / ".venv" / "bin" / "sheep").exists():
                programs = path / ".venv" / "bin"
            else:
                run(sys.executable, path / "core" / "native" / "build.py", path / "core")
        self.sheep, self.dog = programs / "sheep", programs / "dog"

    @property
    def environment(self) -> dict[str, str]:
        return os.environ | self._variables


def system_disk(directory: Path) -> Path:
    """Mounts a new file system below ``directory``, and returns its top. ``unmount(directory)`` removes it."""
    image, top = directory / "system.img", directory / SYSTEM
    top.mkdir()
    run("truncate", "-s", "8G", image)
    run("mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", image)
    device = run("losetup", "--find", "--show", "--direct-io=on", image).strip()
    try:
        run("mount", device, top)
    finally:
        run("losetup", "--detach", device)  # a mounted device stays until it is unmounted
    return top


def unmount(directory: Path) -> None:
    if os.path.ismount(directory / SYSTEM):
        run("umount", "--lazy", directory / SYSTEM)


@contextmanager
def hosts(count: int) -> Iterator[Network]:
    """Network namespaces with no route to the outside. All processes in them are killed at the end."""
    if reason := why_not():
        raise BenchmarkError(reason)
    with Network(count) as network:
        try:
            yield network
        finally:
            for index in range(count):
                kill_host(network, index)


def kill_host(network: Network, index: int, how: signal.Signals = signal.SIGKILL) -> None:
    """No process is left in the namespace of this host. Each has got the signal once."""
    told: set[int] = set()
    while pids := set(network.pids(index)):
        for pid in pids - told:
            with suppress(ProcessLookupError):
                os.kill(pid, how)
        told |= pids
        time.sleep(0.05)


def received_bytes(network: Network, among: Sequence[int] = ()) -> int:
    """What these hosts, or all, have received so far."""
    show = ("-s", "-j", "link", "show", "wire")
    links = (json.loads(run("ip", "-n", network.namespace(host), *show)) for host in among or range(network.count))
    return sum(link[0]["stats64"]["rx"]["bytes"] for link in links)


def cpu_s(pids: Iterable[int]) -> float:
    """The CPU time of these processes so far. Their clocks are exact, whereas ``/proc`` counts in steps of 10 ms."""
    total, clock = 0.0, ctypes.c_int()
    for pid in pids:
        if _clock_of_process(pid, ctypes.byref(clock)):
            raise BenchmarkError(f"server process {pid} ended during the measurement")
        total += time.clock_gettime(clock.value)
    return total


def threads_s(pids: Iterable[int]) -> dict[Path, float]:
    """The CPU time of each thread so far."""
    used_s = {}
    for thread in (thread for pid in pids for thread in Path(f"/proc/{pid}/task").iterdir()):
        with suppress(OSError):  # it has ended
            used_s[thread] = int((thread / "schedstat").read_text().split()[0]) / 1e9
    return used_s


@contextmanager
def attached(template: str | None, pids: Sequence[int], row: str) -> Iterator[None]:
    """Runs one copy of a profiler for each process during the block, and ends them with SIGINT."""
    profilers: list[subprocess.Popen[bytes]] = []
    try:
        for number, pid in enumerate(pids if template else ()):
            command = shlex.split(str(template).format(pid=pid, server=number, row=row))
            profilers.append(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=sys.stderr))
        if profilers:
            time.sleep(1)  # they need a moment to attach
        yield
    finally:
        for profiler in profilers:
            profiler.send_signal(signal.SIGINT)
        for profiler in profilers:
            profiler.wait()
