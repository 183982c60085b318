"""Attachments with the real programs."""

import errno
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from sheepdog.client.management import AttachmentConflict, Attachments, Client, Unrestricted
from sheepdog.client.nbd import NbdClient, NbdError
from sheepdog.client.orders import OrderRefused, change_settings
from sheepdog.client.remote_volumes import ClusterVolumes
from sheepdog.client.tls import secure
from sheepdog.errors import InvalidParameters, NotAttached, VdiNotFound
from sheepdog.model.settings import ATTACHED, Change
from sheepdog.testing.processes import network
from sheepdog.testing.processes.services import missing_service

pytestmark = [pytest.mark.processes, pytest.mark.slow]

MiB = 1 << 20
HERE, OTHER, THIRD = "127.0.0.1", "192.0.2.7", "2001:db8::7"  # the last two are only names in attachments
OLD, NEW = b"o" * 4096, b"n" * 4096


@pytest.fixture(scope="module")
def cluster(start_cluster):
    cluster = start_cluster(1, nbd=True)
    cluster.format()
    return cluster


@pytest.fixture
def call(cluster):
    with cluster.connect(timeout_s=120) as connection:
        yield connection.request


def nbd(sheep, name):
    client = NbdClient.connect(f"{sheep.host}:{sheep.nbd_port}", timeout_s=120)
    client.go(name)
    return client


def refused(change, *arguments):
    """Whether an NBD request fails with EPERM."""
    with pytest.raises(NbdError) as caught:
        change(*arguments)
    return caught.value.errno == errno.EPERM


def listed(cluster, *name):
    return json.loads(cluster.dog("vdi", "attachments", "--json", *name).stdout)


def test_front_ends(cluster, call):
    """Open clients of every front end lose and regain write access, and can read all the time."""
    cluster.dog("vdi", "create", "disk", "8M")
    volumes = ClusterVolumes(cluster.address(), user="test")  # what dog mount uses
    with nbd(cluster.sheep[0], "disk") as guest:
        mounted = volumes.open("disk")
        assert cluster.dog("vdi", "attach", "disk").stdout == b"disk is attached to 127.0.0.1 (exclusive)\n"
        guest.write(0, OLD)
        assert cluster.dog("vdi", "detach", "disk", HERE).stdout == b"disk is detached: no host can write to it\n"

        assert refused(guest.write, 0, NEW) and refused(guest.trim, 0, 4 * MiB) and refused(guest.write_zeroes, 0, 512)
        with pytest.raises(NotAttached):
            mounted.write(0, NEW)
        done = cluster.dog("vdi", "write", "disk", input=NEW, check=False)
        assert done.returncode and b"not attached to this host" in done.stderr
        assert guest.read(0, len(OLD)) == OLD

        Client(call).unrestrict("disk")
        mounted.write(0, NEW)
        assert guest.read(0, len(NEW)) == NEW
        mounted.close()
    volumes.close()


def test_library(cluster, call):
    """Calls can be repeated, a migration goes through shared attachments, and refusals have their own classes."""
    cluster.dog("vdi", "create", "moved", "8M")
    assert Client(call).get_volume("moved").attachments is None
    with pytest.raises(Unrestricted):
        Client(call).detach("moved", OTHER)
    for _ in range(2):
        assert Client(call).attach("moved", OTHER) == Attachments((OTHER,))
    with pytest.raises(AttachmentConflict, match=OTHER):
        Client(call).attach("moved", THIRD, shared=True)
    Client(call).attach("moved", OTHER, shared=True)
    assert Client(call).attach("moved", "[2001:DB8:0::7]", shared=True) == Attachments((OTHER, THIRD), True)
    with pytest.raises(AttachmentConflict):
        Client(call).attach("moved", THIRD)
    with pytest.raises(AttachmentConflict):
        Client(call).unrestrict("moved")
    for _ in range(2):
        assert Client(call).detach("moved", OTHER).hosts == (THIRD,)
    assert Client(call).attach("moved", THIRD) == Client(call).list_attachments()["moved"]

    with pytest.raises(VdiNotFound):
        Client(call).attach("absent", OTHER)
    for host in ("host.example", f"{OTHER}:7000", "", "127.0.0.9"):
        with pytest.raises(InvalidParameters):
            Client(call).attach("moved", host)
    with pytest.raises(OrderRefused, match="only with the commands"):
        change_settings(call, [Change(ATTACHED, b"moved", None)])
    assert Client(call).get_volume("moved").attachments == Attachments((THIRD,))
    audit = (cluster.sheep[0].directory / "audit.log").read_text()
    assert f"attach name=moved host={OTHER} shared=True" in audit and f"detach name=moved host={OTHER}" in audit


