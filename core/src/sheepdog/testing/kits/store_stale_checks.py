"""Checks of the object store contract: the stale versions of shards. Part of the kit."""

from __future__ import annotations

import pytest

from sheepdog.contracts.store import ObjectStore, ShardKey
from sheepdog.errors import ObjectNotFound
from sheepdog.testing.kits.store_tools import (
    INODE,
    KEY,
    OTHER,
    content,
    get,
    get_stale,
    put,
)


class StaleChecks:
    """A shard that is marked stale stays readable under its epoch, until it is revived or purged."""

    def test_retire(self, store: ObjectStore) -> None:
        """A retired shard is not live any more and can be read under its epoch."""
        data = content(12, 10_000)
        put(store, KEY, data)

        store.retire(KEY, 3)

        assert not store.exists(KEY)
        assert list(store.keys()) == []
        assert list(store.stale_keys()) == [(KEY, 3)]
        assert get_stale(store, KEY, 3) == data
        assert store.stale_size(KEY, 3) == len(data)
        buffer = bytearray(100)
        assert store.read_stale_into(KEY, 3, memoryview(buffer), offset_bytes=9_950) == 50
        assert bytes(buffer[:50]) == data[9_950:]
        with pytest.raises(ObjectNotFound):
            store.write(KEY, b"data", offset_bytes=0, durable=False)

    def test_stale_keys_ascend(self, store: ObjectStore) -> None:
        """Every stale version is listed once, ordered by object, shard index and epoch (as numbers)."""
        expected = []
        for key in (KEY, ShardKey(KEY.oid, 2), INODE):
            for epoch in (10, 9, 100):
                put(store, key, b"data")
                store.retire(key, epoch)
                expected.append((key, epoch))

        assert list(store.stale_keys()) == sorted(expected)

    def test_retire_replaces(self, store: ObjectStore) -> None:
        """Of two retired under one epoch the later remains."""
        for data in (b"first", b"second"):
            put(store, KEY, data)
            store.retire(KEY, 3)

        assert get_stale(store, KEY, 3) == b"second"
        assert list(store.stale_keys()) == [(KEY, 3)]

    def test_revive(self, store: ObjectStore) -> None:
        """A revived version is live and still in the stale area."""
        put(store, KEY, b"data")
        store.retire(KEY, 3)

        store.revive(KEY, 3)

        assert get(store, KEY) == b"data"
        assert get_stale(store, KEY, 3) == b"data"
        store.write(KEY, b"D", offset_bytes=0, durable=True)
        assert get(store, KEY) == b"Data"

    def test_revive_yields_to_a_live_shard(self, store: ObjectStore) -> None:
        """Reviving never overwrites what is live."""
        put(store, KEY, b"old")
        store.retire(KEY, 3)
        put(store, KEY, b"newer")

        store.revive(KEY, 3)

        assert get(store, KEY) == b"newer"
        with pytest.raises(ObjectNotFound):
            store.revive(KEY, 4)

    def test_retire_after_revive(self, store: ObjectStore) -> None:
        """A revived shard can be retired again, under the same epoch and under another."""
        put(store, KEY, b"data")
        for epoch in (3, 3, 4):
            store.retire(KEY, epoch)
            assert not store.exists(KEY), f"epoch {epoch}"
            assert get_stale(store, KEY, epoch) == b"data"
            store.revive(KEY, epoch)

    def test_purge_stale(self, store: ObjectStore) -> None:
        """Purging empties the stale area and touches nothing live, not even what was revived from it."""
        for key in (KEY, OTHER):
            put(store, key, b"data")
            store.retire(key, 3)
        store.revive(KEY, 3)
        put(store, INODE, b"live")

        store.purge_stale()
        store.purge_stale()

        assert list(store.stale_keys()) == []
        assert list(store.keys()) == [KEY, INODE]
        assert get(store, KEY) == b"data"
