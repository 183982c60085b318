"""``dog store`` checks, lists and exports what stopped nodes hold, and changes nothing there."""

import os
import re
import shutil
import signal
import subprocess

import pytest
from on_disk import replicas
from recovery_scenes import fill
from scenes import KiB, MiB, pattern, vid_of_name, write

from sheepdog.model.ids import inode_oid
from sheepdog.testing.processes.sheep import run_python

pytestmark = pytest.mark.processes

SIZE = 9 * MiB
UNIT_SHIFT_AT = 650  # in an inode


def store(*words, code=0):
    done = subprocess.run(run_python("sheepdog_cli.dog", "store", *map(str, words)), capture_output=True, text=True)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def exported(tmp_path, name, *words, code=0):
    """The image, and the ranges that the command distrusts."""
    text = store("export", "-f", name, tmp_path / "image", *words, code=code)
    ranges = [(int(first), int(last) + 1) for first, last in re.findall(r"bytes (\d+) to (\d+)", text)]
    return (tmp_path / "image").read_bytes(), ranges


def used(cluster):
    """A volume with a snapshot. The nodes are killed while its last writes are only in their logs."""
    cluster.format()
    old = fill(cluster, "disk", 1, size=SIZE)
    cluster.dog("vdi", "snapshot", "-s", "old", "disk")
    new = bytearray(old)
    for offset, length in ((4 * MiB - 64 * KiB, 128 * KiB), (512, 512), (8 * MiB, 4 * KiB)):
        new[offset : offset + length] = pattern(offset, length)
        write(cluster, "disk", offset, bytes(new[offset : offset + length]))
    assert "is using" in store("check", cluster.sheep[0].directory, code=64)
    for sheep in cluster.sheep:
        sheep.process.send_signal(signal.SIGSTOP)  # none may see another one leave
    for sheep in cluster.sheep:
        sheep.end(signal.SIGKILL)
    return old, bytes(new)


def state_of(directory):
    return {path: (path.stat().st_mtime_ns, path.stat().st_size) for path in directory.rglob("*")}


def flip_data(directory, block):
    """One bit of the block, wherever it is stored."""
    for path in (path for path in (directory / "obj").rglob("*") if path.is_file() and path.name != "log"):
        with open(path, "r+b") as file:
            if (at := file.read(64 * MiB).find(block)) >= 0:
                os.pwrite(file.fileno(), bytes([block[0] ^ 1]), at)
                return
    raise AssertionError("the block is not stored")


@pytest.mark.slow
def test_one_node(fresh_cluster, tmp_path):
    """The export has the acknowledged writes. After damage, it is right outside the ranges that it names."""
    cluster = fresh_cluster(1, redundancy="1", thin=True)
    old, new = used(cluster)
    directory = cluster.sheep[0].directory
    before = state_of(directory)

    assert "0 problems" in store("check", directory)
    assert re.search(r"disk +1 +old +9.0 M\w* +\w+ +1 +3/3\n", store("list", directory))
    assert exported(tmp_path, "disk", directory) == (new, [])
    assert state_of(directory) == before

    cluster.restart(0)
    cluster.stop(0)
    flip_data(directory, old[5 * MiB : 5 * MiB + 4 * KiB])
    assert "1 block is missing or corrupt" in store("check", directory, code=1)
    image, ranges = exported(tmp_path, "disk", "-s", "old", directory, code=1)
    assert ranges == [(5 * MiB, 5 * MiB + 4 * KiB)]
    assert image == old[: 5 * MiB] + bytes(4 * KiB) + old[5 * MiB + 4 * KiB :]


@pytest.mark.slow
@pytest.mark.parametrize("thin", [True, False], ids=["thin", "classic"])
def test_a_journal_elsewhere(fresh_cluster, tmp_path, thin):
    """The export finds it, or is told where it is now. Without it, the command does not vouch for the volume."""
    (journal := tmp_path / "journal").mkdir()
    cluster = fresh_cluster(1, redundancy="1", thin=thin, options=("-j", f"size=64M,dir={journal}"))
    _, new = used(cluster)
    directory = cluster.sheep[0].directory

    assert exported(tmp_path, "disk", directory) == (new, [])
    journal.rename(tmp_path / "moved")
    assert "lacks the writes of its journal" in store("check", directory, code=1)
    assert exported(tmp_path, "disk", f"{directory},{tmp_path / 'moved'}") == (new, [])