def test_vm_list(cluster):
    """The list has the space of each working volume, and the hosts that have it open or attached."""
    dog = cluster.dog
    dog("vdi", "create", "vm-base", "16M")
    with nbd(cluster.sheep[0], "vm-base") as guest:
        guest.write(0, OLD)
        dog("vdi", "snapshot", "-s", "monday", "vm-base")
        guest.write(4 * MiB, OLD)
        guest.write(8 * MiB, OLD)
        dog("vdi", "clone", "-s", "monday", "vm-base", "vm-twin")
        dog("vdi", "attach", "vm-twin", OTHER)
        table, raw, text = (dog("vm", "list", *how).stdout.decode() for how in ((), ("-r",), ("--json",)))

    assert [" ".join(line.split()) for line in table.splitlines() if line.startswith(("Name", "vm-"))] == [
        "Name Size Allocated Shared Status",
        "vm-base 16 MB 8.0 MB 4.0 MB in use on 127.0.0.1",
        "vm-twin 16 MB 0.0 MB 4.0 MB not in use; attached to 192.0.2.7",
    ]
    assert f"vm-base {16 * MiB} {8 * MiB} {4 * MiB} 127.0.0.1\nvm-twin {16 * MiB} 0 {4 * MiB} -\n" in raw
    twin = next(one for one in json.loads(text) if one["name"] == "vm-twin")
    assert int(twin.pop("vid"), 16) and twin == {
        "name": "vm-twin", "size": 16 * MiB, "allocated": 0, "shared": 4 * MiB, "hosts": [],
        "attachments": {"mode": "exclusive", "hosts": [OTHER]},
    }  # fmt: skip


def test_commands(cluster):
    """The listings show the modes, and wrong use gets the cause and the way out."""
    dog = cluster.dog
    dog("vdi", "create", "a b", "8M")
    assert listed(cluster, "a b") == [{"name": "a b", "mode": "unrestricted", "hosts": []}]
    dog("vdi", "attach", "--shared", "a b", OTHER)
    both = {"name": "a b", "mode": "shared", "hosts": [OTHER, HERE]}
    assert json.loads(dog("vdi", "attach", "--shared", "--json", "a b").stdout) == both
    assert both in listed(cluster)
    assert dog("vdi", "attachments", "-r", "a b").stdout == b"a\\ b shared 192.0.2.7,127.0.0.1\n"
    assert dog("vdi", "attachments", "a b").stdout.decode().splitlines() == [
        "Name  Mode          Hosts",
        "a b   shared        192.0.2.7, 127.0.0.1",
    ]
    for words, code, reason in (
        (("attach", "a b", THIRD), 1, b"detach the other hosts"),
        (("attach", "a b", f"{OTHER}:7000"), 64, b"without a port"),
        (("attach", "absent"), 5, b"no such volume"),
        (("attachments", "absent"), 5, b"no such volume"),
        (("detach", "a b"), 64, b"--all"),
        (("detach", "--all", "a b", OTHER), 64, b"--all"),
        (("unrestrict", "a b"), 1, b"detach all hosts first"),
    ):
        done = dog("vdi", *words, check=False)
        assert done.returncode == code and reason in done.stderr, (words, done)
    dog("vdi", "detach", "--all", "a b")
    assert listed(cluster, "a b") == [{"name": "a b", "mode": "detached", "hosts": []}]
    assert dog("vdi", "unrestrict", "a b").stdout == b"a b is unrestricted: every host can write to it\n"


