"""The cluster that the tests of the plugin share: ``./check --tox -e proxmox``."""

import shutil

import pytest

from sheepdog.testing.processes import network
from sheepdog.testing.processes.services import missing_service

from .proxmox_hosts import three_hosts


@pytest.fixture(scope="session")
def hosts():
    """Three hosts, set up by ``sheep init`` and ``sheep join``."""
    if (lacking := network.why_not()) is not None:
        missing_service(lacking)
    for program, package in {"perl": "perl", "qemu-io": "qemu-utils", "qemu-system-x86_64": "qemu-system-x86"}.items():
        if shutil.which(program) is None:
            missing_service(f"no {program} here (Debian: apt-get install {package})")
    with three_hosts() as made:
        yield made


@pytest.fixture
def host(hosts):
    return hosts[0]
