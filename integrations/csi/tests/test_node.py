"""The Node service on a real kernel. The driver runs in a guest, in namespaces of its own as in a container.

The guest is the node HERE. It uses the third sheep, which runs on this machine.
"""

import shlex
import shutil
import subprocess
import sys
from contextlib import closing, contextmanager

import pytest
from tests.support.linux_guest import ANSWER_S, HOST, LinuxGuest, build_guest_image

from sheepdog.api import Role
from sheepdog.client.management import ById
from sheepdog.client.nbd import NbdClient
from sheepdog.testing.processes.boot_image import NoBootImage
from sheepdog.testing.processes.cluster import reserve_port, wait_until
from sheepdog.testing.processes.services import missing_service
from sheepdog_csi.protocol import Mode

from .caller import HERE, PROGRAM, SECRET, Caller, MiB, from_snapshot, mounted, raw, refused

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.timeout(1800)]

PROXY = "/lib/systemd/systemd-socket-proxyd"
PODS = "/run/my pods"  # the mount table escapes the blank


class Kubelet:
    """Does what the kubelet does for a pod. The directory PODS/ID has a volume's staging path and targets."""

    def __init__(self, guest, node, driver, words):
        self.guest, self.node, self._driver, self._words = guest, node, driver, words

    def start_driver(self):
        container = "unshare --pid --fork --kill-child --mount-proc --propagation unchanged"
        inside = shlex.quote(f"mount --make-private /dev; exec {self._words}")  # its own mount, as a host path is
        self.guest.run(f"rm -f /run/csi.sock; {container} sh -c {inside} >>/run/csi.log 2>&1 & echo $! >/run/csi.pid")
        self.guest.until("[ -S /run/csi.sock ] || ! kill -0 $(cat /run/csi.pid)")
        self.guest.run("[ -S /run/csi.sock ] || { cat /run/csi.log; false; }")
        wait_until(lambda: self.node.start("Probe").exception() is None, "the driver", timeout_s=ANSWER_S)

    def kill_driver(self):
        """The mappers end with it."""
        self.guest.run("kill -9 $(cat /run/csi.pid)")
        self.guest.until("! grep -qs 'sheepdog[._]c[ls]i' /proc/[0-9]*/cmdline")

    @contextmanager
    def foreign_pod(self):
        """A container that has private copies of all present mounts, as a log collector does."""
        self.guest.run("unshare --mount --propagation private sh -c 'echo $$ >/run/pod.pid; exec sleep 9999' &")
        self.guest.until("[ -s /run/pod.pid ]")
        try:
            yield
        finally:
            self.guest.run("kill $(cat /run/pod.pid); rm /run/pod.pid")

    def run(self, volume_id, script):
        return self.guest.run(f"cd '{PODS}/{volume_id}'; {script}")

    def stage(self, volume_id, capability, **fields):
        self._driver.attach(volume_id, HERE, capability)
        self.guest.run(f"mkdir -p '{PODS}/{volume_id}/staged'")
        self.node.NodeStageVolume(**self._staged(volume_id), volume_capability=capability, **fields)

    def publish(self, volume_id, capability, target="data", **fields):
        fields |= {"target_path": f"{PODS}/{volume_id}/{target}", "volume_capability": capability}
        self.node.NodePublishVolume(**self._staged(volume_id), **fields)

    def use(self, volume_id, capability, **fields):
        self.stage(volume_id, capability, **fields)
        self.publish(volume_id, capability)

    def unstage(self, volume_id):
        self.node.NodeUnstageVolume(**self._staged(volume_id))

    def release(self, volume_id, targets=("data",)):
        for target in targets:
            self.node.NodeUnpublishVolume(volume_id=volume_id, target_path=f"{PODS}/{volume_id}/{target}")
        self.unstage(volume_id)
        self._driver.detach(volume_id)
        self.guest.run(f"[ ! -e '{PODS}/{volume_id}' ] || rmdir '{PODS}/{volume_id}/staged' '{PODS}/{volume_id}'")
        assert volume_id not in self.guest.run("cat /proc/mounts; ls /run/sheepdog-map /dev/sheepdog")

    def expand(self, volume_id, size_bytes, target="data"):
        fields = {"volume_id": volume_id, "capacity_range": {"required_bytes": size_bytes}}
        self._driver.ControllerExpandVolume(**fields)
        return self.node.NodeExpandVolume(**fields, volume_path=f"{PODS}/{volume_id}/{target}").capacity_bytes

    def stats(self, volume_id, target="data"):
        return self.node.NodeGetVolumeStats(volume_id=volume_id, volume_path=f"{PODS}/{volume_id}/{target}")

    def _staged(self, volume_id):
        return {"volume_id": volume_id, "staging_target_path": f"{PODS}/{volume_id}/staged"}


