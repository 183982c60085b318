"""Placement by disk class, and what an epoch records for it."""

import pytest

from sheepdog.errors import ProtocolError
from sheepdog.model.disk_classes import ClassMap, Move
from sheepdog.model.epochs import EpochRecord
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.node import Node, NodeId
from sheepdog.model.placement import Placing
from sheepdog.model.ring import Ring

NODES = tuple(Node(NodeId.of(f"10.0.0.{number + 1}", 7000), zone=number // 2, space=1 << 40) for number in range(10))
PLACING = Placing({8: 7}, {7: "ssd"})


def ring(*ssd: int, to: Move | None = None) -> Ring:
    return Ring(NODES, ClassMap({"ssd": {NODES[number].id.text: 1 << 30 for number in ssd}}, {7: to} if to else {}))


@pytest.mark.parametrize("ssd", [(), (0,), (0, 1), (0, 1, 2), (0, 2, 4), (0, 3, 4, 7, 8)])
@pytest.mark.parametrize("copies", [1, 3, 6])
def test_a_class_never_lowers_the_redundancy(ssd, copies):
    """Its zones come first, and other zones make up for those that it lacks."""
    classed, own = ring(*ssd), len({NODES[number].zone for number in ssd})
    for index in range(100):
        nodes = PLACING.nodes_of(classed, data_oid(8, index), copies)

        assert len({node.zone for node in nodes}) == len(nodes) == min(copies, 5)
        assert {node.id for node in nodes[:own]} <= {NODES[number].id for number in ssd}


def test_other_objects_keep_their_place():
    """Inodes, volumes without a class, and those that were moved out of theirs."""
    classic = Ring(NODES)
    for oid in (inode_oid(7), data_oid(9, 0), data_oid(9, 1)):
        assert PLACING.nodes_of(ring(0, 2, 4), oid, 3) == classic.holders(oid, 3)
    assert PLACING.nodes_of(ring(0, 2, 4, to=Move("", 2)), data_oid(8, 5), 3) == classic.holders(data_oid(7, 5), 3)


def test_epoch_record():
    """It has the original's bytes unless classes are in use."""
    record = EpochRecord(NODES, 1234, ring(0, 2, to=Move("", 9)).classes)

    assert EpochRecord.unpack(record.pack()) == record
    assert len(EpochRecord(NODES, 1234).pack()) == 80 * len(NODES) + 8
    with pytest.raises(ProtocolError):
        EpochRecord.unpack(record.pack()[-20:])
