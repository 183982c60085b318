"""Two hosts with a witness, and the restoration of a lost quorum, with the programs that operators use."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from sheepdog.errors import SheepdogError

from .hosts import Hosts, empty_hosts, wait_for
from .upgrades import guests

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

SESSION_MS = 20_000  # ample time for a sheep to start on a busy machine


@pytest.fixture
def hosts(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Hosts]:
    with empty_hosts(request.param, tmp_path) as made:
        yield made


def logged(hosts: Hosts, host: int) -> str:
    return "".join(log.read_text() for log in hosts.logs(host))


@pytest.mark.parametrize("hosts", [3], indirect=True)
def test_witness(hosts: Hosts) -> None:
    """The guest of one host outlasts the other host. That one returns alone, and waits instead of serving old data."""
    hosts.witness = 2
    hosts.set_up("2")
    hosts.must(0, "dog", "vdi", "create", "vm", "8M")
    hosts.wait_healthy()
    with guests(hosts, {1: "vm"}):
        hosts.stop(0)
    written = hosts.image(1, "vm")

    hosts.stop(1, number=signal.SIGTERM)
    hosts.start(0)
    hosts.wait_health("stored in epoch", asked=0)
    with pytest.raises(SheepdogError), hosts.nbd(0, timeout_s=3.0) as client:  # the sheep would hold it for 30 s
        client.go("vm")
        client.read(0, 4096)

    hosts.start(1)
    hosts.wait_healthy()
    assert hosts.image(0, "vm") == written


@pytest.mark.parametrize("hosts", [5], indirect=True)
def test_restore_quorum(hosts: Hosts) -> None:
    """Three of five voters are lost. The other two continue, also after a restart, and a lost one can return."""
    hosts.set_up("3")
    hosts.must(0, "dog", "vdi", "create", "-c", "5", "--label", "kept=yes", "vm", "8M")
    with guests(hosts, {0: "vm"}):
        assert "has a quorum" in hosts.must(3, "dog", "cluster", "restore-quorum")
    written = hosts.image(0, "vm")
    hosts.stop(0, 1, 2)
    for host in (3, 4):
        hosts.wait_health("broken", asked=host)

    said = hosts.must(3, "dog", "cluster", "restore-quorum", "--dry-run")
    assert "Data may be lost: volumes with 3 copies" in said and f"Lost:       {hosts.network.host(0)}:7000, " in said
    assert "The cluster is running." in hosts.must(3, "dog", "cluster", "restore-quorum", "--force")
    assert hosts.image(4, "vm") == written
    hosts.must(4, "dog", "node", "remove", "--lost", "--force", hosts.network.host(0))

    hosts.stop(3, 4)
    for host in (4, 3, 1):
        hosts.start(host)
    # They join in any order, and the cluster can run before the last one has.
    wait_for(lambda: all(hosts.is_member(host, asked=3) for host in (1, 3, 4)), "both voters and a former one")
    wait_for(lambda: not hosts.run(1, "dog", "vdi", "list").returncode, "the cluster to run")
    hosts.must(3, "dog", "cluster", "add-voter", f"{hosts.network.host(1)}:7100")
    (volume,) = json.loads(hosts.must(1, "dog", "vdi", "list", "--json"))
    assert volume["labels"] == {"kept": "yes"} and hosts.image(1, "vm") == written


@pytest.mark.parametrize("hosts", [3], indirect=True)
@pytest.mark.parametrize("damaged", [(1, 2), (0, 1, 2)])
def test_damaged_logs(hosts: Hosts, damaged: tuple[int, ...]) -> None:
    """Most voters have damaged logs after a power cut. The commands that the messages name bring everything back."""
    hosts.set_up("3")
    hosts.must(0, "dog", "vdi", "create", "vm", "8M")
    with guests(hosts, {0: "vm"}):
        hosts.wait_healthy()
    written = hosts.image(0, "vm")
    hosts.stop(*hosts.all)
    for host in damaged:
        journal = hosts.base / f"host{host}/data/raft/journal"
        content = bytearray(journal.read_bytes())
        content[10] ^= 1
        journal.write_bytes(content)
        hosts.start(host)
        hosts.wait_exit(host)
        said = logged(hosts, host)
        assert "restore-quorum" in said and f"rm -rf {journal} {journal.with_name('snapshot')} " in said
        journal.unlink()
        journal.with_name("snapshot").unlink(missing_ok=True)
    for host in hosts.all:
        hosts.start(host)
    hosts.wait_health(
        f"the Raft log is lost on {', '.join(f'{hosts.network.host(one)}:7000' for one in damaged)}", asked=0
    )

    said = hosts.must(0, "dog", "cluster", "restore-quorum", "--force")

    assert "lose no data" in said and "remove --lost" not in said
    hosts.wait_healthy()
    hosts.stop(0)  # all three vote again
    wait_for(lambda: not hosts.is_member(0, asked=1), "an epoch without the first host")
    assert hosts.image(2, "vm") == written


@pytest.mark.parametrize("hosts", [4], indirect=True)
def test_a_removed_host_starts_first(hosts: Hosts) -> None:
    """It becomes the first member after an outage. The others start without it, and it is refused from then on."""
    hosts.set_up("3")
    hosts.must(1, "dog", "vdi", "create", "vm", "8M")
    hosts.stop(0)
    hosts.wait_health("before it rebuilds its data", asked=1)
    hosts.must(1, "dog", "node", "remove", "--lost", hosts.network.host(0))
    hosts.wait_healthy(3, asked=1)
    hosts.stop(1, 2, 3)

    def removed_is_first() -> bool:
        return logged(hosts, 0).count("is the first member") > founded

    # After a crash, each node waits for its former session to time out. The removed host has none, and joins meanwhile.
    for config in map(hosts.config, hosts.all):
        config.write_text(config.read_text().replace(",password-file=", f",timeout={SESSION_MS},password-file="))
    founded = logged(hosts, 0).count("is the first member")
    for host in (1, 2, 3):
        hosts.start(host)
    wait_for(lambda: f"waiting up to {SESSION_MS // 1000}.0 s" in logged(hosts, 1), "a Raft leader")
    hosts.start(0)
    wait_for(removed_is_first, "the removed host to be the first member")

    hosts.wait_healthy(3, asked=1)
    hosts.wait_exit(0)
    assert "is revoked" in logged(hosts, 0)
