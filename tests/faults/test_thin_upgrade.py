"""The checksums of a thin cluster survive an upgrade from the releases that had no side files."""

from __future__ import annotations

import os
import random
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from .hosts import Hosts, empty_hosts, wait_for
from .upgrades import guests, install_release

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1200)]

MiB, BLOCK = 1 << 20, 4096
IDLE = random.Random(0).randbytes(4 * MiB)


@pytest.fixture
def released(tmp_path: Path, request: pytest.FixtureRequest) -> Path:
    return install_release(request.param, tmp_path / "released")


@pytest.fixture
def hosts(tmp_path: Path, released: Path) -> Iterator[Hosts]:
    """Three hosts of that release, with two volumes for guests and one that only the test reads."""
    with empty_hosts(3, tmp_path) as made:
        made.programs = dict.fromkeys(made.all, released)
        made.set_up("3")
        for name, redundancy in (("copies", "3"), ("coded", "2:1"), ("idle", "3")):
            made.must(0, "dog", "vdi", "create", "-z", "20", "-c", redundancy, name, "4M")
        with made.nbd(0) as client:
            client.go("idle")
            client.write(0, IDLE)
        yield made


def packs(hosts: Hosts, host: int) -> Path:
    return hosts.base / f"host{host}/data/obj/packs"


def log_of(hosts: Hosts, host: int) -> str:
    return "".join(path.read_text() for path in hosts.logs(host))


def flip(hosts: Hosts, host: int, offset: int) -> bool:
    """Changes one bit in this block of the idle volume. Returns False if the host does not store it."""
    block = IDLE[offset : offset + BLOCK]
    for path in packs(hosts, host).glob("*.pack"):
        with path.open("r+b") as file:
            if (at := file.read().find(block)) >= 0:
                os.pwrite(file.fileno(), bytes([block[0] ^ 1]), at)
                return True
    return False


def has_imported(hosts: Hosts, host: int) -> bool:
    """Whether the checksums of the former release are gone: the database of 1.3, or the files of 1.2."""
    files = (hosts.base / f"host{host}/data/sums").glob("*/*")
    return not (packs(hosts, host) / "sums.db").exists() and not any(files)


@pytest.mark.parametrize("released", ["1.2", "1.3.0"], indirect=True)
def test_the_checksums_are_imported(hosts: Hosts) -> None:
    """No block is served that was corrupted before the upgrade, or after it in an object that has not changed."""
    hosts.stop(*hosts.all, number=signal.SIGTERM)
    hosts.programs = {}
    for host in hosts.all:
        assert flip(hosts, host, host * MiB + BLOCK)
        hosts.start(host)
    with guests(hosts, {0: "copies", 1: "coded"}):
        assert [hosts.image(host, "idle") for host in hosts.all] == [IDLE] * 3
    wait_for(lambda: all(has_imported(hosts, host) for host in hosts.all), "the end of the import")

    for name in ("copies", "coded", "idle"):
        hosts.must(0, "dog", "vdi", "check", "--dry-run", name)
    assert flip(hosts, 0, 3 * MiB)
    assert hosts.image(0, "idle") == IDLE and "is corrupt" in log_of(hosts, 0)
