"""A mounted cluster: real sheep, the kernel, and the programs that people use on files."""

import errno
import os
import random
import shutil
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from sheepdog.client import orders
from sheepdog.client.nbd import NbdClient
from sheepdog.testing.processes.cluster import SheepCluster, wait_until
from sheepdog.testing.processes.server import missing_service

pytestmark = pytest.mark.processes
MiB = 1024 * 1024
BIN = Path(sys.executable).parent
USER = 65534


def why_not():
    if not os.path.exists("/dev/fuse"):
        return "no /dev/fuse here"
    missing = [name for name in ("fusermount3", "mkfs.ext4") if shutil.which(name) is None]
    if missing:
        return f"no program {missing[0]} here (Debian: apt-get install fuse3 e2fsprogs)"
    return "mounting loop devices needs root" if os.geteuid() else None


@pytest.fixture(scope="module", autouse=True)
def _fuse():
    reason = why_not()
    if reason:
        missing_service(reason)


@pytest.fixture(scope="module")
def places(tmp_path_factory):
    """Whatever is mounted below it is not any more when the module ends."""
    above = tmp_path_factory.mktemp("mounts")
    yield above
    with open("/proc/self/mounts", encoding="utf-8") as table:
        mounted = [line.split()[1] for line in table if line.split()[1].startswith(f"{above}/")]
    for place in reversed(mounted):
        subprocess.run(["umount", "-l", place], check=False)
    assert not mounted, "a test has left these mounted"


@pytest.fixture(scope="module")
def cluster(places):
    with SheepCluster(3, nbd=True) as cluster:
        cluster.format()
        yield cluster


@pytest.fixture
def mount(cluster, places, request):
    """``directory = mount()``: the cluster is mounted there until the test ends."""
    made = []

    def start(*options, node=None):
        place = places / f"{request.node.name[:40]}-{len(made)}"
        place.mkdir()
        made.append(place)
        cluster.dog("mount", str(place), *options, node=node)
        return place

    yield start
    for place in made:
        subprocess.run([BIN / "dog", "umount", "--lazy", place], check=False, capture_output=True)


def run(*words, **options):
    """What the program prints."""
    return subprocess.run(words, check=True, capture_output=True, text=True, timeout=60, **options).stdout


def make(volume, size):
    """A new volume of so many bytes."""
    with volume.open("wb") as file:
        file.truncate(size)


def server(place):
    """The process behind a mount, by what its command line says."""
    for entry in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            words = entry.read_bytes().split(b"\0")
        except OSError:
            continue
        if b"mount" in words and os.fsencode(place) in words:
            return int(entry.parent.name)
    raise AssertionError(f"nobody serves {place}")


def test_one_disk(cluster, mount):
    """Two mounts, through different sheep, and NBD show one volume at every moment."""
    here, there = mount(node=0), mount(node=1)
    make(here / "volume" / "one", 16 * MiB)
    first, second = (os.open(place / "volume" / "one", os.O_RDWR) for place in (here, there))
    with NbdClient.connect(f"127.0.0.1:{cluster.sheep[2].nbd_port}") as nbd:
        nbd.go("one")
        for turn in range(12):
            data, at = os.urandom(4096), turn * MiB
            if turn % 3:
                os.pwrite((first, second)[turn % 2], data, at)
            else:
                nbd.write(at, data)

            assert {os.pread(first, 4096, at), os.pread(second, 4096, at), nbd.read(at, 4096)} == {data}, turn
    with pytest.raises(OSError) as error:
        os.unlink(there / "volume" / "one")
    assert error.value.errno == errno.EBUSY
    os.fsync(first)
    os.close(first)
    os.close(second)
    with cluster.connect() as connection:  # the kernel tells a mount of a close only afterwards
        wait_until(lambda: not orders.users(connection.request, b"one"), "the volume to be closed")
    (there / "volume" / "one").unlink()
    assert not (here / "volume" / "one").exists()


def test_sparse_copies(mount, tmp_path):
    """Holes stay holes, into a volume and out of it again."""
    place = mount()
    image, copy, volume = tmp_path / "image", tmp_path / "copy", place / "volume" / "sparse"
    with image.open("wb") as file:
        file.seek(40 * MiB)
        file.write(os.urandom(MiB))
        file.truncate(100 * MiB)

    run("cp", str(image), str(volume))
    assert volume.stat().st_blocks * 512 <= 8 * MiB
    run("cp", str(volume), str(copy))
    assert copy.stat().st_blocks * 512 <= 8 * MiB
    run("cmp", str(image), str(copy))
    run("fallocate", "-p", "-o", "0", "-l", str(100 * MiB), str(volume))
    assert volume.stat().st_blocks == 0


