"""The record of changed blocks gives an asker every change, or says that it cannot."""

import random

import pytest

from sheepdog.daemon.repair.recovery.records import block_record
from sheepdog.daemon.repair.recovery.records.block_record import OFFSET_MAX, WHOLE, BlockRecord, add_changes, blocks_of

EPOCH = 5


def answer(record, after, unfinished=()):
    record.cut(EPOCH, unfinished)
    return record.page(EPOCH - 1, after)


def test_a_range_covers_each_block_that_it_touches():
    """Beyond the limit, it stands for the whole object."""
    assert [blocks_of(0, 4096), blocks_of(4095, 2), blocks_of(8192, 1)] == [0b1, 0b11, 0b100]
    assert blocks_of(OFFSET_MAX, 1) == WHOLE


def test_an_unfinished_change_is_reported_again():
    """The asker may have read that block from a node that did not have the write yet."""
    record = BlockRecord(EPOCH)
    record.add([(1, 0b1), (2, 0b1), (1, 0b100)])

    first, after = answer(record, 0, unfinished=[2])
    second, after = answer(record, after)

    assert (first, second, answer(record, after)[0]) == ({1: 0b101, 2: 0b1}, {2: 0b1}, {})


def test_it_knows_nothing_of_earlier_epochs():
    """An empty answer would claim that nothing has changed."""
    assert BlockRecord(EPOCH).page(EPOCH - 2, 0) is None


def test_a_full_record_fails_only_those_who_lack_what_it_has_dropped(monkeypatch):
    """An asker that has kept up continues by block."""
    monkeypatch.setattr(block_record, "OBJECTS_MAX", 2)
    record = BlockRecord(EPOCH)
    record.add([(1, 1), (2, 1)])
    _, after = answer(record, 0)

    record.add([(3, 1)])

    assert answer(record, after)[0] == {3: 1}
    assert answer(record, 0) is None


@pytest.mark.parametrize("objects", [8, 40, 41, 100])
def test_an_object_counts_once(objects, monkeypatch):
    """Only the number of changed objects fills the record. Askers at any pace get every block, or learn of the gap."""
    monkeypatch.setattr(block_record, "OBJECTS_MAX", 40)
    monkeypatch.setattr(block_record, "PAGE", 4)
    dice, record = random.Random(objects), BlockRecord(EPOCH)
    afters, lacking = dict.fromkeys((1, 7, 300, 2000), 0), {pace: {} for pace in (1, 7, 300, 2000)}
    for turn in range(1, 2001):
        change = [(dice.randrange(objects), 1 << dice.randrange(256))]
        record.add(change)
        if record.is_full:
            record.cut(EPOCH, ())
        for pace in list(afters):
            add_changes(lacking[pace], change)
            if turn % pace:
                continue
            record.cut(EPOCH, ())
            got = {}
            while afters[pace] < record.number - 1 and (page := record.page(EPOCH - 1, afters[pace])):
                add_changes(got, page[0].items())
                afters[pace] = page[1]
            if afters[pace] < record.number - 1:
                del afters[pace]
            else:
                assert [oid for oid, blocks in lacking[pace].items() if blocks & ~got.get(oid, 0)] == []
                lacking[pace] = {}

    assert record.has_overflowed == (objects > 40) == (2000 not in afters)
    assert 1 in afters
