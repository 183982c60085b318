"""A rollback keeps the checksums of its shard."""

from __future__ import annotations

import pytest

from sheepdog_store_packs import sheepdog_object_store as packs
from sheepdog_store_plain import sheepdog_object_store as plain

from .test_strip_exchange import KEYS, SIZE, Sheep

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
