"""The decision on an interrupted erasure-coded change, from the undo records of its nodes."""

from __future__ import annotations

import itertools

import pytest

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects.undo_decisions import Resolve, state_in
from sheepdog.daemon.data.storage.undo_memory import Record, UndoMemory
from sheepdog.model.ids import data_oid
from sheepdog.model.node import NodeId

OID, EPOCH, PRIMARY, COUNT = data_oid(7, 0), 3, 0x80000001, 5
NUMBER = PRIMARY << 32 | COUNT
NODES = tuple(NodeId(bytes(15) + bytes([number]), 7000) for number in (1, 2, 3))
WHOLE, TORN, UNTOUCHED = "whole", "torn", "untouched"


class Nodes:
    """``Members`` after a crash during one change, which each shard has as ``shards`` says."""

    epoch = EPOCH + 1

    def __init__(self, shards):
        self.memories, self.decisions = {node: UndoMemory() for node in NODES}, {}
        for index, (memory, shard) in enumerate(zip(self.memories.values(), shards, strict=True)):
            memory.mark(PRIMARY, COUNT)
            if shard != UNTOUCHED:
                record = Record(NUMBER, EPOCH, 1, ShardKey(OID, index), ((0, b"old"),), NODES, whole=shard == WHOLE)
                memory.note(record, COUNT)

    def ask(self, node, oid, number, done):
        done(0, state_in(self.memories[node], oid, number))

    def tell(self, node, decision, done):
        self.decisions[node] = decision.sequence, decision.stays
        done(0)


@pytest.mark.parametrize("shards", list(itertools.product((WHOLE, TORN, UNTOUCHED), repeat=3)), ids="-".join)
def test_a_change_stays_only_if_every_shard_has_all_of_it(shards):
    """A shard that has the record and only a part of the bytes does not fit the others."""
    nodes, results = Nodes(shards), []

    Resolve(nodes, OID, 2, results.append).start(list(NODES))

    stays = set(shards) == {WHOLE}
    touched = [node for node, shard in zip(NODES, shards, strict=True) if shard != UNTOUCHED]
    assert results == [0]
    assert nodes.decisions == dict.fromkeys(touched, (NUMBER, stays))