@pytest.mark.slow
def test_its_sheep_dies(cluster, mount):
    """A program that writes and compares does not notice that the sheep is killed, nor a loop mount on the volume."""
    place = mount(node=2)
    volume = place / "volume" / "steady"
    make(volume, 64 * MiB)
    run("mkfs.ext4", "-q", str(volume))
    disk = place.with_name("steady")
    disk.mkdir()
    run("mount", "-o", "loop", str(volume), str(disk))
    try:
        killing = threading.Timer(0.5, cluster.kill, (2,))
        killing.start()
        chance = random.Random(2)
        files = {}
        begin = time.monotonic()
        while killing.is_alive() or len(files) < 40 or time.monotonic() - begin < 3:
            name = f"f{chance.randrange(60)}"
            data = chance.randbytes(chance.randrange(200_000))
            with (disk / name).open("wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            files[name] = data
        for name in files:  # so that they are read from the volume
            with (disk / name).open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert {name: (disk / name).read_bytes() for name in files} == files
    finally:
        killing.join()
        # A mount namespace of another test may keep the file system mounted. Read-only, it is clean anyway.
        subprocess.run(["mount", "-o", "remount,ro", disk], check=True)
        subprocess.run(["umount", disk], check=True)
        cluster.restart(2)
    checked = subprocess.run(["fsck.ext4", "-f", "-n", volume], check=False, capture_output=True, text=True, timeout=60)
    assert checked.returncode == 0, checked.stdout + checked.stderr


@pytest.mark.slow
def test_nobody_answers(cluster, mount):
    """Requests fail with a clear number when they have waited long enough, and the directory can be unmounted."""
    cluster.wait_recovered()
    cluster.dog("vdi", "create", "silent", "1M")  # through the mount it would have only two seconds
    place = mount("-o", "timeout=2")
    volume = place / "volume" / "silent"
    file = os.open(volume, os.O_RDWR)
    for index in range(3):
        cluster.pause(index)
    try:
        begin = time.monotonic()
        with pytest.raises(OSError) as error:
            os.pread(file, 4096, 0)
        assert error.value.errno == errno.ETIMEDOUT
        assert time.monotonic() - begin < 20
        os.close(file)
        run(str(BIN / "dog"), "umount", str(place))
        assert not (place / "volume").exists()
    finally:
        for index in range(3):
            cluster.resume(index)
    cluster.wait_recovered()  # the pause may have cost the sheep their sessions


@pytest.mark.new_interpreters  # finds a process by its command line
@pytest.mark.slow
def test_the_process_dies(cluster, mount):
    """What a killed mount leaves is cleared away by the next one, and by dog umount."""
    place = mount()
    os.kill(server(place), signal.SIGKILL)
    with pytest.raises(OSError) as error:
        os.listdir(place)
    assert error.value.errno in (errno.ENOTCONN, errno.ECONNABORTED)

    cluster.dog("mount", str(place), "--read-only")
    assert "volume" in os.listdir(place)
    with pytest.raises(OSError) as error:
        (place / "volume" / "new").touch()
    assert error.value.errno == errno.EROFS
    refused = cluster.dog("mount", str(place), check=False)
    assert (refused.returncode, b"already" in refused.stderr) == (1, True)

    os.kill(server(place), signal.SIGKILL)
    cluster.dog("umount", str(place))
    assert os.listdir(place) == []
    refused = cluster.dog("umount", str(place), check=False)
    assert (refused.returncode, b"Nothing is mounted" in refused.stderr) == (1, True)


@pytest.mark.slow
def test_fstab(cluster, places):
    """mount(8) starts the program that a line of /etc/fstab names, with the options there."""
    place = places / "fstab"
    place.mkdir()
    source = f"{BIN}/sheepfs#{cluster.address()}"
    run("mount", "-t", "fuse3", source, str(place), "-o", "_netdev,nofail,noatime")
    try:
        assert (place / "config" / "sheep_info").read_text() == f"{cluster.address()}\n"
    finally:
        run("umount", str(place))


@pytest.mark.slow
def test_an_ordinary_user(cluster, places):
    """Mounts on his own directory, and what he sees is his."""
    if shutil.which("unshare") is None or shutil.which("setpriv") is None:
        missing_service("no unshare or setpriv here (Debian: apt-get install util-linux)")
    place = places / "user"
    place.mkdir()
    os.chown(place, USER, USER)
    for above in [place.parent, *place.parent.parents][:-2]:
        above.chmod(above.stat().st_mode | 0o011)
    # /dev/fuse is open to all users where udev has made it. The user must be able to read a Python in root's home.
    script = f"""
        mknod -m 666 {places}/device c 10 229 && mount --bind {places}/device /dev/fuse &&
        exec setpriv --reuid {USER} --regid {USER} --clear-groups --inh-caps +dac_read_search \
            --ambient-caps +dac_read_search sh -ec '
            cd /
            {BIN}/dog mount {place} -a {cluster.address()}
            truncate -s 1M {place}/volume/his
            stat -c "%u %a %s" {place}/volume/his
            {BIN}/dog umount {place}'"""

    assert run("unshare", "--mount", "sh", "-ec", script).split() == [str(USER), "600", str(MiB)]
