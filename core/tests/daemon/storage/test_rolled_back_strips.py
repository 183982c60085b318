"""A rollback keeps the checksums of its shard. A failed one, and a decision without a node, outlast a restart."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from sheepdog.daemon.data.objects.striped_undo import ShardUndo, put_back
from sheepdog.daemon.data.storage.journal_files import JOURNAL, SMALL_WRITES, left_journal
from sheepdog.daemon.data.storage.undo_memory import UndoMemory
from sheepdog.errors import StoreFull
from sheepdog_store_packs import sheepdog_object_store as packs
from sheepdog_store_plain import sheepdog_object_store as plain

from .test_strip_exchange import KEYS, PRIMARY, SIZE, Sheep

KEY, OTHER = KEYS[:2]
OLD, NEW = b"a" * SIZE, b"b" * SIZE

pytestmark = [
    pytest.mark.parametrize("make_store", [packs, plain], ids=["packs", "plain"]),
    pytest.mark.parametrize("whole", [False, True], ids=["in place", "exchanged"]),
]


def changed(directory, make_store, whole, **options):
    """A node whose shard has a change that can be rolled back."""
    sheep = Sheep(directory, make_store, **options)
    for key in (KEY, OTHER):
        sheep.put(key, OLD)
    if whole:
        assert sheep.change(KEY, 1, NEW, 1)
    else:
        sheep.change_part(KEY, 1, NEW, 1)
    return sheep


@pytest.mark.parametrize("epoch", [None, 5], ids=["live", "stale"])
def test_checksums_survive(tmp_path, make_store, whole, epoch):
    """The shard is verified afterwards, also after a restart. Otherwise a rebuild would trust whatever it reads."""
    sheep = changed(tmp_path, make_store, whole)
    if epoch is not None:
        sheep.store.retire(KEY, epoch)

    sheep.take_back(KEY)
    sheep.end()

    again = Sheep(tmp_path, make_store)
    content = bytearray(SIZE)
    if epoch is None:
        again.store.read_into(KEY, memoryview(content), offset_bytes=0)
    else:
        again.store.read_stale_into(KEY, epoch, memoryview(content), offset_bytes=0)
    assert content == OLD
    assert again.store.vouched(KEY, offset_bytes=0, length_bytes=SIZE, epoch=epoch)
    again.end()


@pytest.mark.parametrize("journal", [False, True], ids=["log", "journal"])
@pytest.mark.parametrize("clean", [False, True], ids=["crash", "stop"])
def test_failed_rollback_is_repeated(tmp_path, monkeypatch, make_store, whole, journal, clean):
    """The other nodes have rolled back. The write seems complete later, and the log has been emptied many times."""
    sheep = changed(tmp_path, make_store, whole, journal=journal)
    with monkeypatch.context() as patch, pytest.raises(StoreFull):
        patch.setattr(sheep.files, "put_back" if whole else "write", Mock(side_effect=StoreFull("no space")))
        put_back(sheep.store, sheep.records[KEY.oid], True)
    for count in range(2, 30):
        sheep.change_part(OTHER, count, NEW, count)
    for _ in range(2):
        if clean:
            sheep.end()
        else:
            sheep.crash()
            sheep.files.close()
        sheep = Sheep(tmp_path, make_store, journal=journal)

    shards = SimpleNamespace(store=sheep.store, durable=True, run=lambda _, work, done: done(0, work()))
    shards.rolled_back = set()
    ShardUndo(SimpleNamespace(observe=id), None, None, shards).decide(KEY.oid, PRIMARY | 1, True, lambda *_: None)

    assert (sheep.get(KEY), sheep.get(OTHER)) == (OLD, NEW)
    sheep.end()
    assert not left_journal(str(tmp_path), SMALL_WRITES) and not left_journal(str(tmp_path), JOURNAL)


@pytest.mark.parametrize("journal", [False, True])
@pytest.mark.parametrize("kept", [PRIMARY | 1, 0], ids=["kept", "rolled back"])
def test_decision_without_a_node_outlasts_restarts(tmp_path, make_store, whole, journal, kept):
    """A crash and a clean stop keep it. After a clean epoch, the next stop removes the log."""
    sheep = changed(tmp_path, make_store, whole, journal=journal)
    shards = SimpleNamespace(store=sheep.store, durable=True, submit=lambda work, done: done(0, work()))
    shards.run = lambda _, work, done, **__: shards.submit(work, done)
    undo = ShardUndo(SimpleNamespace(observe=id), None, None, shards)
    undo.memory = UndoMemory()
    undo.decide(KEY.oid, PRIMARY | 1, bool(kept), lambda *_: None, 4)
    sheep.crash()
    sheep.files.close()
    for _ in range(2):
        Sheep(tmp_path, make_store, journal=journal).end()

    sheep = Sheep(tmp_path, make_store, journal=journal)
    left = sheep.store.log.undo_left
    assert left.missed == {KEY.oid: (kept, 4)} and PRIMARY >> 32 in left.marks
    sheep.store.log.forget_missed(4)
    sheep.end()
    assert not left_journal(str(tmp_path), SMALL_WRITES) and not left_journal(str(tmp_path), JOURNAL)
