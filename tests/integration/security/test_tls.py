"""Sheep, dog and clients that know each other by certificates; where it matters on networks of their own."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from load import Load

from sheepdog.client.tls import secure
from sheepdog.model.identity import Identity, Role
from sheepdog.testing.processes import network
from sheepdog.testing.processes.cluster import SheepCluster, run_python, wait_until
from sheepdog.testing.processes.services import missing_service
from sheepdog.toolkit.pki.authority import Authority
from sheepdog.toolkit.pki.credentials import Credentials
from sheepdog.toolkit.textfiles import write_text

pytestmark = [pytest.mark.processes, pytest.mark.slow]

MiB = 1 << 20


def three_hosts() -> network.Network:
    if (lacking := network.why_not()) is not None:
        missing_service(lacking)
    return network.Network(3)


@pytest.fixture
def wires() -> Iterator[network.Network]:
    with three_hosts() as made:
        yield made


@pytest.fixture(scope="module")
def shared_wires() -> Iterator[network.Network]:
    with three_hosts() as made:
        yield made


@pytest.fixture(scope="module")
def cluster(shared_wires: network.Network, start_cluster: Callable[..., SheepCluster]) -> SheepCluster:
    """Three sheep on hosts of their own."""
    cluster = start_cluster(3, network=shared_wires, transport="tls")
    cluster.format()
    return cluster


def issue(path: Path, authority: Authority, identity: Identity, days: int = 365) -> str:
    write_text(str(path), authority.issue(identity, days), mode=0o600)
    return str(path)


class Elsewhere:
    """A client on the host of the third sheep, which talks to the first one."""

    def __init__(self, cluster: SheepCluster, wires: network.Network) -> None:
        self._address = cluster.sheep[0].address
        self._command = wires.command(2)

    def dog(self, *words: str, certificate: str = "", typed: bytes | None = None) -> tuple[int, str]:
        """Exit code and output."""
        environment = {**os.environ, "SHEEPDOG_CERTIFICATE": certificate, "SHEEPDOG_DOG_ADDR": self._address}
        command = [*self._command, *run_python("sheepdog_cli.dog", *words)]
        done = subprocess.run(command, env=environment, input=typed, capture_output=True, check=False, timeout=60)
        return done.returncode, (done.stdout + done.stderr).decode(errors="replace")


def test_who_may_do_what(cluster: SheepCluster, shared_wires: network.Network, tmp_path: Path) -> None:
    """Over the network every client needs a certificate.

    An administrator may do everything, and a client reads and writes its volume. A refusal gives its reason, in words
    that old tools know where the tool may be old.
    """
    authority = Authority.read(str(cluster.base / "authority.pem"))
    client = issue(tmp_path / "c.pem", authority, Identity(Role.CLIENT, "c", frozenset({b"web"})))
    foreign = issue(tmp_path / "f.pem", Authority.new(), Identity(Role.ADMINISTRATOR, "f"))
    administrator = cluster.certificate(Role.ADMINISTRATOR)
    from_afar = Elsewhere(cluster, shared_wires)

    for name in ("web", "other"):
        assert from_afar.dog("vdi", "create", name, "8M", certificate=administrator) == (0, "")
    plain = from_afar.dog("vdi", "list")
    wrong = from_afar.dog("vdi", "list", certificate=foreign)
    written = from_afar.dog("vdi", "write", "web", certificate=client, typed=b"mine" * 1024)
    read = from_afar.dog("vdi", "read", "web", "0", "4", certificate=client)
    others = from_afar.dog("vdi", "read", "other", certificate=client)
    deleted = from_afar.dog("vdi", "delete", "web", certificate=client)
    listed = from_afar.dog("vdi", "list", certificate=client)
    here = cluster.dog("cluster", "health", "--certificate", "").stdout.decode()

    assert plain[0] and "Protocol version mismatch" in plain[1]
    assert wrong[0] and "not issued by the authority that is trusted here" in wrong[1]
    assert f"{cluster.sheep[1].address} was not queried: it requires a certificate" in here
    assert written == (0, "") and read == (0, "mine")
    for outcome in (others, deleted, listed):
        assert outcome[0] and "The certificate does not permit this" in outcome[1]
    log = cluster.sheep[0].log_tail(1 << 20)
    assert "does not use TLS and is on another host: refused" in log
    assert "(client c) is refused op=" in log


def test_who_may_join(cluster: SheepCluster, tmp_path: Path) -> None:
    """A sheep whose certificate is of another authority, or that has none, is sent away before it gets any data. One
    with a certificate that ran out, or that is not for sheep, does not start, and says what to do."""
    cluster.stop(2)
    cluster.wait_members()
    epoch, usual = cluster.epoch(0), cluster.options
    authority = Authority.read(str(cluster.base / "authority.pem"))
    node = Identity(Role.NODE, "n")
    foreign = issue(tmp_path / "foreign.pem", Authority.new(), node)
    old = issue(tmp_path / "old.pem", authority, node, days=0)
    client = issue(tmp_path / "client.pem", authority, Identity(Role.CLIENT, "c", frozenset({b"web"})))

    for transport, words in (
        (f"tls:cert={foreign}", "its certificate was not issued by the authority that is trusted here"),
        ("tcp", "accepts only TLS, and it does not"),
        (f"tls:cert={old}", f"renew it with: dog cluster certificate renew {old}"),
        (f"tls:cert={client}", "is that of a client, and a sheep needs one of a node"),
    ):
        cluster.options = ("--transport", transport)
        cluster.restart(2, wait=False)
        wait_until(lambda: not cluster.sheep[2].running, f"the end of the sheep with {transport}")
        assert words in cluster.sheep[2].log_tail(), cluster.sheep[2].log_tail()
        assert cluster.epoch(0) == epoch

    cluster.options = usual
    cluster.restart(2)


def test_renewed_under_load(fresh_cluster: Callable[..., SheepCluster]) -> None:
    """``dog cluster certificate renew`` changes what sheep present to new connections; open ones are unaffected."""
    cluster = fresh_cluster(3, transport="tls")
    cluster.format("-z", "20")
    assert cluster.credentials is not None
    path, authority = cluster.certificate(Role.NODE), str(cluster.base / "authority.pem")

    def shown() -> set[str]:
        numbers = set()
        for sheep in cluster.sheep:
            with secure(Credentials(cluster.certificate(Role.ADMINISTRATOR)))(sheep.address) as stream:
                numbers.add(stream.getpeercert()["serialNumber"])  # type: ignore[attr-defined]  # a socket with TLS
        return numbers

    with Load(cluster, "r", guests=3, seed=20) as load:
        load.progress(20)
        before = shown()
        cluster.dog("cluster", "certificate", "renew", "--authority", authority, "--days", "20", path)
        after = shown()
        load.progress(20)
    load.verify()
    health = cluster.dog("cluster", "health", check=False)

    assert len(before) == len(after) == 1 and before != after
    assert [guest.breaks for guest in load.guests] == [[], [], []] and not load.refusals()
    assert health.returncode == 0, health.stdout


def test_from_tcp_to_tls(fresh_cluster: Callable[..., SheepCluster], wires: network.Network, tmp_path: Path) -> None:
    """A running cluster changes over as docs/tls.md says: each sheep is restarted twice, and guests continue.

    In between, a sheep that speaks only TLS is not admitted.
    """
    cluster = fresh_cluster(3, network=wires, transport="tcp")
    cluster.format("-z", "20")
    authority = Authority.new()
    node = issue(tmp_path / "node.pem", authority, Identity(Role.NODE, "n"))
    administrator = issue(tmp_path / "admin.pem", authority, Identity(Role.ADMINISTRATOR, "a"))
    strict = f"tls:cert={node}"

    with Load(cluster, "t", guests=2, size=2 * MiB, seed=20) as load:
        load.progress(10)
        cluster.options = ("--transport", strict)
        cluster.restart(2, wait=False)
        wait_until(lambda: not cluster.sheep[2].running, "the end of a sheep that came too early")
        early = cluster.sheep[2].log_tail()
        for transport in (f"{strict},plain=anywhere", strict):
            cluster.options = ("--transport", transport)
            for index in (2, 1, 0):
                cluster.restart(index)
                load.progress(5)
    load.verify()
    from_afar = Elsewhere(cluster, wires)

    assert "accepts only TLS" in early and "plain=anywhere" in early
    assert not load.refusals()
    assert from_afar.dog("vdi", "list")[0] != 0
    assert from_afar.dog("vdi", "list", certificate=administrator)[0] == 0
