"""No command gives up a disk or a host that may have the only copy of data, unless the operator forces it."""

from __future__ import annotations

import re
import signal
from pathlib import Path

import pytest

from .hosts import Hosts, empty_hosts, wait_for
from .test_lost_disks import Volume, log_of

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

GIVES_UP = re.compile(r"md (replace|unplug|plug)|node remove")


def refused(hosts: Hosts, host: int, *words: str) -> None:
    done = hosts.run(host, "dog", "node", *words)
    assert done.returncode and " gives the data up" in done.stderr, done
    assert " vm" in done.stderr or "every volume" in done.stderr, done


def advises_giving_up(hosts: Hosts, host: int) -> bool:
    return bool(GIVES_UP.search(hosts.run(host, "dog", "cluster", "health").stdout))


def test_disks_with_the_only_copy(tmp_path: Path) -> None:
    """Whether the disk works, is absent, or the cluster waits for it. It is used again after each refusal."""
    with empty_hosts(1, tmp_path) as hosts:
        one, two = hosts.new_disk(0), hosts.new_disk(0)
        hosts.set_up("1")
        volume, old, new = Volume(hosts), str(two.place), tmp_path / "new"
        new.mkdir()
        (new / "file").touch()

        def all_refuse() -> None:
            for words in (("unplug", old), ("replace", old, str(new)), ("plug", old)):
                refused(hosts, 0, "md", *words, "-f")
            assert not advises_giving_up(hosts, 0) and (new / "file").exists()

        refused(hosts, 0, "md", "unplug", "-f", old)
        two.unmount()
        wait_for(lambda: "its disks again" in log_of(hosts, 0), "the node to continue with one disk")
        hosts.wait_health("cannot be read", asked=0)
        all_refuse()
        two.mend()
        volume.check(0)

        hosts.stop(0, number=signal.SIGTERM)
        two.unmount()
        hosts.start(0)
        hosts.wait_health("more before it continues with its other disks", asked=0)
        all_refuse()
        before = len(log_of(hosts, 0))
        (tmp_path / "host0/data/sheepdog-drop-disks").touch()
        wait_for(lambda: "its disks again" in log_of(hosts, 0)[before:], "the end of the wait")
        two.mend()
        volume.check(0)

        forced = hosts.run(0, "dog", "node", "md", "unplug", "-f", "--lose-data", old)
        assert not forced.returncode and re.search(r"Warning: .* of vm may be lost", forced.stderr), forced
        assert hosts.must(0, "dog", "node", "md", "info", "-r").split()[6:] == [str(one.place)]


def test_a_host_without_its_disk(tmp_path: Path) -> None:
    """It looks drained. Its disk may go while another host has each object, and not when that one is down too."""
    with empty_hosts(3, tmp_path) as hosts:
        *_, disk = map(hosts.new_disk, hosts.all)
        hosts.set_up("2")
        volume, third = Volume(hosts), hosts.network.host(2)
        Volume(hosts, "vm2")  # with so many objects, each pair of hosts shares some
        hosts.wait_healthy()
        disk.unmount()
        hosts.wait_health("md replace", asked=0)

        hosts.stop(1)
        hosts.wait_health("cannot", asked=0)
        assert not advises_giving_up(hosts, 0)
        refused(hosts, 2, "md", "unplug", "-f", str(disk.place))
        refused(hosts, 0, "remove", third)

        hosts.start(1)
        hosts.wait_health("md replace", asked=0)
        hosts.must(2, "dog", "node", "md", "replace", "-f", str(disk.place), str(hosts.new_disk(2).place))
        volume.check(2)
