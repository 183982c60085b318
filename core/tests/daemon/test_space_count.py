"""The arithmetic of the space of volumes."""

import random
from array import array
from itertools import pairwise

import pytest

from sheepdog.daemon.control.admin.space_count import SHARD, ShardSizes
from sheepdog.daemon.repair.census.map_steps import advance, families, step
from sheepdog.daemon.vdi_table import VdiTable
from sheepdog.model.ids import data_oid
from sheepdog.model.vdi_state import VdiState


@pytest.mark.parametrize("seed", range(10))
def test_steps(seed):
    """In any order of the volumes, the steps give the same figures as the whole maps, and lead back to these maps."""
    rng = random.Random(seed)
    maps = {0: array("I")}
    for vid in range(1, 15):
        owners = maps[vid] = maps[rng.randrange(vid)] + array("I", [0] * rng.choice((1, 17, 5000)))
        for _ in range(rng.randrange(12)):
            owners[rng.randrange(-min(9, len(owners)), min(9, len(owners)))] = rng.choice((0, vid, vid))
    living = rng.sample(range(1, 15), 10)
    named = {vid: {data_oid(owner, index) for index, owner in enumerate(maps[vid]) if owner} for vid in living}
    sizes = {oid: (rng.randrange(1 << 31), rng.randrange(1 << 20)) for oid in set().union(*named.values())}
    listed = b"".join(SHARD.pack(oid, *both) for oid, both in sizes.items())

    steps = {vid: step(maps[before].tobytes(), maps[vid].tobytes()) for before, vid in pairwise([0, *living])}
    found = dict(ShardSizes([listed] * 3).by_map(steps))

    for count, vid in enumerate(living, 1):
        alone = named[vid].difference(*(named[other] for other in living if other != vid))
        assert found[vid] == (sum(sizes[oid][0] for oid in named[vid]), sum(sizes[oid][1] for oid in alone))
        assert advance(b"", list(steps.values())[:count]).rstrip(b"\0") == maps[vid].tobytes().rstrip(b"\0")


@pytest.mark.slow
def test_many_snapshots():
    """The steps of 1,000 snapshots with 50 million map entries hold only the 100,000 objects."""
    rng = random.Random(0)
    owners, before, steps = array("I", [1] * 50_000), b"", {}
    for vid in range(1, 1002):
        for index in rng.sample(range(len(owners)), 50):
            owners[index] = vid
        steps[vid], before = step(before, owners.tobytes()), owners.tobytes()
    listed = b"".join(SHARD.pack(oid, 4096, 0) for one in steps.values() for oid in one.added)

    found = dict(ShardSizes([listed] * 3).by_map(steps))

    assert len(listed) == 100_000 * SHARD.size
    assert set(found.values()) == {(50_000 * 4096, 0)}


def test_missing_object():
    """Only the volumes that name an object without shards have no figures."""
    maps = [array("I", owners).tobytes() for owners in ([], [1, 0], [1, 2], [1, 2], [1, 4])]
    steps = {vid: step(*pair) for vid, pair in enumerate(pairwise(maps), 1)}
    listed = SHARD.pack(data_oid(1, 0), 8192, 8192) + SHARD.pack(data_oid(4, 1), 4096, 4096)

    assert dict(ShardSizes([listed]).by_map(steps)) == {1: (8192, 0), 4: (12288, 4096)}


def test_families():
    """Relatives follow each other and have one root, even if their common ancestor is deleted or unknown."""
    table = VdiTable()
    for vid, parent in {1: 0, 2: 0, 3: 1, 4: 2, 5: 1, 6: 3, 7: 99, 8: 99}.items():
        table.put(VdiState(vid, copies=1, parent_vid=parent))
        table.use(vid)
    table.mark_deleted(1)

    found = families(table.picture())

    assert list(found.items()) == [(5, 1), (3, 1), (6, 1), (2, 2), (4, 2), (8, 99), (7, 99)]
