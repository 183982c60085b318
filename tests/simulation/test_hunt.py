"""The processes behind the simulation in ``product``: they never hang, and never outlive their hunt."""

import os
import re
import select
import subprocess
import sys

import pytest

from .product.plan import PLAIN
from .product.runner import CHECKOUT

HUNT = [sys.executable, "-m", "tests.simulation.hunt"]
WITHOUT_SHUTDOWN = """
import os, sys, traceback
try:
    exec(sys.argv[1])
except BaseException:
    traceback.print_exc()
os._exit(0)
"""
CHILDREN = """
import ctypes, os, signal, time
from tests.simulation.product import children

children.LOOK_S, children.LOOKS = 0.02, 5

def ask(answer):
    try:
        return children.Child(lambda: None, answer).ask(None)
    except children.ChildError as error:
        return str(error)

def stuck(*_):
    ctypes.PyDLL(None).pause()

def crashing(*_):
    ctypes.string_at(0)

def without_a_cpu(*_):
    pid = os.getpid()
    if not os.fork():
        time.sleep(0.3)
        os.kill(pid, signal.SIGCONT)
        os._exit(0)
    os.kill(pid, signal.SIGSTOP)
    return "answered"
"""
FORK_IN_A_COMMIT = """
import sqlite3
from tests.simulation.product import children
from tests.simulation.product.system.install import install
from tests.simulation.product.system.kernel import Host, Process, kernel, sleep
from tests.simulation.product.system.storage import Directory, FileSystem

children.LOOK_S = 0.1
install(0)
disk = FileSystem(host := Host("h", "10.0.0.1"), 1 << 30)
host.root, disk.root.entries["srv"], disk.hangs = disk.root, Directory(disk), "device"
process = Process(host, "p")
writer = process.spawn(lambda: sqlite3.connect("/srv/db").execute("CREATE TABLE t (c)").close())
kernel.run(process.spawn(sleep, 1))
assert disk.responding, "the commit does not wait"
disk.respond()
print(children.Child(lambda: None, lambda *_: (kernel.run(writer), writer.ended, kernel.failure)[1:]).ask(None))
"""


def python(text):
    """What the script prints. It skips the interpreter's shutdown, which would wait for simulated threads."""
    command = [sys.executable, "-uc", WITHOUT_SHUTDOWN, text]
    return subprocess.run(command, cwd=CHECKOUT, stdout=subprocess.PIPE, text=True).stdout


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        ("lambda *_: ask(stuck)", r"the simulation is blocked.* in stuck"),
        ("crashing", r"the simulation has crashed.* in crashing"),
        ("without_a_cpu", r"answered"),
    ],
    ids=["blocked", "crashed", "not_scheduled"],
)
def test_a_child_without_an_answer(answer, expected):
    """A child that blocks or crashes is reported with its stack. One that merely does not get to run is awaited."""
    said = python(f"{CHILDREN}\nprint(ask({answer}))")

    assert re.match(expected, said, re.DOTALL), said


def test_a_fork_during_a_commit():
    """A cluster is copied for each seed, also while one of its threads waits for a flush inside SQLite."""
    assert python(FORK_IN_A_COMMIT) == "(True, None)\n"


@pytest.mark.slow
def test_no_child_outlives_a_killed_hunt():
    """Every process of a hunt has its stderr, so that pipe ends with the last of them."""
    plan = {"hosts": (PLAIN, PLAIN), "redundancies": ("2",), "faults": ("kill",), "rounds": 1}
    command = [*HUNT, "--commit", "any", "--minutes", "5", "--jobs", "2", "--plan", repr(plan)]
    with subprocess.Popen(command, cwd=CHECKOUT, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as hunt:
        first = hunt.stdout.readline()
        hunt.kill()

        assert first.startswith(b"seed ")
        assert select.select([hunt.stderr], [], [], 60)[0] and os.read(hunt.stderr.fileno(), 4096) == b""
