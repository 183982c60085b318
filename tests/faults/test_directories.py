"""The cluster that ``sheep init`` makes, after outages in which its directories changed."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from sheepdog.daemon.data.storage.identity_files import read_identity

from .hosts import Hosts, empty_hosts, wait_for

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

SIZE = 8 << 20


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    """Three hosts with three copies, and a volume."""
    with empty_hosts(3, tmp_path) as made:
        made.set_up("3")
        made.must(0, "dog", "vdi", "create", "vm", str(SIZE))
        yield made


def write(hosts: Hosts, byte: bytes) -> None:
    with hosts.nbd(0) as client:
        client.go("vm")
        client.write(0, byte * SIZE)


def remembered(hosts: Hosts, host: int, of: int) -> int:
    """The generation of one host that another one has stored."""
    stored = read_identity(str(hosts.base / f"host{host}" / "data"))
    assert stored is not None
    return stored[0].generation if host == of else stored[0].seen[f"{hosts.network.host(of)}:7000"].generation


def test_outages(hosts: Hosts) -> None:
    """Two hosts continue by themselves. The third is refused while its disk is not mounted, and is rebuilt when it
    starts from an old copy, with an old Raft log in it."""
    data, config = hosts.base / "host2" / "data", hosts.base / "host2" / "etc" / "sheep.toml"
    write(hosts, b"1")
    hosts.send(2, signal.SIGSTOP)
    old = shutil.copytree(data, data.with_name("old"), ignore=shutil.ignore_patterns("sock", "*.tmp"))
    copied = remembered(hosts, 2, of=2)
    hosts.send(2, signal.SIGCONT)
    hosts.wait_healthy()

    def written_after_the_copy() -> bool:
        write(hosts, b"2")
        return min(remembered(hosts, host, of=2) for host in (0, 1)) > copied

    wait_for(written_after_the_copy, "a new generation")
    hosts.wait_healthy()
    for host in hosts.all:  # they stop at the same moment, as in a power failure
        hosts.send(host, signal.SIGSTOP)
    hosts.stop(*hosts.all)
    shutil.rmtree(data)
    data.mkdir()
    for host in (0, 1):
        path = hosts.base / f"host{host}" / "etc" / "sheep.toml"
        path.write_text(path.read_text().replace("resume-after = 30", "resume-after = 1"))
        hosts.start(host)
    wait_for(lambda: hosts.run(0, "dog", "vdi", "list").returncode == 0, "the cluster to continue")
    assert hosts.image(0, "vm") == b"2" * SIZE

    def refusal_is_reported() -> bool:
        refused = hosts.run(2, "sheep", "--foreground", "--config", str(config))
        assert refused.returncode == 1 and "is empty or missing" in refused.stderr
        return f"does not start: {data} is empty" in hosts.run(0, "dog", "cluster", "health").stdout

    wait_for(refusal_is_reported, "a line in the health report")
    assert not list(data.iterdir())

    data.rmdir()
    old.rename(data)
    hosts.start(2)
    hosts.wait_healthy()

    assert hosts.image(2, "vm") == b"2" * SIZE
    assert "is an old copy" in (data / "sheep.log").read_text()
