"""The management API of a program, against real sheep."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import anyio
import pytest

from sheepdog.client.management import AsyncClient, Client, Extent, NotPermitted
from sheepdog.client.nbd import NbdClient
from sheepdog.errors import ConfigError, TransportError, VdiExists, VdiLocked
from sheepdog.model.identity import Role
from sheepdog.testing.processes.sheep import reserve_port

pytestmark = [pytest.mark.processes, pytest.mark.slow]

MiB = 1 << 20


@pytest.fixture(scope="module")
def cluster(start_cluster):
    cluster = start_cluster(3, nbd=True)
    cluster.format("-c", "2")
    return cluster


def options(cluster):
    return {"certificate": cluster.certificate(Role.ADMINISTRATOR)}


@pytest.fixture
def client(cluster):
    with Client(cluster.address(), **options(cluster)) as client:
        yield client


def nbd(cluster, name):
    client = NbdClient.connect(f"{cluster.sheep[0].host}:{cluster.sheep[0].nbd_port}", timeout_s=120)
    client.go(name)
    return closing(client)


def test_data_follows_the_calls(cluster, client):
    """A clone outlives its snapshot and volume with their data, and a volume in use is protected."""
    volume = client.create_volume("data", 16 * MiB, redundancy="2:1")
    with nbd(cluster, "data") as disk:
        empty = client.take_snapshot(volume, "empty")
        disk.write(5 * MiB, b"x" * 4096)
        written = client.take_snapshot(volume, "written")
        assert client.usage().hosts == {client.get_volume(volume).vid: [cluster.sheep[0].host]}
        with pytest.raises(VdiLocked, match="nbd"):
            client.delete_volume(volume)
    (changed,) = client.changed_blocks(written, empty)
    client.clone_snapshot(written, "copy")
    for job in (client.delete_volume(volume, force=True), client.delete_snapshot(written)):
        client.wait(job)

    assert isinstance(changed, Extent) and changed.offset <= 5 * MiB < changed.offset + changed.length <= 8 * MiB
    with nbd(cluster, "copy") as disk:
        assert disk.read(5 * MiB, 4096) == b"x" * 4096


def test_encryption(cluster, client, tmp_path, monkeypatch):
    """Sizes are the guest's, dog opens the volume with the passphrase, and a repeated call checks the passphrase."""
    monkeypatch.setattr("sheepdog.encryption.keyslots.ARGON2_KIB", 1024)  # saves CPU time
    (secret := tmp_path / "secret").write_text("open sesame")
    volume = client.create_volume("vault", 8 * MiB, passphrase=b"open sesame")
    assert client.create_volume("vault", 8 * MiB, passphrase=b"open sesame") == volume
    for passphrase in (b"another", None):
        with pytest.raises(VdiExists):
            client.create_volume("vault", 8 * MiB, passphrase=passphrase)
    grown = client.resize_volume(volume, 12 * MiB)
    clone = client.clone_snapshot(client.take_snapshot(volume, "s"), "vault-2", size_bytes=16 * MiB)
    cluster.dog("vdi", "key", "load", "--passphrase-file", str(secret), "vault")

    assert [(one.size_bytes >> 20, one.encrypted, one.key_missing) for one in (volume, grown, clone)] == [
        (8, True, True), (12, True, True), (16, True, True),
    ]  # fmt: skip
    with nbd(cluster, "vault-2") as disk:
        assert disk.read(16 * MiB - 512, 512) == bytes(512)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_async_client(cluster, backend):
    """Concurrent coroutines that create the same volume all get it."""

    async def main():
        found = []

        async def create():
            found.append(await client.create_volume(f"async-{backend}", MiB))

        async with AsyncClient(cluster.address(), **options(cluster)) as client, anyio.create_task_group() as tasks:
            for _ in range(4):
                tasks.start_soon(create)
        return found

    assert len({volume.id for volume in anyio.run(main, backend=backend)}) == 1


def test_bad_addresses_and_certificates(cluster, tmp_path):
    """Each mistake has an error of its own class."""
    for address in ("", "host:port", "host:70000"):
        with pytest.raises(ConfigError):
            Client(address)
    with closing(reserve_port()) as unused, pytest.raises(TransportError, match="no sheep answered"):
        Client(f"127.0.0.1:{unused.getsockname()[1]}", patience_s=0.5).health()
    guest = str(tmp_path / "guest.pem")
    cluster.dog("cluster", "certificate", "client", "--authority", str(cluster.base / "authority.pem"), guest, "data")
    with pytest.raises(NotPermitted), Client(cluster.address(), certificate=guest) as client:
        client.list_volumes()


def test_failover(cluster):
    """The client skips a dead address, and its calls continue without an error when its sheep is killed."""
    with closing(reserve_port()) as unused, ThreadPoolExecutor(1) as thread:
        client = Client([f"127.0.0.1:{unused.getsockname()[1]}", cluster.address(2)], **options(cluster))
        volume = client.create_volume("survivor", MiB)
        for number in range(12):
            if number == 2:
                killed = thread.submit(cluster.kill, 2)
            client.take_snapshot(volume, f"s{number}", exclusive=True)
        killed.result()

    assert [snapshot.tag for snapshot in client.list_snapshots(volume)] == [f"s{number}" for number in range(12)]
    client.close()
