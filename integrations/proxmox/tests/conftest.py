"""The cluster that the tests of the plugin share: ``./check --tox -e proxmox``."""

import shutil
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from sheepdog.testing.processes import network
from sheepdog.testing.processes.services import missing_service

from .proxmox_hosts import Host


@pytest.fixture(scope="session")
def hosts():
    """Three hosts, set up by ``sheep init`` and ``sheep join``."""
    if (lacking := network.why_not()) is not None:
        missing_service(lacking)
    for program, package in {"perl": "perl", "qemu-io": "qemu-utils", "qemu-system-x86_64": "qemu-system-x86"}.items():
        if shutil.which(program) is None:
            missing_service(f"no {program} here (Debian: apt-get install {package})")
    # The paths of pytest are too long for sockets.
    with tempfile.TemporaryDirectory() as directory, network.Network(3) as wires, ExitStack() as stack:
        made = [Host(wires, index, Path(directory, str(index))) for index in range(3)]
        for host in made:
            stack.callback(host.kill_sheep)
        token = made[0].set_up("init", "--local-access", "socket").split("sheep join ")[1].split()[0]
        for host in made[1:]:
            host.set_up("join", token)
        made[0].wait_healthy()
        yield made


@pytest.fixture
def host(hosts):
    return hosts[0]
