"""The layouts in memory, with which a request needs no query of the index."""

import random
from contextlib import closing
from unittest.mock import Mock

import pytest

from sheepdog.testing.kits.store import get
from sheepdog_store_packs import disk, disks, index
from sheepdog_store_packs.index import Index
from sheepdog_store_packs.layout import LAYERS_MAX, Layout
from sheepdog_store_packs.layout_table import pack_row, unpack_layout

from .helpers import BLOCK, create, key, snapshot, thin_store

KEYS = [key(1, number) for number in range(60)]
DATA = b"d" * BLOCK


def layout_with(size, layers, chance):
    layout = Layout(size, 1 << 62, 1 << 61)
    for number in range(layers):
        layout.add_layer(7 << 32 | number + 1 << 22)
    layout.private, layout.reserved = frozenset(range(1, layers + 1, 3)), bool(layers % 2)
    layout.layers[:] = bytes(chance.randrange(layers + 1) for _ in layout.layers)
    layout.shared = layout.used // 2
    return layout


@pytest.mark.parametrize("layers", [0, 1, 2, 3, 4, 17, LAYERS_MAX])
def test_a_layout_is_read_as_it_was_packed(layers):
    """That holds for any number of blocks, also if the last one is short."""
    for size in (0, 1, 7 * BLOCK, 8 * BLOCK + 1, 4 << 20):
        row = layout_with(size, layers, random.Random(size)).row()
        assert unpack_layout(pack_row(row)).row() == row, size


def test_the_size_of_a_packed_layout():
    """A partly written object takes one bit for each block, and a full one none."""
    layout = layout_with(4 << 20, 1, random.Random(0))
    partial = pack_row(layout.row())
    layout.layers[:] = b"\1" * 1024

    assert len(pack_row(layout.row())) < 40 and len(partial) < 40 + 128


@pytest.fixture
def restarted(tmp_path, monkeypatch):
    """Opens a store with ``KEYS``, whose cache has room for few layouts, and whose table is filled in many steps."""
    for owner, name, value in ((disk, "CACHE_BYTES", 3000), (disk, "TABLE_PAGES", 1), (index, "LAYOUT_PAGE_ROWS", 8)):
        monkeypatch.setattr(owner, name, value)
    with closing(thin_store(tmp_path)) as store:
        for one in KEYS:
            create(store, one, DATA, 3 * BLOCK)
    return lambda: closing(thin_store(tmp_path))


def fill(store):
    while store.reclaim_wanted:
        store.reclaim()


def test_no_query_once_the_table_is_filled(restarted, monkeypatch):
    """That holds for reads, writes, copies and new shards, and also for the layouts that a commit has changed."""
    with restarted() as store, monkeypatch.context() as patch:
        fill(store)
        for one in KEYS[::2]:
            store.write(one, DATA, offset_bytes=BLOCK, durable=False)
        create(store, key(3), DATA)  # begins a pack
        store.upkeep()
        patch.setattr(Index, "_query", Mock(side_effect=AssertionError("a query")))

        for number, one in enumerate(KEYS):
            assert get(store, one, 2 * BLOCK) == DATA + (bytes(BLOCK) if number % 2 else DATA)
            store.write(one, DATA, offset_bytes=2 * BLOCK, durable=False)
        assert store.try_share(key(2, 1), KEYS[1]) and store.try_create(key(2, 99), DATA, 0, BLOCK)
        store.sync(KEYS)


def test_changes_while_the_table_is_filled(restarted):
    """No layout in the table is older than that in the index."""
    with restarted() as store:
        store.reclaim()
        for written, removed, copied in (KEYS[:3], KEYS[-3:]):
            store.write(written, DATA, offset_bytes=BLOCK, durable=False)
            store.remove(removed)
            snapshot(store, copied, successor := key(2, copied.oid & 0xFF))
        fill(store)
        store.upkeep()
        store._disks.open[0].cache.clear()

        store.write(copied, b"new", offset_bytes=0, durable=False)

        assert get(store, KEYS[0]) == get(store, written) == DATA * 2 + bytes(BLOCK)
        assert not store.exists(KEYS[1]) and not store.exists(removed) and get(store, successor, BLOCK) == DATA


def test_a_full_table(restarted, monkeypatch):
    """It stays within its limit, and the index has the other layouts."""
    monkeypatch.setattr(disks, "TABLE_BYTES", 2000)
    with restarted() as store:
        fill(store)
        for one in KEYS:
            store.write(one, DATA, offset_bytes=BLOCK, durable=False)
        store.upkeep()

        assert all(get(store, one, 2 * BLOCK) == DATA * 2 for one in KEYS)
        assert 0 < len(store._disks.open[0].table._rows) < 15
