"""Thin clusters: space and traffic follow what was written, through snapshots, failures and the conversion."""

import json
import random

import pytest
from load import Load
from on_disk import allocated, shards
from recovery_scenes import fill, in_place, same_everywhere, wipe
from scenes import KiB, MiB, pattern, read_all, refused, vid_of_name, volume
from thrift import wait_patiently

from sheepdog.client import admin
from sheepdog.model.ids import data_oid, index_of, is_data, vid_of
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.wire.extensions import THIN, ThinOrder
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result

pytestmark = [pytest.mark.processes, pytest.mark.slow]

BLOCK = 4 * KiB
SLACK = 512 * KiB  # inodes, ledgers and the extent trees of the file system


def taken(cluster, *indexes):
    """Bytes that the file system has allocated to the packs of these sheep, by default of all that run."""
    total = 0
    for index in indexes or [sheep.index for sheep in cluster.live]:
        directories = {shard.directory for shard in cluster.packed(index)}
        total += allocated(path for one in directories for path in one.glob("*.pack"))
    return total


def sent(cluster):
    """Bytes that the sheep have sent in answer to each other."""
    total = 0
    for sheep in cluster.live:
        with cluster.connect(sheep.index) as connection:
            body = connection.request(Op.STAT, data_length=admin.STATS_BYTES).body
        total += admin.unpack_counters(body).peer_sent_bytes
    return total