@pytest.fixture(scope="module")
def kubelet(cluster, driver, tmp_path_factory):
    if not (shutil.which(PROXY) and shutil.which("mkfs.xfs")):
        missing_service("no systemd or no mkfs.xfs here (Debian: apt-get install systemd xfsprogs)")
    # The guest is slow to compile, so this machine writes the byte code.
    modules = "sheepdog_csi.main, sheepdog_map.shutdown, sheepdog_map.messages"
    subprocess.run([sys.executable, "-E", "-c", f"import {modules}, sheepdog.client.states"], check=True)
    try:
        image = build_guest_image(tmp_path_factory.mktemp("image"), drivers=("xfs", "loop"))
    except NoBootImage as error:
        missing_service(f"no guest: {error}")
    sheep = cluster.sheep[2]
    words = [*PROGRAM, "node", "--endpoint", "/run/csi.sock", "--node-id", HERE, "--sheep", f"{HOST}:{sheep.port}"]
    words += ["--nbd", f"{HOST}:{sheep.nbd_port}", "--certificate", cluster.certificate(Role.ADMINISTRATOR)]
    with reserve_port() as holder, closing(LinuxGuest(image, tmp_path_factory.mktemp("guest"))) as guest:
        port = holder.getsockname()[1]
        guest.boot(systemd=False, ports=[port])
        guest.run(f"mount --make-rshared /; systemd-socket-activate -l 0.0.0.0:{port} {PROXY} /run/csi.sock &")
        with closing(Caller(f"127.0.0.1:{port}")) as node:
            made = Kubelet(guest, node, driver, shlex.join(words))
            made.start_driver()
            yield made
        log = guest.run("cat /run/csi.log")
        assert "Traceback" not in log and "sesame" not in log, log


@pytest.fixture
def disk(cluster, admin):
    """Writes to or reads from a volume that is not staged. The write is that of the node HERE."""

    def access(volume_id, offset, data=None):
        volume = admin.get_volume(ById(volume_id))
        admin.attach(volume, HERE)
        with NbdClient.connect(f"127.0.0.1:{cluster.sheep[0].nbd_port}") as client:
            client.go(volume.name)
            return client.read(offset, 4096) if data is None else client.write(offset, data)

    return access