@pytest.mark.slow
def test_a_lost_log(fresh_cluster, tmp_path):
    """Without its log and the record of it, a node that has crashed vouches for nothing that it was writing."""
    cluster = fresh_cluster(1, redundancy="1", thin=True)
    cluster.format()
    fill(cluster, "disk", 1, size=SIZE)
    cluster.sheep[0].end(signal.SIGTERM)  # the index has the volume now
    cluster.restart(0)
    write(cluster, "disk", 0, b"only in the log")
    cluster.kill(0)
    directory = cluster.sheep[0].directory
    for path in directory.glob("obj/packs/log*"):
        path.unlink()

    assert exported(tmp_path, "disk", directory, code=1)[1][0][0] == 0


def test_wrong_use(tmp_path):
    """A directory that is none of a sheep is refused."""
    assert "neither the base directory" in store("list", tmp_path, code=64)


@pytest.mark.slow
@pytest.mark.parametrize("thin", [True, False], ids=["thin", "classic"])
@pytest.mark.parametrize("redundancy", ["2", "2:1"])
def test_several_nodes(fresh_cluster, tmp_path, redundancy, thin):
    """Any two of three hosts have the whole volume. One alone says what it lacks."""
    cluster = fresh_cluster(3, redundancy=redundancy, thin=thin)
    old, new = used(cluster)
    directories = [sheep.directory for sheep in cluster.sheep]

    for absent in directories:
        others = [one for one in directories if one != absent]
        assert exported(tmp_path, "disk", *others) == (new, [])
    assert exported(tmp_path, "disk", "-s", "1", *directories) == (old, [])
    (tmp_path / "image").chmod(0o644)
    assert exported(tmp_path, "disk@old", *directories) == (old, [])
    assert (tmp_path / "image").stat().st_mode & 0o777 == 0o600
    assert store("list", "--objects", *directories).count(" live ") >= 2 * 8
    assert "-f overwrites it" in store("export", "disk", tmp_path / "image", *directories, code=3)
    assert "no inode of other" in store("export", "other", tmp_path / "other", *directories, code=5)
    if redundancy == "2:1":
        assert exported(tmp_path, "disk", directories[0], code=1) == (bytes(SIZE), [(0, SIZE)])


@pytest.mark.slow
def test_clone_of_another_layout(fresh_cluster, tmp_path):
    """Each object is decoded as its own vid says: a clone keeps its classic stripes when its parent gets a unit."""
    cluster = fresh_cluster(3, redundancy="2:1", thin=False)
    cluster.format()
    content = bytearray(fill(cluster, "disk", 1, size=SIZE))
    cluster.dog("vdi", "snapshot", "-s", "base", "disk")
    cluster.dog("vdi", "clone", "-s", "base", "disk", "clone")
    cluster.dog("cluster", "thin", "convert", "-f")
    cluster.wait_recovered()
    cluster.dog("vdi", "move", "disk", "-c", "2:1")
    write(cluster, "clone", 5000, pattern(2, 100))
    content[5000:5100] = pattern(2, 100)
    inodes = [replicas(cluster, inode_oid(vid_of_name(cluster, name)))[0].content() for name in ("disk", "clone")]
    assert [inode[UNIT_SHIFT_AT] for inode in inodes] == [12, 0]
    cluster.dog("cluster", "shutdown")
    for sheep in cluster.sheep:
        sheep.end(signal.SIGCONT)

    assert exported(tmp_path, "clone", *(sheep.directory for sheep in cluster.sheep[1:])) == (content, [])


@pytest.mark.slow
def test_damage_on_each_host(fresh_cluster, tmp_path):
    """Two replicas with different bad blocks give the whole volume, and so does an index renamed as damaged."""
    cluster = fresh_cluster(2, redundancy="2", thin=True)
    cluster.format()
    content = fill(cluster, "disk", 1, size=SIZE)
    cluster.dog("cluster", "shutdown")
    for number, sheep in enumerate(cluster.sheep):
        sheep.end(signal.SIGCONT)
        flip_data(sheep.directory, content[number * 8 * KiB :][: 4 * KiB])
    first, second = (sheep.directory for sheep in cluster.sheep)

    assert exported(tmp_path, "disk", first, second) == (content, [])

    shutil.move(first / "obj/packs/index.db", first / "obj/packs/damaged-1.db")
    assert "index.db is missing" in store("check", first, code=1)
    image, ranges = exported(tmp_path, "disk", first, code=1)
    assert image[4 * KiB :] == content[4 * KiB :]
    assert ranges == [(0, 4 * KiB), (4 * KiB, SIZE)]  # unreadable; and the lost index may have had newer versions
