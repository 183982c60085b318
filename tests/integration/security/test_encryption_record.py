"""Whether a volume is encrypted is in its inode. What a guest writes never decides it, in the volume or in any copy."""

from __future__ import annotations

import json
import os
from contextlib import closing

import pytest
from scenes import rows
from thrift import dog_with_cheap_keys

from sheepdog.client import volume
from sheepdog.client.connection import Connection
from sheepdog.client.encryption_record import read_record, write_record
from sheepdog.client.nbd import NbdClient, NbdError
from sheepdog.client.tls import Credentials, secure
from sheepdog.encryption.luks import HEAD_BYTES, Header
from sheepdog.model.identity import Identity, Role
from sheepdog.model.inode import ENCRYPTED, UNRECORDED
from sheepdog.toolkit.pki.authority import Authority
from sheepdog.wire.results import Result

pytestmark = [pytest.mark.processes, pytest.mark.slow]

MiB = 1 << 20


@pytest.fixture(scope="module")
def forged():
    """The beginning of an encrypted volume, with a passphrase that the sheep does not have."""
    data = bytearray(512 * 1024)
    for offset, part in Header.make(b"the guest's own", 4 * MiB, os.urandom)[1]:
        data[offset : offset + len(part)] = part
    return bytes(data)


@pytest.fixture(scope="module")
def secret(tmp_path_factory):
    path = tmp_path_factory.mktemp("keys") / "passphrase"
    path.write_text("correct horse\n")
    return str(path)


def start(start_cluster, secret):
    options = ("--volume-keys", secret)
    cluster = start_cluster(1, setup="classic", driver="local", transport="tls", nbd=True, options=options)
    cluster.format("-z", "20")
    return cluster


@pytest.fixture(scope="module")
def cluster(start_cluster, secret):
    return start(start_cluster, secret)


def guest(cluster, name):
    client = NbdClient.connect(f"127.0.0.1:{cluster.sheep[0].nbd_port}")
    try:
        client.go(name)
    except BaseException:
        client.close()
        raise
    return closing(client)


def seen(cluster, name):
    """The size of the disk and its first bytes, as a guest sees them."""
    with guest(cluster, name) as client:
        return client.size_bytes, client.read(0, HEAD_BYTES)


def encrypted_names(cluster):
    return {row["name"] for row in json.loads(cluster.dog("vdi", "list", "--json").stdout) if row["encrypted"]}


def test_copies(cluster, fresh_cluster, forged, secret, tmp_path):
    """A plain volume with a forged header stays plain in every kind of copy, and an encrypted one stays encrypted."""
    content = {"plain": forged[:HEAD_BYTES], "sealed": b"s" * HEAD_BYTES}
    cluster.dog("vdi", "create", "plain", "8M")
    dog_with_cheap_keys(cluster, "vdi", "create", "--encrypted", "--passphrase-file", secret, "sealed", "8M")
    for name, data in content.items():
        cluster.dog("vdi", "snapshot", "-s", "empty", name)
        with guest(cluster, name) as client:
            client.write(0, data)
            client.disconnect()
        cluster.dog("vdi", "snapshot", "-s", "full", name)
        cluster.dog("vdi", "clone", "-s", "full", name, f"{name}-clone")
        cluster.dog("vdi", "clone", "-n", "-s", "full", name, f"{name}-alone")
        cluster.dog("vdi", "rename", f"{name}-alone", f"{name}-renamed")
        cluster.dog("vdi", "rollback", "-f", "-s", "full", name)
        delta = cluster.dog("vdi", "backup", "-F", "empty", "-s", "full", name).stdout
        cluster.dog("vdi", "restore", "-s", "empty", name, input=delta)
        restored = max(int(row[2]) for row in rows(cluster, name) if row[0] == "s")
        for copy in (name, f"{name}@full", f"{name}@{restored}", f"{name}-clone", f"{name}-renamed"):
            assert seen(cluster, copy) == (8 * MiB, data), copy
    assert encrypted_names(cluster) == {"sealed", "sealed-clone", "sealed-renamed"}
    assert cluster.dog("vdi", "read", "plain", "0", str(HEAD_BYTES)).stdout == content["plain"]

    other, place = start(fresh_cluster, secret), str(tmp_path / "backups")
    to = ("--to", other.address(), "--to-certificate", other.certificate(Role.ADMINISTRATOR))
    cluster.dog("vdi", "mirror", "run", *content, *to)
    other.dog("vdi", "mirror", "promote", *content)
    dog_with_cheap_keys(cluster, "backup", "run", "--snapshots", "--passphrase-file", secret, place, *content)
    for name, data in content.items():
        other.dog("backup", "restore", "--snapshots", "--passphrase-file", secret, "--as", f"{name}2", place, name)
        for copy in (name, f"{name}2", f"{name}2@full"):
            assert seen(other, copy) == (8 * MiB, data), copy

    farm = str(tmp_path / "farm")
    cluster.dog("cluster", "snapshot", "save", "all", farm)
    for names in (tuple(content), ()):
        cluster.dog("cluster", "snapshot", "load", "all", farm, *names, input=b"yes\n")
        for name, data in content.items():
            assert seen(cluster, f"{name}@full") == (8 * MiB, data)