def test_life_of_a_volume(kubelet, driver, cluster):
    """An encrypted ext4 volume is mounted, survives restarts of the driver and of the sheep, grows, and is deleted.

    A read-only raw volume, which is published meanwhile, can be released after those restarts.
    """
    disc = driver.create("disc", capability=raw())
    kubelet.stage(disc, raw())
    kubelet.publish(disc, raw(), readonly=True)
    ext4 = mounted(flags=["noatime"])
    made = driver.create("life", 64 * MiB, parameters={"encrypted": "true"}, secrets=SECRET)
    with refused("INVALID_ARGUMENT", "node-stage-secret-name"):
        kubelet.stage(made, ext4)
    with refused("INVALID_ARGUMENT", "no key slot opens"):
        kubelet.stage(made, ext4, secrets={"passphrase": "wrong"})
    kubelet.use(made, ext4, secrets=SECRET)
    kubelet.publish(made, ext4, "view", readonly=True)
    assert kubelet.run(made, "findmnt -n -o FSTYPE,VFS-OPTIONS data; findmnt -n -o VFS-OPTIONS view").split() == [
        "ext4", "rw,noatime", "ro,noatime",
    ]  # fmt: skip
    with refused("ALREADY_EXISTS"):
        kubelet.publish(made, ext4, "view")
    with refused("FAILED_PRECONDITION", "allows one user"):
        kubelet.publish(made, mounted(mode=Mode.SINGLE_NODE_SINGLE_WRITER), "second")
    with refused("FAILED_PRECONDITION", "still published"):
        kubelet.unstage(made)

    # The mount works without the driver. A sheep that restarts meanwhile lacks the key, so I/O waits for the driver.
    kubelet.kill_driver()
    kubelet.run(made, "echo alone >data/first; sync data/first")
    cluster.kill(2)
    kubelet.run(made, "(echo waited >data/second; sync data/second; echo $? >/run/synced) >/dev/null 2>&1 &")
    cluster.restart(2)
    kubelet.start_driver()
    kubelet.guest.until("[ -s /run/synced ]")
    assert kubelet.guest.run("cat /run/synced") == "0\n"
    wait_until(lambda: not kubelet.stats(made).volume_condition.abnormal, "a good condition", timeout_s=ANSWER_S)
    assert kubelet.guest.run("cat /sys/block/loop*/loop/backing_file").startswith("/nbd")
    kubelet.publish(disc, raw(), readonly=True)
    kubelet.release(disc)
    assert kubelet.guest.run("losetup --all") == ""

    assert kubelet.expand(made, 256 * MiB, "view") == 256 * MiB
    space, inodes = kubelet.stats(made).usage
    assert 200 * MiB < space.available < space.total < 256 * MiB and inodes.used == 13
    with kubelet.foreign_pod():
        for _ in range(2):
            kubelet.release(made, ["data", "view"])
    assert kubelet.guest.run("dmesg | grep -E 'I/O error|EXT4-fs (error|warning)|Aborting journal' || true") == ""

    # Readers change nothing, so they neither check nor grow the file system.
    readers = mounted(mode=Mode.MULTI_NODE_READER_ONLY)
    driver.ControllerExpandVolume(volume_id=made, capacity_range={"required_bytes": 512 * MiB})
    kubelet.use(made, readers, secrets=SECRET)
    assert kubelet.run(made, f"cat data/first data/second; blockdev --getro /dev/sheepdog/csi-{made}").split() == [
        "alone", "waited", "1",
    ]  # fmt: skip
    assert kubelet.stats(made).usage[0].total == space.total
    kubelet.release(made)
    driver.DeleteVolume(volume_id=made)


def test_xfs_clone_beside_its_source(kubelet, driver):
    """A restored snapshot mounts beside its source and fills its larger volume. A fenced mount is reported."""
    xfs = mounted("xfs")
    source = driver.create("source", 300 * MiB, xfs)
    for _ in range(2):
        kubelet.use(source, xfs)
    kubelet.run(source, "echo saved >data/note; sync data/note")
    clone = driver.create("clone", 600 * MiB, xfs, **from_snapshot(driver.snapshot("of-xfs", source)))
    kubelet.use(clone, mounted())

    assert kubelet.run(clone, "cat data/note") == "saved\n"
    assert kubelet.stats(clone).usage[0].total > 500 * MiB > kubelet.stats(source).usage[0].total
    with refused("ALREADY_EXISTS"):
        kubelet.stage(clone, mounted("ext4"))
    with refused("FAILED_PRECONDITION", "another volume"):
        kubelet.node.NodeUnpublishVolume(volume_id=source, target_path=f"{PODS}/{clone}/data")
    kubelet.release(clone)

    driver.detach(source)
    assert kubelet.run(source, "(echo late >data/note && sync data/note) 2>/dev/null || echo failed") == "failed\n"
    condition = kubelet.stats(source).volume_condition
    assert condition.abnormal and "not attached to this node" in condition.message
    with refused("FAILED_PRECONDITION", "still has the volume open"):
        driver.attach(source)
    kubelet.release(source)


