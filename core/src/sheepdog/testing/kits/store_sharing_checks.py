"""Checks of the object store contract: thin shards, and blocks that shards share. Part of the kit."""

from __future__ import annotations

import pytest

from sheepdog.contracts.store import ObjectStore, ShardKey
from sheepdog.errors import ObjectNotFound
from sheepdog.model.ids import data_oid
from sheepdog.testing.kits.store_tools import KEY, OTHER, VID, KiB, content, get, get_stale, put

SIZE_BYTES = 256 * KiB
NEXT = ShardKey(data_oid(VID + 1, 0))  # the same part of the next generation of the volume


class SharingChecks:
    """The defaults of the contract pass these checks, so a store that shares nothing needs no code for them."""

    def test_unshared(self, store: ObjectStore) -> None:
        """The ranges ascend and cover every difference, also one that a later write makes."""
        first = content(1, SIZE_BYTES)
        put(store, KEY, first)
        put(store, NEXT, first[: 8 * KiB] + content(2, 4 * KiB) + first[12 * KiB :])
        store.write(KEY, content(3, 512), offset_bytes=100 * KiB, durable=False)

        for one, other in ((KEY, NEXT), (NEXT, KEY)):
            ranges = list(store.unshared(one, other))
            patched, wanted = bytearray(get(store, other)), get(store, one)
            for offset, length in ranges:
                patched[offset : offset + length] = wanted[offset : offset + length]
            assert ranges == sorted(ranges) and patched == wanted
        with pytest.raises(ObjectNotFound):
            store.unshared(KEY, OTHER)

    def test_closest(self, store: ObjectStore) -> None:
        """The answer is another live shard, or nothing."""
        assert store.closest(NEXT) is None
        put(store, KEY, content(1, SIZE_BYTES))
        assert store.closest(NEXT) in (None, KEY) and store.closest(KEY) is None
        store.remove(KEY)
        assert store.closest(NEXT) is None

    def test_allocations(self, store: ObjectStore) -> None:
        """Each live shard is listed once, with at least the bytes that were written to it."""
        put(store, KEY, content(1, SIZE_BYTES))
        put(store, NEXT, content(1, SIZE_BYTES))
        store.retire(NEXT, 1)
        store.create(OTHER, content(2, 4 * KiB), offset_bytes=0, size_bytes=SIZE_BYTES, sparse=True, durable=False)

        whole, thin = sorted(store.allocations())

        assert (whole.key, whole.used_bytes) == (KEY, SIZE_BYTES) and 0 <= whole.exclusive_bytes <= SIZE_BYTES
        assert thin.key == OTHER and 4 * KiB <= thin.exclusive_bytes == thin.used_bytes <= SIZE_BYTES

    def test_a_sparse_shard_is_not_reserved(self, store: ObjectStore) -> None:
        """Recovery would otherwise allocate all blocks of its new replicas."""
        store.create(KEY, content(1, 4 * KiB), offset_bytes=0, size_bytes=SIZE_BYTES, sparse=True, durable=False)

        assert not store.reserved(KEY)

    def test_relocate_and_sync_stale_keep_the_content(self, store: ObjectStore) -> None:
        """Both accept shards that are in place, stale or missing."""
        put(store, KEY, content(1, SIZE_BYTES))
        put(store, NEXT, content(2, SIZE_BYTES))
        store.retire(NEXT, 1)

        for key in (KEY, NEXT, OTHER):
            store.relocate(key)
        store.sync_stale()

        assert list(store.keys()) == [KEY] and get(store, KEY) == content(1, SIZE_BYTES)
        assert store.stale_size(NEXT, 1) == SIZE_BYTES

    def test_drop_many_stale(self, store: ObjectStore) -> None:
        """Other versions stay, also one that was revived from it. A version that does not exist is no error."""
        for epoch in (3, 4):
            put(store, KEY, b"data")
            store.retire(KEY, epoch)
        store.revive(KEY, 3)

        store.drop_many_stale([(KEY, 3), (OTHER, 3)])

        assert get(store, KEY) == get_stale(store, KEY, 4) == b"data"