def scatter(cluster, name, content, count, seed):
    """Writes ``count`` random blocks, and returns the new content."""
    content, chance = bytearray(content), random.Random(seed)
    with volume(cluster, name, node=cluster.live[0].index) as opened:
        for block in chance.sample(range(len(content) // BLOCK), count):
            data = content[block * BLOCK : (block + 1) * BLOCK] = chance.randbytes(BLOCK)
            opened.write(block * BLOCK, data)
    return bytes(content)


def history(cluster, name, size, snapshots):
    """A full volume with a few writes after each snapshot. Returns tag -> content; the empty tag is the volume."""
    contents, content = {}, fill(cluster, name, 1, size=size)
    for number in range(snapshots):
        cluster.dog("vdi", "snapshot", "-s", f"s{number}", name)
        contents[f"s{number}"] = content
        content = scatter(cluster, name, content, 16, number)
    return {**contents, "": content}


def check(cluster, name, contents, node=0):
    for tag, content in contents.items():
        assert read_all(cluster, name, node=node, tag=tag) == content, tag


def test_a_returning_host_fetches_only_the_changes(fresh_cluster):
    """This includes objects that a snapshot has created meanwhile."""
    cluster = fresh_cluster(3, redundancy="3", thin=True)
    cluster.format()
    content = fill(cluster, "disk", 1, size=32 * MiB)
    cluster.kill(2)
    cluster.wait_recovered()
    content = scatter(cluster, "disk", content, 16, 1)
    cluster.dog("vdi", "snapshot", "-s", "away", "disk")
    contents = {"away": content, "": scatter(cluster, "disk", content, 16, 2)}
    before = sent(cluster)

    cluster.restart(2)
    cluster.wait_recovered()

    assert 32 * BLOCK <= sent(cluster) - before < 20 * 32 * BLOCK
    check(cluster, "disk", contents, node=2)
    wait_patiently(lambda: taken(cluster, 2) < taken(cluster, 0) + SLACK, "the old replicas to be removed")


@pytest.mark.parametrize("redundancy", ["3", "2:1"])
def test_a_replaced_disk_needs_no_more_space(fresh_cluster, redundancy):
    """The new disk shares the blocks of snapshots again, and keeps the space of a preallocated volume."""
    cluster = fresh_cluster(3, redundancy=redundancy, driver="local", thin=True)
    cluster.format()
    contents = history(cluster, "disk", 8 * MiB, 3)
    unreserved = taken(cluster, 2)
    cluster.dog("vdi", "create", "-P", "reserved", "8M")
    before = taken(cluster, 2)
    assert before - unreserved >= 8 * MiB // cluster.needed

    cluster.kill(2)
    wipe(cluster, 2)
    cluster.wait_members()
    cluster.restart(2)
    in_place(cluster, 3)

    assert abs(taken(cluster, 2) - before) < SLACK
    cluster.kill(0)
    cluster.wait_members()
    check(cluster, "disk", contents, node=2)


def test_sharing_survives_a_move_between_disks(fresh_cluster):
    """All generations of an object move to the same disk."""
    cluster = fresh_cluster(1, thin=True, disks=())
    cluster.format()
    contents = history(cluster, "disk", 32 * MiB, 2)
    before = taken(cluster)
    disks = [cluster.base / "disk0a", cluster.base / "disk0b"]

    def moved():
        return allocated(path for disk in disks for path in disk.rglob("*.pack"))

    cluster.dog("node", "md", "plug", ",".join(map(str, disks)), input=b"yes\n")
    cluster.wait_recovered()
    check(cluster, "disk", contents)
    assert moved() > 0
    wait_patiently(lambda: moved() + taken(cluster) < before + SLACK, "the moved blocks to be freed")
    check(cluster, "disk", contents)


@pytest.mark.parametrize("redundancy", ["2", "2:1"])
def test_conversion(fresh_cluster, redundancy):
    """Guests keep writing, and a host that is down during the conversion follows when it returns."""
    cluster = fresh_cluster(4, redundancy=redundancy, thin=False)
    cluster.format()
    contents = history(cluster, "old", 8 * MiB, 2)
    assert b"classic" in cluster.dog("cluster", "thin").stdout
    cluster.dog("cluster", "thin", "convert", input=b"no\n", check=False)
    assert not json.loads(cluster.dog("cluster", "info", "--json").stdout)["thin"]

    with Load(cluster, "guest", guests=2, size=MiB) as load:
        cluster.kill(3)
        cluster.wait_members()
        cluster.dog("cluster", "thin", "convert", input=b"yes\n")
        cluster.dog("vdi", "snapshot", "guest0")
        load.progress()
        cluster.restart(3)
        cluster.wait_members()
        cluster.wait_recovered()
        load.progress()

    load.verify()
    assert not load.refusals()
    status = json.loads(cluster.dog("cluster", "thin", "--json", node=3).stdout)
    assert status == {"thin": True, "objects_left": {sheep.address: 0 for sheep in cluster.sheep}}
    in_place(cluster, cluster.shards)
    assert not [one for index in range(4) for one in shards(cluster, index).values() if not one.packed]
    check(cluster, "old", contents, node=3)
    load.disconnect()


def test_a_cancelled_conversion_stops(fresh_cluster):
    """The nodes move nothing while the job is cancelled, also after a restart, and finish when it is resumed."""
    cluster = fresh_cluster(1, setup="classic", thin=False)
    cluster.format()
    contents = {"": fill(cluster, "disk", 1, size=16 * MiB)}
    cluster.dog("node", "recovery", "set-throttle", "1", "600000")
    with cluster.connect(0) as connection:
        connection.request(THIN, variant=bytes([ThinOrder.CONVERT]), data_length=256)

    def left():
        return sum(json.loads(cluster.dog("cluster", "thin", "--json").stdout)["objects_left"].values())

    assert b"cancelled" in cluster.dog("cluster", "jobs", "--cancel", "thin-conversion").stdout
    cluster.kill(0)
    cluster.restart(0)
    cluster.wait_recovered()
    assert left()

    cluster.dog("node", "recovery", "set-throttle", "0", "0")
    cluster.dog("cluster", "jobs", "--resume", "thin-conversion")
    cluster.dog("cluster", "jobs", "--wait", "thin-conversion")
    assert not left()
    check(cluster, "disk", contents)


def test_conversion_needs_recovery(fresh_cluster):
    """The command would otherwise wait for ever."""
    cluster = fresh_cluster(1, setup="classic", thin=False)
    cluster.format()
    cluster.dog("cluster", "recover", "disable")

    assert "dog cluster recover enable" in refused(cluster, 1, "cluster", "thin", "convert", "-f")


def test_a_dog_that_computes_the_classic_placement_writes_nothing(fresh_cluster):
    """The original's ``dog vdi check`` would create the replicas that it misses, on nodes that must not have them."""
    cluster = fresh_cluster(2, redundancy="1", setup="classic", thin=True)
    cluster.format()
    contents = {"disk": fill(cluster, "disk", 1, size=4 * MiB)}
    oid = data_oid(vid_of_name(cluster, "disk"), 0)
    (holder,) = cluster.census()[oid, -1]

    with cluster.connect(1 - holder) as connection:
        response = connection.request(
            Op.CREATE_AND_WRITE_PEER, epoch=cluster.epoch(holder), oid=oid, copies=1, body=bytes(BLOCK)
        )

    assert response.result == Result.INVALID_PARMS and cluster.census()[oid, -1] == [holder]
    same_everywhere(cluster, contents)


# ---- on a shared cluster. These come last, because it runs until the module ends.


@pytest.fixture(scope="module")
def cluster(start_cluster):
    """More hosts than replicas, so that placement matters."""
    cluster = start_cluster(4, redundancy="2", thin=True)
    cluster.format()
    return cluster


@pytest.mark.parametrize(("redundancy", "stored_per_block"), [("2", 2), ("2:1", 3)])
def test_space_follows_the_writes(cluster, redundancy, stored_per_block):
    """Scattered writes take their blocks, before and after a snapshot, and deleting gives the space back."""
    name, before = f"scattered{stored_per_block}", taken(cluster)
    cluster.dog("vdi", "create", "-c", redundancy, name, "16M")
    limit = 2 * 64 * BLOCK * stored_per_block + SLACK

    first = scatter(cluster, name, bytes(16 * MiB), 64, 1)
    assert taken(cluster) - before < limit
    cluster.dog("vdi", "snapshot", "-s", "first", name)
    second = scatter(cluster, name, first, 64, 2)
    assert taken(cluster) - before < 2 * limit
    check(cluster, name, {"first": first, "": second}, node=3)

    cluster.dog("vdi", "delete", "-s", "first", name)
    check(cluster, name, {"": second})
    cluster.dog("vdi", "delete", name)
    wait_patiently(lambda: taken(cluster) - before < SLACK, "the space to be free")


def test_deleting_a_snapshot_frees_its_own_blocks(cluster):
    """Its neighbors keep theirs."""
    content = fill(cluster, "middle", 1, size=8 * MiB)
    contents = {}
    for number, tag in enumerate(("old", "middle", "new")):
        with volume(cluster, "middle") as opened:
            opened.write(3 * MiB, pattern(10 + number, 2 * MiB))
        cluster.dog("vdi", "snapshot", "-s", tag, "middle")
        contents[tag] = content[: 3 * MiB] + pattern(10 + number, 2 * MiB) + content[5 * MiB :]
    before = taken(cluster)

    cluster.dog("vdi", "delete", "-s", "middle", "middle")

    wait_patiently(lambda: before - taken(cluster) > 4 * MiB - SLACK, "the space to be free")
    del contents["middle"]
    check(cluster, "middle", contents)


@pytest.mark.parametrize("words", [("-P",), ("-P", "-n")], ids=["clone", "copy"])
def test_a_preallocated_clone_has_all_its_space(cluster, words):
    """This includes the unwritten blocks of objects that it copies."""
    name = f"sparse{len(words)}"
    cluster.dog("vdi", "create", name, "8M")
    content = scatter(cluster, name, bytes(8 * MiB), 1, 1)
    cluster.dog("vdi", "snapshot", "-s", "base", name)
    before = taken(cluster)

    cluster.dog("vdi", "clone", *words, "-s", "base", name, f"{name}-clone")

    assert taken(cluster) - before > 2 * 8 * MiB - SLACK
    check(cluster, f"{name}-clone", {"": content})


def test_the_scrub_repairs_a_shared_block(cluster):
    """One bad byte on the disk is in a snapshot and in its volume. Both are repaired, and share their blocks again."""
    contents = history(cluster, "rotten", 4 * MiB, 1)
    key = (data_oid(vid_of_name(cluster, "rotten"), 0), -1)
    holder = cluster.census()[key][0]
    at = next(at for at in range(0, 4 * MiB, BLOCK) if contents[""][at] == contents["s0"][at])
    shards(cluster, holder)[key].flip(at)
    space, traffic = taken(cluster, holder), sent(cluster)

    cluster.dog("node", "scrub", "start", "-R", "1000", node=holder)

    def repaired():
        status = json.loads(cluster.dog("node", "scrub", "status", "--json", node=holder).stdout)
        return status["repaired"] == 2 and not status["running"]

    wait_patiently(repaired, "both replicas to be repaired")
    assert shards(cluster, holder)[key].read_bytes() == contents[""]
    assert sent(cluster) - traffic < MiB
    wait_patiently(lambda: taken(cluster, holder) - space < SLACK, "the space of the bad replicas to be free")
    check(cluster, "rotten", contents, node=holder)


def test_generations_stay_together_and_clones_spread(cluster):
    """This also holds for objects that are first written after all sheep have restarted."""
    cluster.dog("vdi", "create", "template", "128M")

    def placed(name):
        with volume(cluster, name) as opened:
            for offset in range(0, opened.size, 4 * MiB):
                opened.write(offset, name.encode().ljust(BLOCK))
        vid, census = vid_of_name(cluster, name), cluster.census()
        return {index_of(oid): holders for (oid, _), holders in census.items() if is_data(oid) and vid_of(oid) == vid}

    first = placed("template")
    cluster.dog("vdi", "snapshot", "-s", "base", "template")
    cluster.dog("vdi", "clone", "-s", "base", "template", "clone")
    cluster.dog("cluster", "shutdown")
    wait_until(lambda: not cluster.live, "all sheep to end")
    for sheep in cluster.sheep:
        cluster.restart(sheep.index, wait=False)
    cluster.wait_recovered()

    assert len(first) == 32 and placed("template") == first
    assert placed("clone") != first
    in_place(cluster, 2)
