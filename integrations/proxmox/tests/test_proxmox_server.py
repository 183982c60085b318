"""The server between the Perl module and the operations. The operation and the program are stand-ins."""

import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from sheepdog.testing.processes.cluster import wait_until

from .proxmox_hosts import DEADLINE_S, PERL, serving

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]

SERVER = """
import sys, time
from pathlib import Path
from sheepdog_proxmox import local_node, requests, server

here = Path(__file__).parent

def snapshots(self, name):
    if name.endswith("bug"):
        raise ZeroDivisionError
    if name.endswith("slow"):
        try:
            (here / "begun").touch()
            while here.exists() and not (here / "go").exists():
                time.sleep(0.01)
        finally:
            (here / "ended").touch()
    sys.stderr.write("a remark")
    return "server"

requests.local_node = lambda: local_node.LocalNode(f"unix:{here}/none", "127.0.0.1")
requests.Storage.snapshots = snapshots
server.serve(sys.argv[2], float(sys.argv[1]))
"""


@pytest.fixture
def place():
    with tempfile.TemporaryDirectory() as name:  # the paths of pytest are too long for sockets
        Path(name, "server.py").write_text(SERVER)
        Path(name, "program").write_text("""#!/bin/sh\necho '{"result": "program"}'\n""")
        Path(name, "program").chmod(0o755)
        yield Path(name)


@pytest.fixture
def server(place):
    with serving(place, [sys.executable, place / "server.py", "900"]) as process:
        yield process


def call(place, kind="quick"):
    command = [*PERL[:-1], place / "program", place, "volume_snapshot_info", json.dumps([{}, "sd", f"vm-1-{kind}"])]
    caller = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    if kind == "slow":
        wait_until((place / "begun").exists, "the call", timeout_s=DEADLINE_S)
    return caller


def test_calls_are_independent(place, server):
    """Neither a slow call nor a crash affects the next one, and stderr reaches the log of the right task."""
    slow = call(place, "slow")

    assert "ZeroDivisionError" in call(place, "bug").communicate()[1]
    assert call(place).communicate() == ('["server"]', "a remark")
    (place / "go").touch()
    assert slow.communicate() == ('["server"]', "a remark")


def test_only_its_user_may_call(place, server):
    """The server acts with the credentials of the storage."""
    assert (place / "sheepdog-proxmox/sock").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("cause", ["upgrade", "removal", "stop", "crash"])
def test_the_end_of_the_server_fails_no_call(place, server, cause):
    """A running call finishes, and the next one runs the program."""
    slow, module = call(place, "slow"), place / "server.py"
    if cause == "upgrade":
        (place / "new").write_text(SERVER)
        os.utime(place / "new", ns=(0, module.stat().st_mtime_ns))
        (place / "new").replace(module)
    else:
        {"removal": module.unlink, "stop": server.terminate, "crash": server.kill}[cause]()

    assert call(place).communicate() == ('["program"]', "")
    (place / "go").touch()
    assert slow.communicate()[0] == '["server"]'
    assert server.wait(DEADLINE_S) == (-signal.SIGKILL if cause == "crash" else 0)


def test_a_frozen_server_is_passed_over(place, server):
    """The call runs the program instead of waiting with the lock of the storage."""
    server.send_signal(signal.SIGSTOP)

    assert call(place).communicate() == ('["program"]', "")


def test_an_idle_server_ends(place):
    """It returns its memory, and leaves no socket behind."""
    subprocess.run([sys.executable, place / "server.py", "0", place / "sock"], check=True, timeout=DEADLINE_S)

    assert not (place / "sock").exists()


def test_a_cancelled_call_has_ended(place, server):
    """Proxmox VE releases the lock of the storage next."""
    slow = call(place, "slow")
    slow.terminate()

    assert "cancelled" in slow.communicate()[1] and (place / "ended").exists()


def test_a_call_ends_with_its_caller(place, server):
    """A killed caller no longer holds the lock that protected the call."""
    with call(place, "slow") as slow:
        slow.kill()

    wait_until((place / "ended").exists, "the end of the call", timeout_s=DEADLINE_S)
