"""Any damage to one file of a node, or to a group of them, costs at most that node's replicas.

The files are those that the node has on its disk, so a new one takes part by itself. With three replicas and with 2:1,
the guest sees neither an error nor a wrong byte, and the cluster returns to full redundancy, at most after the operator
has done what the node says. With one replica, the guest gets the right bytes or an error, and a node that may have lost
acknowledged writes does not start until the operator accepts that.
"""

import os
import random
import subprocess

import pytest
from file_damage import DAMAGES, GROUP_DAMAGES, GROUPS, MOMENTS, Scene
from loop_disk import LoopDisk, why_not
from recovery_scenes import fill
from scenes import MiB, read, read_all, write

from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.server import missing_service

pytestmark = pytest.mark.processes

REDUNDANCIES = ("3", "2:1", "1")
SEED = int(os.environ.get("SHEEPDOG_DAMAGE_SEED", "1"))
SAMPLE = 7


def scene_with(fresh_cluster, redundancy, *words):
    cluster = fresh_cluster(1 if redundancy == "1" else 3, redundancy=redundancy, options=("-l", "dst=stdout"))
    if not cluster.thin:
        pytest.skip("only a thin store verifies its own files")
    return Scene(cluster, f"{SEED} {redundancy} {words}")


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_files_of_the_store(fresh_cluster):
    """A pack that vanishes under a running node, and an index that is older than its packs."""
    scene = scene_with(fresh_cluster, "3")

    scene.round("obj/packs/N.pack", "deleted", "running")
    scene.round("obj/packs/index.db-wal", "empty", "killed")


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_the_log_and_the_side_files(fresh_cluster):
    """A crashed node lacks records or the end of its log, and its checksums are wrong, outdated or gone."""
    scene = scene_with(fresh_cluster, "3")

    scene.round("obj/packs/log", "cut short", "killed")
    scene.round("obj/packs/log.end", "deleted", "killed")
    scene.round("obj/packs/N.sums", "bit flipped", "stopped")
    scene.round("obj/packs/N.sums", "deleted", "running")


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_only_node_loses_its_log(fresh_cluster):
    """That costs nothing after a clean stop. After a crash, the node starts only when the operator accepts the loss."""
    scene = scene_with(fresh_cluster, "1")

    scene.group_round("checksums and write logs", "deleted", "stopped")
    assert not scene.lost
    scene.group_round("log of the disk", "deleted", "killed")
    assert scene.accepted_loss


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_groups_of_files_after_a_crash_of_all_nodes(fresh_cluster):
    """First the node may not open some of its files, and replaces none. Then it loses several at once."""
    scene = scene_with(fresh_cluster, "3")
    scene.end("all killed")
    for name in ("obj/packs/index.db", "obj/packs/log", "metadata"):
        assert f"{name}: Permission denied" in scene.start_without_access(name)
    scene.start()
    assert not list(scene.victim.directory.glob("obj/packs/damaged-*"))

    scene.group_round("write logs and manifest", "deleted", "all killed")
    scene.group_round("epochs", "zero-filled", "all killed")


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_files_with_a_bad_inode(fresh_cluster):
    """The node names the file and the real cause, and replaces nothing. Then the file system is repaired."""
    if (reason := why_not()) is not None:
        missing_service(reason)
    cluster = fresh_cluster(1, redundancy="1", thin=True, options=("-l", "dst=stdout"))
    (sheep,), data = cluster.sheep, b"x" * MiB
    cluster.stop(0)
    former = sheep.directory.rename(sheep.directory.with_name("former"))
    with LoopDisk(sheep.directory, 1 << 30) as disk:
        subprocess.run(["cp", "-a", f"{former}/.", disk.place], check=True)
        cluster.restart(0)
        cluster.format()
        cluster.dog("vdi", "create", "disk", "4M")
        write(cluster, "disk", 0, data)
        cluster.kill(0)
        files = sorted(disk.place.glob("obj/packs/*"))

        for name in ("obj/packs/index.db", "obj/packs/index.db-wal", "copies"):
            with disk.with_bad_inode(name):
                ended = subprocess.run(sheep.process.args, capture_output=True, text=True, timeout=60, check=False)
            said = ended.stdout + ended.stderr
            assert ended.returncode == 1 and "Bad message" in said, said
            assert not any(words in said for words in ("Traceback", "is missing", "chown")), said
            assert set(disk.place.glob("obj/packs/*")) <= set(files)

        cluster.restart(0)
        assert read(cluster, "disk", 0, MiB) == data
        cluster.stop(0)


