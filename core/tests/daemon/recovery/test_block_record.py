"""The record of changed blocks gives an asker every change, or says that it cannot."""

from sheepdog.daemon.recovery import block_record
from sheepdog.daemon.recovery.block_record import OFFSET_MAX, WHOLE, BlockRecord, blocks_of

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
