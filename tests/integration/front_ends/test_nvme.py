"""NVMe over TCP with real sheep."""

from __future__ import annotations

import json
from contextlib import suppress

import pytest
from tests.support.nvme_host import HOST_NQN, TIMEOUT_S, NvmeError, NvmeHost

from sheepdog.client import orders
from sheepdog.client.management import Client
from sheepdog.errors import InvalidParameters, VdiNotFound
from sheepdog.model.nvme import ChapSecret
from sheepdog.model.settings import HOST_SECRETS, Change
from sheepdog.testing.processes import network
from sheepdog.testing.processes.services import missing_service

pytestmark = [pytest.mark.processes]

MiB = 1 << 20
OLD, NEW = b"o" * 4096, b"n" * 4096
OTHER = "nqn.2014-08.org.example:other"


@pytest.fixture(scope="module")
def cluster(start_cluster):
    cluster = start_cluster(2, nvme="")
    cluster.format()
    return cluster


@pytest.fixture
def call(cluster):
    with cluster.connect(timeout_s=TIMEOUT_S) as connection:
        yield connection.request


@pytest.fixture
def api(call):
    return Client(call)


def attached(cluster, name: str, *options: str, host: str = HOST_NQN) -> str:
    """Creates and attaches a volume, and returns its NQN."""
    cluster.dog("vdi", "create", *options, name, "32M")
    cluster.dog("vdi", "attach", name, host)
    with cluster.connect(timeout_s=TIMEOUT_S) as connection:
        return Client(connection.request).nvme_target(name).nqn


def paths(cluster, subsystem: str, *nodes: int, **options) -> list[NvmeHost]:
    return [NvmeHost(cluster.sheep[node].nvme_address, subsystem, **options) for node in nodes]


def test_life_of_a_volume(cluster, api):
    """Paths follow a volume through snapshots, a resize and a rename, and never lead to another one of its name."""
    subsystem = attached(cluster, "disk")
    target = api.nvme_target("disk")
    portals = [f"{portal.host}:{portal.port}" for portal in target.portals]
    assert sorted(portals) == sorted(sheep.nvme_address for sheep in cluster.sheep)
    with NvmeHost(portals[1]) as discovery:
        assert discovery.discover() == [(subsystem, portal) for portal in portals]
    first, second = (NvmeHost(portal, subsystem) for portal in portals)
    with first, second:
        assert second.identify(0, 1)[104:120].hex() == target.nguid
        first.write(0, OLD)
        cluster.dog("vdi", "snapshot", "-s", "before", "disk")
        cluster.dog("vdi", "resize", "disk", "64M")
        assert (first.next_event(), second.next_event(), second.size_bytes()) == (0x04, 0x04, 64 * MiB)
        cluster.dog("vdi", "rename", "disk", "renamed")
        assert attached(cluster, "disk") != subsystem
        second.fail_over(0, NEW)
        second.write(63 * MiB, bytes(range(256)) * 2048)
        assert first.read(0, 4096) == NEW and not first.is_optimized()
        assert HOST_NQN in {host for hosts in api.usage().hosts.values() for host in hosts}
    assert cluster.dog("vdi", "read", "disk", "0", "4096").stdout == bytes(4096)

    with NvmeHost(portals[0], subsystem) as host:
        cluster.dog("vdi", "rollback", "-f", "--force", "-s", "before", "renamed")
        with pytest.raises(ConnectionError):  # also an idle host connects again, and so learns the size
            host.io.next_completion()
    assert api.nvme_target("renamed").uuid == target.uuid
    with NvmeHost(portals[0], subsystem) as host:
        assert (host.read(0, 4096), host.size_bytes()) == (OLD, 32 * MiB)
        cluster.dog("vdi", "delete", "--force", "renamed")
        with pytest.raises(ConnectionError):
            host.io.next_completion()
    with pytest.raises(VdiNotFound):
        api.nvme_target("renamed")


