"""The client's B-tree of a hypervolume, when the client dies between two writes."""

import copy
import random
from functools import partial

from sheepdog.client import tree_map
from sheepdog.model import btree
from sheepdog.model.inode import BTREE_COUNTER_OFFSET, MAP_OFFSET, InodeHeader

INODE = 0


class Inode:
    """Remembers the stored objects after each write."""

    def __init__(self, objects):
        self.objects, self.states = objects, []
        self.buffer = bytearray(objects[INODE])
        counter = int.from_bytes(self.buffer[BTREE_COUNTER_OFFSET : BTREE_COUNTER_OFFSET + 4], "little")
        self.header = InodeHeader(name=b"tree", vdi_id=7, btree_counter=counter)

    def write(self, data, *, offset=0, flags=0):
        self.objects[INODE][offset : offset + len(data)] = data
        self.states.append(copy.deepcopy(self.objects))

    def read_node(self, oid, length):
        return bytearray(self.objects[oid])

    def write_node(self, oid, data, *, create, flags=0):
        self.objects[oid] = bytes(data)
        self.states.append(copy.deepcopy(self.objects))


def test_no_stored_entry_is_lost(monkeypatch):
    """After any write the tree lists every stored entry once, and another client can continue from there."""
    monkeypatch.setattr(tree_map, "insert", partial(btree.insert, leaf_entries_max=4))
    chance, known = random.Random(1), {}
    objects = {INODE: bytearray(MAP_OFFSET) + btree.BtreeNode().pack()}
    for _ in range(200):
        inode, index, owner = Inode(objects), chance.randrange(150), chance.randrange(1, 9)
        known.pop(index, None)
        tree_map.TreeMap(inode).store(index, owner)
        for state in inode.states:
            found = tree_map.TreeMap(Inode(state))
            assert [entry for entry in found.items() if entry[0] != index] == sorted(known.items())
            assert all(found.get(other) == known[other] for other in known)
        assert found.get(index) == owner
        objects = chance.choice(inode.states)
        known = dict(tree_map.TreeMap(Inode(objects)).items())

    assert len(objects) > 20