def test_data_is_never_formatted(kubelet, driver, admin, disk, tmp_path):
    """A volume without a signature keeps its data. Only the remains of the driver's own mkfs are discarded."""
    made = driver.create("precious", 64 * MiB)
    disk(made, 40 * MiB, b"precious")
    with refused("FAILED_PRECONDITION", "has data but no recognisable file system"):
        kubelet.stage(made, mounted())
    assert made not in kubelet.guest.run("ls /run/sheepdog-map")
    assert (disk(made, 40 * MiB)[:8], disk(made, 0)) == (b"precious", bytes(4096))

    # This is the state after an interrupted mkfs.xfs, whose superblock says that it is in progress.
    subprocess.run(["mkfs.xfs", "-q", "-d", f"file,name={tmp_path}/xfs,size=300m"], check=True)
    with (tmp_path / "xfs").open("rb") as file:
        disk(made, 0, file.read(126) + b"\1" + file.read(4096)[1:])
    interrupted = {"csi-formatting": str(admin.get_volume("precious").vid)}
    admin.set_labels("precious", interrupted)
    kubelet.use(made, mounted())
    kubelet.run(made, "echo kept >data/note")
    assert "csi-formatting" not in admin.get_volume("precious").labels
    kubelet.release(made)

    # The label alone does not cost a complete file system, and neither does a request for another type.
    admin.set_labels("precious", interrupted)
    with refused("FAILED_PRECONDITION", "contains ext4, and not xfs"):
        kubelet.stage(made, mounted("xfs"))
    kubelet.use(made, mounted())
    assert kubelet.run(made, "cat data/note") == "kept\n"
    assert "csi-formatting" not in admin.get_volume("precious").labels
    kubelet.release(made)


def test_raw_device(kubelet, driver, disk):
    """A raw volume is a device file that grows, and a read-only target refuses writes."""
    shared = raw(Mode.MULTI_NODE_MULTI_WRITER)
    made = driver.create("device", 16 * MiB, shared)
    for _ in range(2):
        kubelet.use(made, shared)
        kubelet.publish(made, shared, "view", readonly=True)

    assert kubelet.expand(made, 32 * MiB) == kubelet.stats(made, "view").usage[0].total == 32 * MiB
    kubelet.run(made, "printf far | dd of=data bs=1M seek=31 conv=fsync,notrunc")
    assert kubelet.run(made, "dd if=view bs=1M skip=31 status=none | head -c 3") == "far"
    assert kubelet.run(made, "printf bad | dd of=view conv=fsync,notrunc 2>/dev/null || echo failed") == "failed\n"
    kubelet.release(made, ["data", "view"])
    assert kubelet.guest.run("losetup --all") == ""
    assert (disk(made, 31 * MiB)[:3], disk(made, 0)) == (b"far", bytes(4096))


def test_wrong_requests(kubelet, driver):
    """Requests out of order are refused, and a wrong target path costs no file."""
    made, node = driver.create("unused"), kubelet.node
    driver.attach(made)
    driver.detach(made)

    assert node.NodeGetInfo().node_id == HERE
    with refused("FAILED_PRECONDITION", "not attached to this node"):
        node.NodeStageVolume(volume_id=made, staging_target_path="/run/x", volume_capability=mounted())
    with refused("INVALID_ARGUMENT", "absolute"):
        node.NodeStageVolume(volume_id=made, staging_target_path="x", volume_capability=mounted())
    with refused("FAILED_PRECONDITION", "not staged"):
        kubelet.publish(made, mounted())
    with refused("NOT_FOUND"):
        kubelet.stats("../unknown")
    kubelet.guest.run("mkdir /run/full; echo kept >/run/full/file")
    node.NodeUnpublishVolume(volume_id=made, target_path="/run/full/file")
    with refused("INTERNAL", "not empty"):
        node.NodeUnpublishVolume(volume_id=made, target_path="/run/full")
    assert kubelet.guest.run("cat /run/full/file") == "kept\n"


def test_shutdown_without_a_drain(kubelet, driver, disk):
    """The host's last step before its sheep stops saves a running pod's writes. Later I/O fails, and does not wait."""
    made = driver.create("undrained", 16 * MiB)
    kubelet.use(made, mounted())
    with kubelet.foreign_pod():
        kubelet.run(made, "echo last words >data/note")
        block = int(kubelet.run(made, "sync data/note; filefrag -v data/note | awk '$1 == \"0:\" { print $4 + 0 }'"))
        kubelet.run(made, "printf LAST | dd of=data/note conv=notrunc")

        confined = "unshare --mount --propagation slave"  # as in the unit of the sheep
        kubelet.guest.run(f"{confined} {sys.executable} -m sheepdog_map.shutdown --now")

        assert made not in kubelet.guest.run("cat /proc/mounts")
        note = f"/proc/$(cat /run/pod.pid)/root'{PODS}/{made}/data/note'"
        assert (
            kubelet.guest.run(f"[ -e {note} ]; (echo late >>{note} && sync {note}) 2>/dev/null || echo failed")
            == "failed\n"
        )
    assert disk(made, 4096 * block).startswith(b"LAST words\n")
