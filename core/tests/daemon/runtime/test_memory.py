"""Large buffers do not come from the kernel each time, and a sheep that rests holds none."""

from __future__ import annotations

import platform
import subprocess
import sys
from types import SimpleNamespace

import anyio
import pytest

from sheepdog.daemon import sheep as sheep_module
from sheepdog.daemon.data.requests.stats import Stats
from sheepdog.daemon.sheep import Sheep
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Op

glibc = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="what freed memory becomes is up to the C library")

MEASURE = """
import resource
from sheepdog.daemon.data.runtime.memory import give_back, keep_freed

def resident():
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * resource.getpagesize()

def faults():
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt

{prepare}
before = resident()
for turn in range(21):
    several = [bytearray(4 << 20) for _ in range(4)]  # as many requests are under way
    del several
    if not turn:
        first = faults()
print(faults() - first)
wide = [bytearray(4 << 20) for _ in range(8)]
del wide
print(resident() - before)
give_back()
print(resident() - before)
"""


def _measure(prepare):
    program = MEASURE.format(prepare=prepare)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=60)
    return map(int, done.stdout.split())


@glibc
def test_freed_buffers_are_used_again():
    """Twenty times four buffers of 4 MiB cost next to no page faults; without the setting thousands."""
    faults, kept, rested = _measure("keep_freed()")

    assert faults < 100
    assert kept > 24 << 20 and rested < 4 << 20


@glibc
def test_what_the_setting_is_good_for():
    """Without it they come from the kernel, page by page."""
    faults, _, _ = _measure("")

    assert faults > 10_000


@pytest.mark.anyio
async def test_a_sheep_that_rests(monkeypatch):
    """Memory is given back after each period without requests, also when only connections ended in it."""
    stats, calls, requests = Stats(), [], iter([True, False, True, False, False])
    over = anyio.Event()

    async def sleep(_):
        request = next(requests, None)
        if request is None:
            over.set()
            await anyio.sleep_forever()
        elif request:
            stats.peer.began(Request(Op.READ_PEER))

    async def run(work):
        work()

    monkeypatch.setattr(sheep_module, "anyio", SimpleNamespace(sleep=sleep))
    resting = SimpleNamespace(resting=lambda: calls.append(stats.requests()), services=SimpleNamespace(executor=None))
    resting.services.executor = SimpleNamespace(run=run)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(Sheep._rest, SimpleNamespace(stats=stats, parts=resting))
        with anyio.fail_after(10):
            await over.wait()
        tasks.cancel_scope.cancel()

    assert calls == [1, 2, 2]


def test_what_lives_as_long_as_the_process():
    """The collector of garbage does not look through modules and classes again; what is made later it finds."""
    program = """
import gc
import sheepdog.daemon.sheep
from sheepdog.daemon.data.runtime.memory import keep_started

keep_started()
print(len(gc.get_objects()))
later = []
later.append(later)
del later
print(gc.collect())
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=60)
    left, found = map(int, done.stdout.split())

    assert left < 1000 and found


SURVIVORS = """
import gc, weakref
from sheepdog.daemon.data.runtime import memory

class Cycle:
    def __init__(self):
        self.itself = self

memory.keep_started()
cache, cycle = [[] for _ in range(100_000)], Cycle()
gc.collect()
print(len(gc.get_objects()) < 1000)
left = weakref.ref(cycle)
del cycle
gc.collect()
print(left() is not None)
memory.THAW_S = 0
gc.collect()
print(left() is None)
"""


def test_full_collections_skip_the_caches():
    """What has survived one is not visited by the next, and a cycle among it is still freed in the end."""
    done = subprocess.run([sys.executable, "-c", SURVIVORS], capture_output=True, text=True, check=True, timeout=60)

    assert done.stdout.split() == ["True"] * 3
