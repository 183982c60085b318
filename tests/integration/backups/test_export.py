"""``dog vdi export``: the image has one moment of the vdi, and is there as a whole or not at all."""

import gzip
import json
import os
import signal
import subprocess
import sys
import threading
import time

import pytest
from loop_disk import LoopDisk
from scenes import KiB, MiB, pattern

from sheepdog.client.remote_volumes import ClusterVolumes
from sheepdog.testing.processes.cluster import SheepCluster, wait_until
from sheepdog_cli.dog import classic
from sheepdog_cli.dog.vdi import exporting as vdi_export

pytestmark = [pytest.mark.processes, pytest.mark.slow]

needs_qemu = pytest.mark.usefixtures("qemu")
SIZE = 30 * MiB
PARTS = ((0, 5 * MiB), (13 * MiB, 70 * KiB), (22 * MiB, 4 * KiB))


def disk() -> bytes:
    content = bytearray(SIZE)
    for at, length in PARTS:
        content[at : at + length] = pattern(at, length)
    return bytes(content)


DISK = disk()


@pytest.fixture(scope="module")
def cluster(start_cluster):
    """With the vdi v."""
    cluster = start_cluster(2, redundancy="1")
    cluster.format()
    cluster.dog("vdi", "import", "-", "v", input=DISK)
    return cluster


def start(cluster: SheepCluster, *words: str) -> subprocess.Popen[bytes]:
    """A dog that runs beside the test, with a pipe for what it exports."""
    environment = {**os.environ, "SHEEPDOG_DOG_ADDR": cluster.address(0)}
    return subprocess.Popen(
        [sys.executable, "-m", "sheepdog_cli.dog", "vdi", "export", *words],
        env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    )  # fmt: skip


def refused(cluster: SheepCluster, code: int, *words: str) -> str:
    done = cluster.dog("vdi", "export", *words, check=False)
    assert (done.returncode, done.stdout) == (code, b""), done.stderr
    return done.stderr.decode()


def snapshots(cluster: SheepCluster, *, node: int = 0) -> list[str]:
    """The tags of all that there are."""
    return [vdi["tag"] for vdi in json.loads(cluster.dog("vdi", "list", "--json", node=node).stdout) if vdi["snapshot"]]


def test_raw(cluster, tmp_path):
    """Holes stay holes. A name says the format, and whether it is compressed."""
    for name in ("disk.img", "disk", "disk.RAW", "disk.img.gz"):
        done = cluster.dog("vdi", "export", "v", str(tmp_path / name))
        assert (done.stdout, done.stderr) == (b"", b"")
    assert cluster.dog("vdi", "export", "v", "-").stdout == DISK

    assert gzip.decompress((tmp_path / "disk.img.gz").read_bytes()) == DISK
    for name in ("disk.img", "disk", "disk.RAW"):
        assert (tmp_path / name).read_bytes() == DISK
        assert (tmp_path / name).stat().st_blocks * 512 <= 6 * MiB
    assert sorted(os.listdir(tmp_path)) == ["disk", "disk.RAW", "disk.img", "disk.img.gz"]
    assert snapshots(cluster) == []


@needs_qemu
@pytest.mark.parametrize(
    ("ending", "kind"), [("qcow2", "qcow2"), ("vmdk", "vmdk"), ("vhdx", "vhdx"), ("vdi", "vdi"), ("vhd", "vpc")]
)
def test_formats_of_qemu(cluster, tmp_path, ending, kind):
    """By the name or by the option, also through a pipe; what comes back is what there was. Option and pipe work alike
    for all formats, so two stand for all there."""
    path, piped, back = tmp_path / f"disk.{ending}", tmp_path / "piped", tmp_path / "back"
    cluster.dog("vdi", "export", "v", str(path))
    images = [path]
    if ending in ("qcow2", "vhd"):
        piped.write_bytes(cluster.dog("vdi", "export", "--format", ending, "v", "-").stdout)
        images.append(piped)

    for image in images:
        subprocess.run(["qemu-img", "convert", "-f", kind, "-O", "raw", str(image), str(back)], check=True)
        assert back.read_bytes() == DISK
    assert path.stat().st_blocks * 512 <= 16 * MiB


