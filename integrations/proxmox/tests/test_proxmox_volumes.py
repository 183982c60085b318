"""The life of volumes through the Perl module, against real sheep."""

import errno
import json
import os
import random
import subprocess
from contextlib import closing

import pytest

from sheepdog.client.nbd import NbdClient, NbdError
from sheepdog.testing.processes.cluster import wait_until

from .proxmox_hosts import DEADLINE_S, PERL, MiB, Refused

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]


def names(host, vmid=None, **options):
    return [image["volid"] for image in host.call("list_images", vmid, **options)]


def opened(host, volname):
    """A client on this host that has the volume open."""
    client = NbdClient.connect(f"unix:{host.socket}")
    client.go(f"sd.{volname}")
    return closing(client)


@pytest.mark.parametrize(("running", "declared"), [(10, 10), (11, 11), (15, 15), (16, 15)])
def test_api_version(running, declared):
    """The plugin loads without a warning in each release that it knows, and claims no newer one."""
    environment = {**os.environ, "STAND_IN_API": str(running)}

    assert json.loads(subprocess.check_output([*PERL, "/", "api", "[]"], env=environment)) == [declared]


def test_allocate_list_and_free(host):
    """Each storage sees only its own volumes, and a volume goes with its snapshots."""
    assert [host.allocate(100), host.allocate(100, 528 << 10)] == ["vm-100-disk-0", "vm-100-disk-1"]
    assert host.allocate(100, storeid="sd.ec", redundancy="2:1") == "vm-100-disk-0"
    host.run("dog", "vdi", "create", "sd.not ours", "1M")
    assert host.qemu_io("vm-100-disk-0", "write 0 4M")
    host.call("volume_snapshot", "vm-100-disk-0", "first")

    assert names(host, 100) == ["sd:vm-100-disk-0", "sd:vm-100-disk-1"]
    assert names(host, storeid="other", prefix="sd.ec") == ["other:vm-100-disk-0"]
    (image,) = host.call("list_images", None, ["sd:vm-100-disk-1", "sd:vm-100-disk-2"])
    assert (image["vmid"], image["size"], image["format"]) == ("100", 528 << 10, "raw")
    assert host.call("volume_size_info", "vm-100-disk-0")[:3] == [8 * MiB, "raw", 4 * MiB]
    with host.cluster() as cluster:
        assert cluster.get_volume("sd.ec.vm-100-disk-0").redundancy == "2:1"
        for _ in range(2):
            host.call("free_image", "vm-100-disk-0")
        assert names(host, 100) == ["sd:vm-100-disk-1"]
        assert [one for one in cluster.list_snapshots() if one.volume == "sd.vm-100-disk-0"] == []


def test_large_disk(host):
    """A disk that is too large for objects of the default size gets larger ones."""
    volname = host.allocate(101, 10 << 40)

    assert host.qemu_io(volname, "write -P 5 9T 4k", "read -P 5 9T 4k")


def test_disk_class(host):
    """New volumes and their clones are in the class of the storage."""
    options = {"class": "Fast"}
    clone = host.call("clone_image", host.call("create_base", host.allocate(114, **options)), 114)

    with host.cluster() as cluster:
        assert cluster.get_volume(f"sd.{clone}").disk_class == "fast"
    assert host.call("status", **options)[0] > 0


def test_a_clone_has_the_redundancy_of_its_storage(host):
    """A template with one replica does not pass that on. A clone that cannot get the redundancy is not left behind."""
    volname = host.allocate(115, redundancy="1")
    assert host.qemu_io(volname, "write -P 9 0 64k")
    base = host.call("create_base", volname)

    clone = host.call("clone_image", base, 116)
    with pytest.raises(Refused, match="cannot get 4: redundancy 4 needs 4 zones"):
        host.call("clone_image", base, 116, redundancy="4")

    with host.cluster() as cluster:

        def moved():
            details = cluster.volume_details(f"sd.{clone}")
            return not details.jobs and set(details.redundancies) == {"3"}

        wait_until(moved, "three replicas of each object", timeout_s=DEADLINE_S)
        assert cluster.get_volume(f"sd.{base}").redundancy == "1"
    assert names(host, 116) == [f"sd:{clone}"] and host.qemu_io(clone, "read -P 9 0 64k")


@pytest.mark.parametrize(
    ("arguments", "prefixes"),
    [
        ([7], ["sd.base-7-", "sd.vm-7-"]),
        ([None, ["sd:vm-7-disk-0", "sd:base-7-disk-1"]], ["sd.base-7-", "sd.vm-7-"]),
        ([7, ["sd:vm-7-disk-0", "sd:vm-8-disk-0"]], ["sd."]),
        ([], ["sd."]),
    ],
)
def test_a_list_for_one_guest_asks_for_no_others(tmp_path, arguments, prefixes):
    """So an allocation, which holds the lock of the storage, costs the same in a storage with thousands of disks."""
    program = tmp_path / "python"
    program.write_text(f"""#!/bin/sh\necho "$5" >{tmp_path}/request; echo '{{"result": []}}'\n""")
    program.chmod(0o755)

    subprocess.run([*PERL[:-1], program, "/", "list_images", json.dumps(["sd", {}, *arguments])], check=True)

    assert json.loads((tmp_path / "request").read_text()) == {"prefixes": prefixes}