def test_other_writers(cluster, forged):
    """An image, the input of ``vdi write``, a client certificate and the guest of a small volume forge nothing."""
    cluster.dog("vdi", "import", "-", "imported", input=forged.ljust(8 * MiB, b"\1"))
    for name in ("written", "client"):
        cluster.dog("vdi", "create", name, "8M")
    cluster.dog("vdi", "write", "written", input=forged)
    with as_client(cluster, b"client") as connection:
        volume.Volume.open(connection.request, b"client").write(0, forged)
    cluster.dog("vdi", "create", "grown", "1M")
    with guest(cluster, "grown") as client:
        client.write(0, forged)
    cluster.dog("vdi", "resize", "grown", "8M")

    for name in ("imported", "written", "client", "grown"):
        assert seen(cluster, name) == (8 * MiB, forged[:HEAD_BYTES]), name


def as_client(cluster, name):
    path = cluster.base / "client.pem"
    authority = Authority.read(str(cluster.base / "authority.pem"))
    path.write_text(authority.issue(Identity(Role.CLIENT, "c", frozenset({name}))))
    return Connection(cluster.address(), connect=secure(Credentials(str(path))))


def test_encrypted_volumes_stay_so(cluster, secret):
    """A volume of release 1.1 has no record and gets one. ``write --encrypted`` outweighs a record. A client cannot
    change the header, and a volume that has lost it is not served as a plain one."""
    dog_with_cheap_keys(cluster, "vdi", "create", "--encrypted", "--passphrase-file", secret, "old", "8M")
    cluster.dog("vdi", "write", "--passphrase-file", secret, "old", input=b"precious")
    cluster.dog("vdi", "create", "target", "12M")
    seen(cluster, "target")
    cluster.dog("vdi", "write", "--encrypted", "target", input=cluster.dog("vdi", "read", "--encrypted", "old").stdout)
    with cluster.connect(timeout_s=None) as admin:
        stored = volume.Volume.open(admin.request, b"old")
        write_record(admin.request, stored.inode.vid, UNRECORDED)
        for name in ("old", "target"):
            assert seen(cluster, name)[1].startswith(b"precious")
        assert read_record(admin.request, stored.inode.vid) == ENCRYPTED

        with as_client(cluster, b"old") as connection:
            opened = volume.Volume.open(connection.request, b"old")
            opened.write(5 * MiB, b"x")
            for change in (lambda: opened.write(0, b"x"), lambda: opened.discard(0, MiB)):
                with pytest.raises(volume.ObjectWriteError) as refused:
                    change()
                assert refused.value.result == Result.NOT_PERMITTED

        stored.write(0, bytes(HEAD_BYTES))
    with pytest.raises(NbdError, match="its LUKS2 header is gone"):
        seen(cluster, "old")