def test_encrypted(cluster, tmp_path):
    """The image has what is in the vdi."""
    secret = tmp_path / "secret"
    secret.write_text("a passphrase\n")
    key = ("--passphrase-file", str(secret))
    cluster.dog("vdi", "import", "--encrypted", *key, "-", "sealed", input=DISK)

    assert cluster.dog("vdi", "export", *key, "sealed", "-").stdout == DISK
    cluster.dog("vdi", "export", *key, "sealed", str(tmp_path / "plain.img"))
    assert (tmp_path / "plain.img").stat().st_mode & 0o777 == 0o600
    secret.write_text("another\n")
    assert "stays locked" in refused(cluster, 1, *key, "sealed", "-")
    assert snapshots(cluster) == []


def test_one_moment(cluster, tmp_path):
    """While a guest writes, the image shows one point in time: it has no write without the earlier ones."""
    volumes = ClusterVolumes(cluster.address(1), user="a guest")
    volumes.create("busy", 100 * MiB)
    guest = volumes.open("busy")
    for at in range(0, 100 * MiB, 4 * MiB):
        guest.write(at, bytes(8) + b"x")
    cluster.dog("vdi", "snapshot", "-s", "before", "busy")
    done = threading.Event()

    def work() -> None:
        number = 0
        while not done.is_set():
            number += 1
            for at in (96 * MiB, 48 * MiB, 0):  # what is read first is written last
                guest.write(at, number.to_bytes(8, "little"))

    worker = threading.Thread(target=work)
    worker.start()
    try:
        cluster.dog("vdi", "export", "busy", str(tmp_path / "disk"))
    finally:
        done.set()
        worker.join()
        guest.close()
        volumes.close()
    cluster.dog("vdi", "export", "-s", "before", "busy", str(tmp_path / "old"))

    with (tmp_path / "disk").open("rb") as file:
        last, middle, first = (
            int.from_bytes(os.pread(file.fileno(), 8, at), "little") for at in (96 * MiB, 48 * MiB, 0)
        )
    assert last >= middle >= first >= last - 1
    with (tmp_path / "old").open("rb") as file:
        assert os.pread(file.fileno(), 9, 96 * MiB) == bytes(8) + b"x"
    assert snapshots(cluster) == ["before"]
    cluster.dog("vdi", "delete", "-s", "before", "busy")


def test_files_that_exist(cluster, tmp_path):
    """One is replaced with -f alone, by a whole one, and keeps its mode; a link stays one."""
    path, link = tmp_path / "disk.img", tmp_path / "link"
    path.write_text("old")
    path.chmod(0o640)
    link.symlink_to(path)

    assert refused(cluster, 3, "v", str(path)) == f"{path} exists already; -f replaces it\n"
    assert path.read_text() == "old"
    cluster.dog("vdi", "export", "-f", "v", str(link))
    assert path.read_bytes() == DISK
    assert path.stat().st_mode & 0o777 == 0o640
    assert link.is_symlink()
    assert "it is a directory" in refused(cluster, 1, "v", str(tmp_path))
    assert "No such file or directory" in refused(cluster, 2, "-f", "v", str(tmp_path / "none" / "disk"))
    assert "cannot write ova files" in refused(cluster, 1, "v", str(tmp_path / "disk.ova"))
    assert "No VDI found" in refused(cluster, 1, "none", str(tmp_path / "none.img"))
    assert sorted(os.listdir(tmp_path)) == ["disk.img", "link"]


@pytest.mark.usefixtures("loop_devices", "qemu")
@pytest.mark.parametrize("name", ["disk.img", "disk.qcow2"])
def test_full_disk(cluster, tmp_path, name):
    """It is said before anything is read; with -f it is tried, and what was there stays."""
    with LoopDisk(tmp_path / "small", 4 * MiB) as small:
        path = small.place / name
        path.write_text("old")
        new = refused(cluster, 1, "v", str(small.place / f"new-{name}"))
        assert "it may need 16 MB, and " in new
        assert "-f to try anyway" in new

        assert "No space left on device" in refused(cluster, 2, "-f", "v", str(path))
        assert path.read_text() == "old"
        assert sorted(os.listdir(small.place)) == [name, "lost+found"]
    assert snapshots(cluster) == []


