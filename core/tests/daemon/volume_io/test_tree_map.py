"""The stored B-tree of a hypervolume, through splits, failed writes and crashes."""

import copy
import random
from collections import defaultdict

import pytest

from sheepdog.daemon.data.volume_io import tree_map
from sheepdog.daemon.data.volume_io.tree_map import TreeMap
from sheepdog.model import btree
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import BTREE_COUNTER_OFFSET, MAP_OFFSET, InodeHeader
from sheepdog.wire.results import Result

pytestmark = pytest.mark.anyio

VID = 7


@pytest.fixture
def anyio_backend():
    return "asyncio"


class Objects:
    """Remembers its state after each write. With a chance, a write fails, before or after it has taken effect."""

    def __init__(self, objects=None, chance=None):
        self.objects = objects or defaultdict(bytearray)
        self.states = []
        self.written_bytes = 0
        self._chance = chance

    def submit_read(self, oid, offset, length, done, **_):
        done(0, bytes(self.objects[oid][offset : offset + length]).ljust(length, b"\0"))

    def submit_create(self, oid, offset, data, done, **_):
        self.objects.pop(oid, None)
        self.submit_write(oid, offset, data, done)

    def submit_write(self, oid, offset, data, done, **_):
        fails = self._chance is not None and self._chance.random() < 0.1
        if not fails or self._chance.random() < 0.5:
            self.objects[oid] = self.objects[oid].ljust(offset, b"\0")
            self.objects[oid][offset : offset + len(data)] = data
        self.written_bytes += len(data)
        if self._chance is not None:
            self.states.append(copy.deepcopy(self.objects))
        done(Result.EIO if fails else 0, None)

    async def load(self, *, thin=True):
        counter = self.objects[inode_oid(VID)][BTREE_COUNTER_OFFSET : BTREE_COUNTER_OFFSET + 4]
        header = InodeHeader(name=b"tree", vdi_id=VID, btree_counter=int.from_bytes(counter, "little"))
        return await TreeMap.load(self, header, thin=thin)

    def lookup(self, index):
        root = btree.BtreeNode.unpack(self.objects[inode_oid(VID)][MAP_OFFSET:])
        return btree.run(btree.lookup(root, index), self.objects.__getitem__)


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 6))])
async def test_no_stored_entry_is_lost(monkeypatch, seed):
    """After any write, failed or not, the tree has every stored entry, and a node can continue from there."""
    monkeypatch.setattr(tree_map, "SMALL_LEAF_ENTRIES", 4)
    chance = random.Random(seed)
    io, known = Objects(chance=chance), {}
    tree = await io.load()
    for _ in range(120):
        changes = {chance.randrange(400): chance.choice([VID, VID, 0]) for _ in range(chance.randrange(1, 4))}
        results, io.states = {}, []
        known = {index: owner for index, owner in known.items() if index not in changes}
        tree.store(changes, results.update)
        for state in io.states:
            crashed = Objects(state)
            owners = (await crashed.load()).owners
            assert all(owners[index] == crashed.lookup(index) == owner for index, owner in known.items())
        if io.states and chance.random() < 0.2:
            io = Objects(chance.choice(io.states), chance)
            tree = await io.load()
        elif not any(results.values()):
            known |= changes

    assert len(tree._leaves) > 10


@pytest.mark.parametrize("thin", [True, False])
async def test_the_cost_of_an_entry(thin):
    """A thin cluster writes one small leaf for a new entry in a tree of any size. A classic tree stays one leaf."""
    chance, io = random.Random(0), Objects()
    tree = await io.load(thin=thin)
    for _ in range(250):
        tree.store({chance.getrandbits(32): VID for _ in range(40)}, dict)
    io.written_bytes = 0
    for _ in range(100):
        tree.store({chance.getrandbits(32): VID}, dict)

    assert (io.written_bytes < 100 * (16 << 10)) == bool(tree._leaves) == thin
    assert len((await io.load()).owners) == 10_100