def test_volume_operations(cluster, fresh_cluster, tmp_path):
    """Attachments stay with the volume, go when it is deleted, and reach no clone, backup or mirror."""
    dog = cluster.dog

    def writable(name, where=cluster):
        return not where.dog("vdi", "write", name, input=NEW, check=False).returncode

    dog("vdi", "create", "first", "8M")
    dog("vdi", "write", "first", input=OLD)
    dog("vdi", "attach", "first", OTHER)
    for words in (
        ("snapshot", "-s", "monday", "first"),
        ("snapshot", "-s", "tuesday", "first"),
        ("resize", "first", "16M"),
        ("rollback", "-f", "-s", "monday", "first"),
        ("check", "first"),
    ):
        dog("vdi", *words)
        assert not writable("first"), words
    stream = dog("vdi", "backup", "-F", "monday", "-s", "tuesday", "first").stdout
    dog("vdi", "delete", "-s", "tuesday", "first")
    dog("vdi", "rename", "first", "second")
    assert not writable("second") and listed(cluster, "second")[0]["hosts"] == [OTHER]
    assert dog("vdi", "read", "second", "0", "4096").stdout == OLD

    dog("vdi", "create", "first", "8M")
    dog("vdi", "clone", "-s", "monday", "second", "clone")
    dog("backup", "run", str(tmp_path / "backups"), "second")
    dog("backup", "restore", "--as", "restored", str(tmp_path / "backups"), "second")
    assert writable("first") and writable("clone") and writable("restored")
    target = fresh_cluster(1)
    target.format()
    dog("vdi", "mirror", "run", "--to", target.address(), "second")
    target.dog("vdi", "mirror", "promote", "second")
    assert writable("second", target) and listed(target) == []

    done = dog("vdi", "delete", "second", check=False)
    assert done.returncode and f"the attached host {OTHER}".encode() in done.stderr
    dog("vdi", "detach", "second", OTHER)
    done = dog("vdi", "restore", "-s", "monday", "second", input=stream, check=False)
    assert done.returncode and b"dog vdi unrestrict" in done.stderr
    assert not writable("second")
    dog("vdi", "delete", "second")
    dog("vdi", "create", "second", "8M")
    assert writable("second")


def test_a_frozen_host_is_fenced(fresh_cluster):
    """A stopped sheep wakes up with a write in its socket. Neither that nor a restart of all hosts lets it write."""
    if (reason := network.why_not()) is not None:
        missing_service(reason)
    with network.Network(3) as wires:
        cluster = fresh_cluster(3, network=wires, setup="init")
        cluster.format("-c", "3")
        new, old = cluster.sheep[0], cluster.sheep[2]

        def guest_beside(sheep):
            with wires.beside(sheep.index):
                return nbd(sheep, "disk")

        cluster.dog("vdi", "create", "disk", "8M")
        cluster.dog("vdi", "attach", "disk", node=old.index)
        with guest_beside(old) as zombie, guest_beside(new) as guest, ThreadPoolExecutor(1) as thread:
            for _ in range(8):  # its sheep gets the write lease
                zombie.write(0, OLD)
            assert refused(guest.write, 0, NEW)
            cluster.pause(old.index)
            late = thread.submit(refused, zombie.write, 0, OLD)
            try:
                # The command may fail while the others elect a leader or expel the sheep, and is repeated then.
                attempts = (cluster.dog("vdi", "detach", "disk", old.host, check=False) for _ in range(10))
                assert any(not done.returncode for done in attempts)
                cluster.dog("vdi", "attach", "disk", new.host)
                guest.write(0, NEW)
            finally:
                cluster.resume(old.index)
            assert late.result()
            cluster.wait_recovered(timeout_s=180)
            assert guest.read(0, len(NEW)) == zombie.read(0, len(NEW)) == NEW
        # The address of the client counts, not that of the sheep which it uses.
        done = cluster.dog("vdi", "write", "-a", new.address, "disk", node=old.index, input=OLD, check=False)
        assert done.returncode and b"not attached to this host" in done.stderr
        with wires.beside(old.index), nbd(new, "disk") as zombie:
            assert refused(zombie.write, 0, OLD)
            volumes = ClusterVolumes(new.address, user="test", connect=secure(cluster.credentials))
            with closing(volumes), closing(volumes.open("disk")) as mounted, pytest.raises(NotAttached):
                mounted.write(0, OLD)
        cluster.dog("vdi", "write", "-a", old.address, "disk", node=new.index, input=NEW)

        for sheep in cluster.sheep:
            cluster.pause(sheep.index)
        for sheep in cluster.sheep:
            cluster.kill(sheep.index)
        for sheep in cluster.sheep:
            cluster.restart(sheep.index, wait=False)
        cluster.wait_recovered(timeout_s=180)
        with guest_beside(old) as zombie, guest_beside(new) as guest:
            assert refused(zombie.write, 0, OLD)
            assert guest.read(0, len(NEW)) == NEW
            guest.write(0, NEW)
        for sheep in cluster.live:
            cluster.stop(sheep.index)