def test_access_follows_the_attachments(cluster, api):
    """Only attached hosts connect, shared ones both write, and a detach disconnects just its host."""
    subsystem = attached(cluster, "shared")
    with pytest.raises(NvmeError, match="0x184"):
        paths(cluster, subsystem, 0, host=OTHER)
    assert b"not attached" in cluster.dog("vdi", "write", "shared", input=NEW, check=False).stderr
    for host in (HOST_NQN, OTHER):
        api.attach("shared", host, shared=True)
    (one,), (other,) = paths(cluster, subsystem, 1), paths(cluster, subsystem, 0, host=OTHER)
    with one, other:
        one.write(0, OLD)
        other.write(4096, NEW)

        api.detach("shared", HOST_NQN)

        with pytest.raises(ConnectionError):
            one.read(0, 4096)
        other.write(0, NEW)
    api.detach("shared", None)
    api.unrestrict("shared")
    with pytest.raises(NvmeError, match="0x184"):
        paths(cluster, subsystem, 0, host=OTHER)
    with pytest.raises(InvalidParameters, match="is not an NQN"):
        api.attach("shared", "nqn.2014-08.org.example:a b")


def test_secrets(cluster, api, call):
    """Every node demands a host's secret as soon as it is set, and no command or log returns it."""
    host, secret = "nqn.2014-08.org.example:careful", ChapSecret(bytes(range(32)), 1)
    subsystem = attached(cluster, "guarded", host=host)

    api.set_host_secrets(host, f"{secret.pack()}\r\n")

    with pytest.raises(NvmeError, match="0x191"):
        paths(cluster, subsystem, 1, host=host)
    paths(cluster, subsystem, 1, host=host, secret=secret)[0].close()
    assert api.list_hosts_with_secrets() == [host]
    assert [text for _, text in orders.settings(call, HOST_SECRETS).values()] == [""]
    with pytest.raises(orders.OrderRefused):
        orders.change_settings(call, [Change(HOST_SECRETS, host.encode(), None)])
    logs = b"".join(path.read_bytes() for path in cluster.base.rglob("*.log"))
    assert b"host-secrets" in logs and secret.pack()[10:30].encode() not in logs
    api.set_host_secrets(host, None)
    paths(cluster, subsystem, 1, host=host)[0].close()


@pytest.mark.slow
def test_commands(cluster, tmp_path):
    """``dog nvme`` shows a target and manages secrets. It explains wrong use without repeating a secret."""
    subsystem, ours, theirs = attached(cluster, "shown", host=OTHER), ChapSecret(b"h" * 32), ChapSecret(b"c" * 32)
    (file := tmp_path / "key").write_text(f"{theirs.pack()}\r\n")
    port = int(cluster.sheep[1].nvme_address.rpartition(":")[2])
    target = json.loads(cluster.dog("nvme", "target", "--json", "shown").stdout)
    assert target["nqn"] == subsystem and {"host": "127.0.0.1", "port": port} in target["portals"]
    assert f"nvme-uuid.{target['uuid']}\n" in cluster.dog("nvme", "target", "shown").stdout.decode()

    words = ("nvme", "secret", "set", OTHER, "--secret-file")
    cluster.dog(*words, "-", "--controller-secret-file", str(file), input=ours.pack().encode())

    paths(cluster, subsystem, 1, host=OTHER, secret=ours, controller_secret=theirs)[0].close()
    assert OTHER in cluster.dog("nvme", "secret", "list").stdout.decode().split()
    for given, stdin in ((ours.pack(), b""), ("-", b""), ("-", ours.pack()[:-3].encode())):
        done = cluster.dog(*words, given, input=stdin, check=False)
        assert done.returncode == 64 and b"secret" in done.stderr and ours.pack()[10:30].encode() not in done.stderr
    assert cluster.dog("nvme", "target", "nothing", check=False).returncode == 5
    cluster.dog("nvme", "secret", "remove", OTHER)
    paths(cluster, subsystem, 1, host=OTHER)[0].close()


def await_end(host: NvmeHost) -> None:
    """Returns when the node has dealt with the host's write: by an answer, or by closing the connection."""
    with suppress(ConnectionError):
        host.io.next_completion()


def assert_new_everywhere(cluster) -> None:
    cluster.wait_recovered(timeout_s=180)
    for sheep in cluster.sheep:
        assert cluster.dog("vdi", "read", "disk", "0", "4096", node=sheep.index).stdout == NEW


@pytest.mark.slow
@pytest.mark.parametrize("frozen", ["active", "standby"])
def test_write_in_a_frozen_sheep(fresh_cluster, frozen):
    """A write lies in the socket of a stopped sheep while the host continues elsewhere. It is never applied.

    The lost path stays connected, as if the host's farewell were lost. The cluster expels the sheep of the active path.
    That of the standby path stores nothing, so the host can write while it is still a member.
    """
    cluster = fresh_cluster(3, nvme="", gateways=int(frozen == "standby"))
    cluster.format()
    active, standby = paths(cluster, attached(cluster, "disk"), *((2, 1) if frozen == "active" else (1, 2)))
    lost, other = (active, standby) if frozen == "active" else (standby, active)
    with active, standby:
        for _ in range(8):  # its sheep gets the write lease
            active.fail_over(0, OLD)
        cluster.pause(2)
        lost.submit_write(0, OLD)
        try:
            other.fail_over(0, NEW)
        finally:
            cluster.resume(2)

        await_end(lost)

        assert_new_everywhere(cluster)
        other.fail_over(4096, NEW)