@pytest.mark.usefixtures("loop_devices")
def test_devices(cluster, tmp_path):
    """A disk gets the vdi, with zeros where it had something else."""
    image = tmp_path / "image"
    image.write_bytes(pattern(9, 32 * MiB))
    device = subprocess.run(
        ["losetup", "-f", "--show", image], capture_output=True, check=True, text=True
    ).stdout.strip()
    try:
        assert "exists already" in refused(cluster, 3, "v", device)
        cluster.dog("vdi", "export", "-f", "v", device)
        cluster.dog("vdi", "import", device, "from-device")
    finally:
        subprocess.run(["losetup", "-d", device], check=True)

    assert image.read_bytes() == DISK + pattern(9, 32 * MiB)[SIZE:]
    assert cluster.dog("vdi", "export", "from-device", "-").stdout == image.read_bytes()


def test_interrupted(cluster, tmp_path):
    """Ctrl-C leaves neither a file nor a snapshot."""
    cluster.dog("vdi", "import", "-", "large", input=pattern(1, 64 * MiB))
    dog = start(cluster, "large", "-")
    assert dog.stdout.read(8) == pattern(1, 8)
    assert len(snapshots(cluster)) == 1
    dog.send_signal(signal.SIGINT)

    assert dog.wait(20) == 130
    assert snapshots(cluster) == []
    dog.communicate()


def test_killed(cluster, tmp_path, monkeypatch):
    """What a killed dog left is cleared away by the next export."""
    cluster.dog("vdi", "import", "-", "k", input=pattern(1, 64 * MiB))
    dog = start(cluster, "k", "-")
    dog.stdout.read(8)
    dog.kill()
    dog.communicate()
    beside = tmp_path / ".k.img.dog-export"
    beside.mkdir()
    (beside / "k.img").write_text("a part")
    assert len(snapshots(cluster)) == 1

    monkeypatch.setenv("SHEEPDOG_DOG_ADDR", cluster.address(0))
    monkeypatch.setattr(vdi_export, "ABANDONED_S", 0.0)
    words = ["dog", "vdi", "export", "-f", "k", str(tmp_path / "k.img")]
    wait_until(lambda: classic.run(words) == 0 and snapshots(cluster) == [], "its sheep to notice")

    assert (tmp_path / "k.img").read_bytes() == pattern(1, 64 * MiB)
    assert os.listdir(tmp_path) == ["k.img"]


def test_its_sheep_dies(fresh_cluster):
    """The export continues through another sheep."""
    cluster = fresh_cluster(3, redundancy="2")
    cluster.format()
    content = pattern(3, 160 * MiB)
    cluster.dog("vdi", "import", "-", "v", input=content)
    dog = start(cluster, "v", "-")
    begin = dog.stdout.read(MiB)
    cluster.kill(0)
    time.sleep(0.5)
    rest, errors = dog.communicate(timeout=90)

    assert (dog.returncode, errors) == (0, b"")
    assert begin + rest == content
    assert snapshots(cluster, node=1) == []


def test_half_a_vdi(cluster, tmp_path):
    """What is being imported is not exported."""
    environment = {**os.environ, "SHEEPDOG_DOG_ADDR": cluster.address(0)}
    dog = subprocess.Popen(
        [sys.executable, "-m", "sheepdog_cli.dog", "vdi", "import", "-", "half"],
        env=environment, stdin=subprocess.PIPE, stderr=subprocess.PIPE,
    )  # fmt: skip
    dog.stdin.write(bytes(8 * MiB))
    dog.stdin.flush()
    wait_until(lambda: b" half " in cluster.dog("vdi", "list").stdout, "the vdi")

    assert "half is being made of stdin" in refused(cluster, 1, "half", str(tmp_path / "x"))
    dog.communicate()
