"""The checksums of a thin cluster survive an upgrade under load, and a host can go back to release 1.3."""

from __future__ import annotations

import os
import random
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from .hosts import Hosts, empty_hosts, wait_for
from .upgrades import guests, install_release, restart_with, with_paused_import

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1200)]

MiB, BLOCK = 1 << 20, 4096
IDLE = random.Random(0).randbytes(4 * MiB)


@pytest.fixture
def released(tmp_path: Path, request: pytest.FixtureRequest) -> Path:
    return install_release(getattr(request, "param", "1.3.0"), tmp_path / "released")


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
    with guests(hosts, {0: "copies", 1: "coded"}):
        for host in hosts.all:
            hosts.stop(host, number=signal.SIGTERM)
            assert flip(hosts, host, host * MiB + BLOCK)
            del hosts.programs[host]
            hosts.start(host)
            hosts.wait_healthy(asked=host)
            assert hosts.image(host, "idle") == IDLE
        hosts.must(0, "dog", "cluster", "finish-upgrade", "-f")
    wait_for(lambda: all(has_imported(hosts, host) for host in hosts.all), "the end of the import")

    for name in ("copies", "coded", "idle"):
        hosts.must(0, "dog", "vdi", "check", "--dry-run", name)
    assert flip(hosts, 0, 3 * MiB)
    assert hosts.image(0, "idle") == IDLE and "is corrupt" in log_of(hosts, 0)


def test_the_way_back(hosts: Hosts, released: Path, tmp_path: Path) -> None:
    """Release 1.3 takes the disk after a clean stop, during the import and after it, and refuses it after a crash.

    Neither release mistakes the blocks that the other one has changed for corrupt ones.
    """
    with guests(hosts, {1: "copies", 2: "coded"}) as running:
        for programs in (with_paused_import(tmp_path / "paused"), None):
            restart_with(hosts, 0, programs)
            running.progress(30)
            if programs is None:
                wait_for(lambda: has_imported(hosts, 0), "the end of the import")
            else:
                assert not has_imported(hosts, 0)
            restart_with(hosts, 0, released)
            running.progress(30)
            check_all_blocks(hosts)

        restart_with(hosts, 0)
        running.progress(30)
        hosts.stop(0)
        hosts.programs[0] = released
        hosts.start(0)
        hosts.wait_exit(0)
        assert "index.db has format 3, but this sheep knows only 2; upgrade it" in log_of(hosts, 0)
        del hosts.programs[0]
        hosts.start(0)
        hosts.wait_healthy()
        check_all_blocks(hosts)

    hosts.must(0, "dog", "cluster", "check", "--dry-run")
    assert not list(packs(hosts, 0).glob("damaged-*"))


def check_all_blocks(hosts: Hosts) -> None:
    """The scrub of host 0 finds no corrupt block, and neither has any earlier read there."""
    passes = log_of(hosts, 0).count("scrub: done")
    hosts.must(0, "dog", "node", "scrub", "start", "-R", "1000")
    wait_for(lambda: log_of(hosts, 0).count("scrub: done") > passes, "the scrub")
    assert "is corrupt" not in log_of(hosts, 0)
    assert hosts.image(0, "idle") == IDLE