@pytest.mark.slow
def test_write_in_an_isolated_sheep(fresh_cluster):
    """A sheep is cut off with a write of a host that still reaches it. When it comes back, the write is gone."""
    if (reason := network.why_not()) is not None:
        missing_service(reason)
    with network.Network(3) as wires:
        cluster = fresh_cluster(3, network=wires, setup="init", nvme="")
        cluster.format("-c", "3")
        subsystem = attached(cluster, "disk")
        with wires.beside(2):
            (lost,) = paths(cluster, subsystem, 2)
        with wires.beside(0):
            (other,) = paths(cluster, subsystem, 0)
        with lost, other:
            for _ in range(8):
                lost.fail_over(0, OLD)
            wires.split([0, 1])
            lost.submit_write(0, OLD)
            other.fail_over(0, NEW)
            wires.heal()

            await_end(lost)

        assert_new_everywhere(cluster)


@pytest.mark.slow
def test_locks_codes_and_encryption(fresh_cluster, tmp_path):
    """In a cluster with locks, the lock follows the active path, here of an encrypted, erasure-coded volume."""
    (keys := tmp_path / "keys").write_text("a passphrase\n")
    keys.chmod(0o600)
    cluster = fresh_cluster(3, nvme="", options=["--volume-keys", str(keys)])
    cluster.format("-l")
    subsystem = attached(cluster, "disk", "-c", "2:1", "--encrypted", "--passphrase-file", str(keys))
    with Client([cluster.sheep[0].address]) as client:
        preferred, other = client.nvme_target("disk").portals[:2]
    first, second = (NvmeHost(f"{portal.host}:{portal.port}", subsystem) for portal in (other, preferred))
    with first, second:
        assert first.size_bytes() == 32 * MiB
        first.fail_over(0, OLD)
        second.fail_over(512, NEW[:512])
        first.fail_over(1024, NEW[:512])

        assert second.read(0, 4096) == OLD[:512] + NEW[:1024] + OLD[1536:]


@pytest.mark.parametrize("claimed", ["192.0.2.7", "127.0.0.1", "", "nqn.2014-08.org.example:\udcff"])
def test_only_an_nqn_is_an_nqn(cluster, api, claimed):
    """A host that gives an attached address, or bytes that resemble an attached NQN, discovers and opens nothing."""
    volume = api.create_volume("typed", MiB)
    for host in ("192.0.2.7", "127.0.0.1", "nqn.2014-08.org.example:\ufffd"):
        api.attach(volume, host, shared=True)

    with NvmeHost(cluster.sheep[0].nvme_address, host=claimed) as discovery:
        assert discovery.discover() == []
    with pytest.raises(NvmeError, match="0x184"):
        paths(cluster, api.nvme_target(volume).nqn, 0, host=claimed)


def test_the_preferred_path_becomes_active(cluster, api):
    """Whichever node a host connects first, it ends up writing through the preferred one, unless writes are cached."""
    for name, options in (("preferred", ()), ("cached", ("--write-back",))):
        subsystem = attached(cluster, name, *options)
        best, other = (f"{portal.host}:{portal.port}" for portal in api.nvme_target(name).portals)

        with NvmeHost(other, subsystem) as first, NvmeHost(best, subsystem) as second:
            assert (first.is_optimized(), second.is_optimized()) == (bool(options), not options)
            (first if options else second).write(0, NEW)


def test_persistent_discovery(cluster, api):
    """A host that keeps its discovery connection is told of an attach and of a detach."""
    host = "nqn.2014-08.org.example:watcher"
    with NvmeHost(cluster.sheep[0].nvme_address, host=host, keep_alive_ms=600_000) as discovery:
        assert discovery.discover() == []
        subsystem = attached(cluster, "announced", host=host)
        assert (discovery.next_event(), {name for name, _ in discovery.discover()}) == (0x70, {subsystem})

        api.detach("announced", host)

        assert (discovery.next_event(), discovery.discover()) == (0x70, [])
