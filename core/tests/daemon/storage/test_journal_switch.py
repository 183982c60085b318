"""What a power loss leaves of the undo state while a journal changes to its other file."""

import itertools

import pytest

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.storage.journal import Journal
from sheepdog.daemon.data.storage.journal_files import SMALL_WRITES, read_entries
from sheepdog.daemon.data.storage.undo_memory import CodedChange, Record, UndoMemory

PRIMARY = 7 << 32
OLD, NEW = ((0, b"o" * 4096),), ((0, b"n" * 4096),)


@pytest.mark.parametrize("moment", ["before the snapshot", "after the snapshot"])
def test_the_records_are_those_of_the_logged_changes(tmp_path, monkeypatch, moment):
    """A record without its new bytes would count a change as made, and a missing one would prevent its rollback."""
    journal, found = Journal(str(tmp_path), 1 << 20, name=SMALL_WRITES), []
    carry = journal._carry

    def replay():
        found.append(UndoMemory())
        for entry in read_entries(str(tmp_path), SMALL_WRITES, None):
            found[-1].take(entry)

    def carry_slowly(file):
        if (cleaner := journal._cleaner) is not None:
            cleaner.join()
        replay()
        carry(file)
        replay()

    monkeypatch.setattr(journal, "_carry", carry_slowly)
    for count in itertools.takewhile(lambda _: not found, itertools.count(1)):
        record = Record(PRIMARY | count, 1, 1, ShardKey(count, 0), OLD, ())
        numbers = journal.add_coded([CodedChange(record, 1, NEW)], [True])
        journal.commit()
        journal.applied(*numbers)
    journal.finish()

    assert set(found[moment == "after the snapshot"].records) == set(range(1, count))