def test_status(host):
    """The space is that of guests, with the redundancy of the storage."""
    total, available, used, active = host.call("status")

    assert 0 < available <= total == used + available and active
    assert host.call("status", redundancy="2:1")[0] == pytest.approx(2 * total, rel=0.2)


@pytest.mark.parametrize(
    ("call", "options", "message"),
    [
        (("alloc_image", 102, "qcow2", None, 1024), {}, "only the format raw"),
        (("alloc_image", 102, "raw", "vm-103-disk-0", 1024), {}, "must start with vm-102-"),
        (("alloc_image", 102, "raw", "vm-102-a,b", 1024), {}, "not a valid name"),
        (("alloc_image", 102, "raw", None, 1024), {"redundancy": "3:7"}, "cannot create sd:vm-102-disk-0: .*3:7"),
        (("status",), {"class": "tape"}, "no disk has the class tape"),
        (("volume_size_info", "vm-102-disk-0"), {}, "cannot find sd:vm-102-disk-0"),
        (("volume_resize", "base-102-disk-0", 1024), {}, "template"),
        (("clone_image", "vm-102-disk-0", 103), {}, "needs a template or a snapshot"),
        (("volume_export", None, "vm-102-disk-0", "zfs"), {}, r"only the format raw\+size"),
        (("activate_storage",), {"socket": "/nonexistent"}, "needs a Sheepdog node"),
        (("status",), {"environment": ["SHEEPDOG_CONFIG=/nonexistent"]}, "sheep join"),
        (("activate_volume", "vm-102-disk-0"), {"environment": ["STAND_IN_NO_QUORUM=1"]}, "no quorum"),
    ],
)
def test_refusals(hosts, call, options, message):
    """An error names its cause."""
    host = hosts[1 if "environment" in options else 0]  # a server has an environment of its own
    with pytest.raises(Refused, match=message):
        host.call(*call, **options)


def test_snapshots(hosts):
    """A rollback goes to any snapshot and keeps the others. Nothing takes a volume away from a client on any host."""
    host, volname = hosts[0], hosts[0].allocate(104)
    host.call("activate_volume", volname)
    for pattern, snapshot in enumerate(["old", "new"], 1):
        assert host.qemu_io(volname, f"write -P {pattern} 0 64k")
        host.call("volume_snapshot", volname, snapshot)
    with pytest.raises(Refused, match="cannot take a snapshot"):
        host.call("volume_snapshot", volname, "old")
    with opened(hosts[1], volname):
        for call in [("volume_snapshot_rollback", volname, "old"), ("free_image", volname)]:
            with pytest.raises(Refused, match=f"in use on {hosts[1].address}"):
                host.call(*call)
    assert host.attached(volname) == {host.address}

    host.call("volume_snapshot_rollback", volname, "old")

    assert host.qemu_io(volname, "read -P 1 0 64k") and host.qemu_io(volname, "read -P 2 0 64k", snapshot="new")
    assert not host.qemu_io(volname, "read -P 2 0 64k")
    host.call("volume_snapshot_delete", volname, "old")
    assert list(host.call("volume_snapshot_info", volname)) == ["new"]
    with pytest.raises(Refused, match="no snapshot 'old'"):
        host.call("volume_rollback_is_possible", volname, "old")


def test_template_without_its_snapshot(host):
    """A new template has the snapshot for its clones. One from an earlier release gets it with its first clone."""
    volname = host.allocate(191)
    assert host.qemu_io(volname, "write -P 7 0 64k")
    base = host.call("create_base", volname)
    with host.cluster() as cluster:
        (snapshot,) = cluster.list_snapshots(f"sd.{base}")
        cluster.delete_snapshot(snapshot)

    assert host.qemu_io(host.call("clone_image", base, 192), "read -P 7 0 64k")


def test_template_clone_and_rename(host):
    """A template cannot be written. Its clones have its data, can change their owner, and outlive it."""
    volname = host.allocate(105)
    assert host.qemu_io(volname, "write -P 7 0 64k")

    base = host.call("create_base", volname)
    host.call("activate_volume", base)
    clone = host.call("clone_image", base, 106)

    assert (base, clone, names(host, 105)) == ("base-105-disk-0", "vm-106-disk-0", ["sd:base-105-disk-0"])
    assert [host.call("volume_has_feature", "clone", name) for name in (base, clone)] == [1, 0]
    assert host.qemu_io(base, "read -P 7 0 64k") and not host.qemu_io(base, "write 0 4k")
    assert host.qemu_io(clone, "write -P 8 0 4k")
    host.call("volume_snapshot", clone, "kept")
    assert host.call("rename_volume", clone, 107) == "sd:vm-107-disk-0"
    host.call("free_image", base)
    second = host.call("clone_image", "vm-107-disk-0", 107, "kept")
    for name in ("vm-107-disk-0", second):
        assert host.qemu_io(name, "read -P 8 0 4k", "read -P 7 4k 60k")
    assert names(host, 105) == names(host, 106) == []


