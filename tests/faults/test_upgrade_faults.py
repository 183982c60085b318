"""A rolling upgrade from the last release loses nothing, although hosts crash while the releases are mixed."""

from __future__ import annotations

from pathlib import Path

import pytest

from .hosts import WAIT_S, Hosts, empty_hosts, wait_for
from .upgrades import guests, install_release, restart_with

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1200)]


def test_hosts_crash_during_an_upgrade(tmp_path: Path) -> None:
    """A new host catches up from old ones, an old one from both, and then all crash with writes under way."""
    old = install_release("1.5.0", tmp_path / "released")
    with empty_hosts(3, tmp_path) as hosts:
        hosts.programs = dict.fromkeys(hosts.all, old)
        hosts.set_up("3")
        for name, redundancy in (("copies", "3"), ("coded", "2:1")):
            hosts.must(0, "dog", "vdi", "create", "-z", "20", "-c", redundancy, name, "8M")

        with guests(hosts, {0: "copies", 1: "coded"}) as running:
            restart_with(hosts, 2)
            for host in (2, 0):
                crash(hosts, host)
                running.progress(timeout_s=WAIT_S)
            restart_with(hosts, 0)
            hosts.stop(*hosts.all)
            del hosts.programs[1]
            for host in hosts.all:
                hosts.start(host)
            hosts.wait_healthy()
            assert "The upgrade is finished." in hosts.must(0, "dog", "cluster", "finish-upgrade", "-f")

        hosts.must(0, "dog", "cluster", "check", "--dry-run")


def crash(hosts: Hosts, host: int) -> None:
    """The others continue without the host, and then it returns."""
    hosts.stop(host)
    wait_for(lambda: not hosts.is_member(host, asked=1), "an epoch without the host")
    hosts.start(host)
    hosts.wait_healthy(asked=host)
