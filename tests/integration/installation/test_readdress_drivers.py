"""``sheep readdress`` on a host whose cluster driver has no built-in servers."""

import os
import signal
import sys
from pathlib import Path

import pytest
from bare_hosts import Hosts

from sheepdog.testing.processes import network
from sheepdog.testing.processes.services import missing_service

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def test_without_raft(tmp_path):
    """The command ends with the cluster running at the new address, and the volume keeps its data."""
    if (lacking := network.why_not()) is not None:
        missing_service(lacking)
    with network.Network(1) as wires:
        hosts = Hosts(wires, tmp_path, Path(sys.executable).parent)
        options = "--address", "127.0.0.1", "--copies", "1", "--no-tls", "--driver", f"local:{tmp_path}/queue"
        try:
            hosts.done(0, "sheep", "init", "--yes", "--no-service", *options, *hosts.place(0))
            hosts.done(0, "dog", "vdi", "create", "web", "4M")
            hosts.done(0, "dog", "vdi", "write", "web", typed=b"kept" * 128)

            assert "The cluster runs, with this host at 127.0.0.2." in hosts.done(0, "sheep", "readdress", "127.0.0.2")
            assert hosts.done(0, "dog", "vdi", "read", "web", "0", "4") == "kept"
        finally:
            if (pid := hosts.pid(0)) is not None:
                os.kill(pid, signal.SIGKILL)