def test_trash(host):
    """A template comes back from the trash and can be cloned. Saved memory does not go there."""
    base = host.call("create_base", host.allocate(112))
    host.call("clone_image", base, 113)
    host.call("alloc_image", 112, "raw", "vm-112-state-first", 1024)
    host.run("dog", "vdi", "trash", "keep", "1d")
    for volname in (base, "vm-112-state-first"):
        host.call("free_image", volname)
    host.run("dog", "vdi", "trash", "keep", "off")

    assert names(host, 112) == [] and "state" not in host.run("dog", "vdi", "trash", "list")
    host.run("dog", "vdi", "trash", "restore", f"sd.{base}")
    assert host.call("clone_image", base, 113) == "vm-113-disk-1"


def test_only_the_owner_fences(hosts):
    """A host that recovers a guest cuts off the former one. A migration, or a guest of another host, cuts off none."""
    first, second, _ = hosts
    volname = first.allocate(108)
    disk = f"scsi0: sd:{volname},size=8M\n"
    first.own(108, disk)
    first.call("activate_volume", volname)
    assert not second.qemu_io(volname, "write 0 4k")

    second.call("activate_volume", volname)
    for config in (f"lock: migrate\n{disk}", f"unused0: sd:{volname}\n\n[before]\n{disk}"):
        first.own(108, config)
        first.call("activate_volume", volname)
        assert first.attached(volname) == {first.address, second.address}

    with opened(first, volname) as stale:
        first.call("deactivate_volume", volname)  # it must not take the disk from a running guest
        stale.write(0, b"fine")
        first.own(108, None)
        second.own(108, f"{disk}\n[before]\nlock: migrate\n")
        second.call("activate_volume", volname)
        with pytest.raises(NbdError, match=f"error {errno.EPERM}$"):
            stale.write(0, b"late")
    assert second.qemu_io(volname, "write 0 4k")
    second.call("deactivate_volume", volname)
    assert second.attached(volname) == set()


def test_import_and_export(host, tmp_path):
    """A stream comes back unchanged, its zeros take no space, and an existing volume is never overwritten."""
    data = random.Random(1).randbytes(70_000) + bytes(13 * MiB) + b"the end".ljust(1168, b".")
    stream = len(data).to_bytes(8, "little") + data
    (tmp_path / "in").write_bytes(stream)
    source, target = {"open": ["<", str(tmp_path / "in")]}, {"open": [">", str(tmp_path / "out")]}

    assert host.call("volume_import", source, "vm-109-disk-0", "raw+size") == "sd:vm-109-disk-0"
    with pytest.raises(Refused, match="exists already"):
        host.call("volume_import", source, "vm-109-disk-0", "raw+size")
    assert host.call("volume_import", source, "vm-109-disk-0", "raw+size", None, None, 0, 1) == "sd:vm-109-disk-1"
    assert host.call("volume_import", source, "base-110-disk-0", "raw+size") == "sd:base-110-disk-0"
    assert host.call("volume_size_info", "vm-109-disk-0")[2] <= 8 * MiB
    host.call("volume_snapshot", "vm-109-disk-0", "imported")
    assert host.qemu_io("vm-109-disk-0", "write 0 4k")

    for volname, snapshot in [("vm-109-disk-0", "imported"), (host.call("clone_image", "base-110-disk-0", 109), None)]:
        host.call("volume_export", target, volname, "raw+size", snapshot)
        assert (tmp_path / "out").read_bytes() == stream
    assert host.call("volume_export_formats", "vm-109-disk-0", None, None, 1) == []


@pytest.mark.parametrize("cancel", [False, True], ids=["the stream ends", "the task is cancelled"])
def test_failed_import_leaves_nothing(host, cancel):
    """An incomplete disk must not pass for a complete one."""
    command = host.command("volume_import", {"open": ["<&", 0]}, "vm-111-disk-0", "raw+size")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as importer:
        importer.stdin.write((8 * MiB).to_bytes(8, "little") + b"x" * MiB)  # more than a pipe holds
        importer.stdin.flush()
        wait_until(lambda: names(host, 111), "the volume", timeout_s=DEADLINE_S)
        importer.terminate() if cancel else importer.stdin.close()

        assert (b"cancelled" if cancel else b"ends too early") in importer.stderr.read()
    assert names(host, 111) == []