@pytest.mark.soak
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("how", GROUP_DAMAGES)
@pytest.mark.parametrize("moment", ["all killed", "killed", "shut down"], ids=lambda words: words.replace(" ", "_"))
@pytest.mark.parametrize("redundancy", ["3", "2:1"])
def test_every_group(fresh_cluster, redundancy, moment, how):
    """Each group of files in turn. ``SHEEPDOG_DAMAGE_FILES`` limits that to the groups with that text."""
    scene = scene_with(fresh_cluster, redundancy, moment, how)
    for group in GROUPS:
        if os.environ.get("SHEEPDOG_DAMAGE_FILES", "") in group:
            scene.group_round(group, how, moment)


@pytest.mark.slow
def test_unreadable_metadata_after_an_outage(fresh_cluster):
    """The first node to return can read neither the file nor its copy. It gets both from the others."""
    cluster = fresh_cluster(3, redundancy="3", thin=True)
    cluster.format()
    cluster.dog("vdi", "create", "--label", "kept=yes", "disk", "4M")
    paths = [cluster.sheep[0].directory / name for name in ("metadata", "copies/metadata")]
    for number in range(3):
        cluster.pause(number)
    for number in range(3):
        cluster.kill(number)
    for path in paths:
        path.unlink()
        path.mkdir()

    for number in range(3):
        cluster.restart(number, wait=False)
    wait_until(lambda: not cluster.dog("cluster", "health", check=False).returncode, "health", timeout_s=90)
    write(cluster, "disk", 0, b"data")

    assert cluster.dog("vdi", "label", "disk").stdout == b"kept=yes\n"
    wait_until(lambda: all(path.is_file() and b"kept" in path.read_bytes() for path in paths), "new files")


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("redundancy", ["3", "2:1"])
def test_writes_that_meet_wrong_bits(fresh_cluster, redundancy):
    """No read or scrub has found them before. Each node has its turn, so one is the primary of the volume's inode."""
    scene = scene_with(fresh_cluster, redundancy)
    for sheep in scene.cluster.sheep:
        scene.victim = sheep
        for of_data in (False, True):
            scene.snapshot()
            scene.flip_blocks(of_data=of_data)
            scene.write()
            scene.check()

    assert "could not release" not in "".join(sheep.log_path.read_text() for sheep in scene.cluster.sheep)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_advice_with_one_replica(fresh_cluster):
    """Health names the volume. Putting the pack back restores it, and deleting the volume ends the finding too."""
    cluster = fresh_cluster(1, redundancy="1", thin=True)
    cluster.format()
    packs = cluster.sheep[0].directory / "obj/packs"
    cluster.dog("vdi", "create", "hit", "4M")
    kept = fill(cluster, "kept", 1, size=4 * MiB)

    def says(words):
        wait_until(lambda: words in cluster.dog("cluster", "health", check=False).stdout.decode(), words, timeout_s=90)

    def restart(change):
        cluster.stop(0)
        change()
        cluster.restart(0)

    restart(lambda: None)  # the next shard goes to a new pack
    write(cluster, "hit", 0, b"x" * MiB)
    pack = next(shard for shard in cluster.packed(0) if shard.read_bytes()[:1] == b"x").place(0)[0]
    away = packs.parent.parent.parent / "away"

    restart(lambda: pack.rename(away))
    says("no node has all data of hit")
    restart(lambda: away.rename(pack))
    says("healthy")
    assert read(cluster, "hit", 0, MiB) == b"x" * MiB

    restart(pack.unlink)
    says("no node has all data of hit")
    cluster.dog("vdi", "delete", "hit")
    says("healthy")
    assert read_all(cluster, "kept") == kept


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("redundancy", "rounds"), [("3", 3), *((one, SAMPLE) for one in REDUNDANCIES)])
def test_a_sample(fresh_cluster, redundancy, rounds):
    """Some files, damages and moments, chosen by the seed."""
    scene, chance = scene_with(fresh_cluster, redundancy), random.Random(f"{SEED} {redundancy}")
    for kind in chance.sample(scene.kinds(), SAMPLE)[:rounds]:
        scene.round(kind, chance.choice(DAMAGES), chance.choice(MOMENTS))


@pytest.mark.soak
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("how", DAMAGES, ids=lambda words: words.replace(" ", "_"))
@pytest.mark.parametrize("moment", MOMENTS, ids=lambda words: words.replace(" ", "_"))
@pytest.mark.parametrize("redundancy", REDUNDANCIES)
def test_every_file(fresh_cluster, redundancy, moment, how):
    """Each kind of file in turn. ``SHEEPDOG_DAMAGE_FILES`` limits that to the kinds with that text in their names."""
    scene = scene_with(fresh_cluster, redundancy, moment, how)
    kinds = [kind for kind in scene.kinds() if os.environ.get("SHEEPDOG_DAMAGE_FILES", "") in kind]

    assert kinds
    for kind in kinds:
        scene.round(kind, how, moment)
