"""The undo state that a replay restores from the entries of two journal files."""

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.storage.undo_memory import Record, UndoMemory, pack_known
from sheepdog.model.journal_entry import JournalEntry, JournalKind

KEY, PRIMARY = ShardKey(7, 1), 5 << 32


def two_changes():
    """The first change was decided to stay, and the second one has its record."""
    memory = UndoMemory()
    memory.keep(KEY.oid, PRIMARY | 1)
    memory.note(Record(PRIMARY | 2, 1, 1, KEY, (), ()), 2)
    return memory


def test_a_torn_snapshot_keeps_the_records_of_the_previous_file():
    """Without its record, the node would report that it lacks an acknowledged change, and have that rolled back."""
    kind, key, data = next(two_changes().snapshot())
    replayed = two_changes()

    replayed.take(JournalEntry(kind, key.oid, data=data))

    assert replayed.records == two_changes().records and replayed.complete(KEY.oid, PRIMARY | 1)


def test_a_decision_drops_the_record():
    """A change that is decided can no longer be rolled back."""
    replayed = two_changes()

    replayed.take(JournalEntry(JournalKind.COMPLETE, 0, data=pack_known({}, {KEY.oid: PRIMARY | 2})))

    assert not replayed.records
