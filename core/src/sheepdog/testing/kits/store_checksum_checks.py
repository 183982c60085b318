"""Checks of ``ChecksummedStore``. Part of the kit, which skips them for other stores."""

from __future__ import annotations

import hashlib
from array import array
from collections.abc import Callable
from contextlib import closing
from typing import TypeAlias

import pytest

from sheepdog.contracts.store import ObjectStore, ShardKey, StoreOptions
from sheepdog.contracts.store_interfaces import ChecksummedStore, NewShard
from sheepdog.errors import ObjectNotFound, ShardCorrupt
from sheepdog.testing.kits.store_sharing_checks import NEXT
from sheepdog.testing.kits.store_tools import KEY, OTHER, KiB, StoreFactory, content, get, get_stale
from sheepdog.toolkit.block_sums import sum_of, summary_of, sums_of

BLOCK = 4 * KiB
SIZE = 8 * BLOCK
DATA = content(1, SIZE)

Corrupt: TypeAlias = Callable[[ObjectStore, ShardKey, int], None]


def _create(store: ObjectStore, key: ShardKey, data: bytes = DATA) -> None:
    store.create(key, data, offset_bytes=0, size_bytes=SIZE, sparse=True, durable=True)


def _summary(data: bytes) -> int:
    return summary_of(sums_of(memoryview(data)))


class ChecksumChecks:
    """Checks a store that has its own checksums."""

    @pytest.fixture
    def corrupt(self) -> Corrupt:
        """Override it with a function of the store, a live shard and an offset that changes the stored byte there."""
        pytest.skip("the tests of this store supply no fixture 'corrupt'")

    @pytest.fixture
    def checked(self, store: ObjectStore) -> ChecksummedStore:
        """A store that has ``KEY``."""
        if not isinstance(store, ChecksummedStore):
            pytest.skip("the store does not implement ChecksummedStore")
        _create(store, KEY)
        return store

    def test_summaries(self, checked: ChecksummedStore) -> None:
        """They follow each change, and are those that other nodes compute. A hole counts as zeros."""
        checked.write(KEY, b"new", offset_bytes=5000, durable=False)
        checked.discard(KEY, offset_bytes=2 * BLOCK, length_bytes=BLOCK + 7, durable=False)
        _create(checked, OTHER, b"x")

        for key in (KEY, OTHER):
            assert checked.summary(key) == _summary(get(checked, key)) and checked.known(key)
            assert checked.try_summary(key) in (None, checked.summary(key))
            assert checked.verify(key, offset_bytes=0, length_bytes=SIZE) == (SIZE, True)
        assert checked.try_summary(NEXT) is None and not list(checked.unknown_keys())

    def test_bad_blocks(self, checked: ChecksummedStore, corrupt: Corrupt) -> None:
        """Only they fail to read, also in a stale version, and writing a whole one repairs it."""
        buffer = memoryview(bytearray(SIZE))
        assert not checked.bad_blocks(KEY)
        for block in (5, 1):
            corrupt(checked, KEY, block * BLOCK + 9)

        assert checked.bad_blocks(KEY) == {block: sum_of(DATA[block * BLOCK :][:BLOCK]) for block in (1, 5)}
        assert checked.try_read_into(KEY, buffer, offset_bytes=0) is None
        with pytest.raises(ShardCorrupt):
            get(checked, KEY, 1, BLOCK)
        assert get(checked, KEY, 3 * BLOCK, 2 * BLOCK) == DATA[2 * BLOCK : 5 * BLOCK]
        assert checked.read_unverified(KEY, None, buffer, offset_bytes=0) == SIZE
        assert buffer[:BLOCK] == DATA[:BLOCK] and buffer != DATA and list(checked.read_batch([KEY], SIZE)) == [None]

        checked.write(KEY, DATA[BLOCK : 2 * BLOCK], offset_bytes=BLOCK, durable=True)
        checked.retire(KEY, 3)
        assert [*checked.bad_blocks(KEY, epoch=3)] == [5]
        with pytest.raises(ShardCorrupt):
            get_stale(checked, KEY, 3)
        with pytest.raises(ObjectNotFound):
            checked.bad_blocks(KEY)

    def test_part_of_a_bad_block(self, checked: ChecksummedStore, corrupt: Corrupt) -> None:
        """After such a write, the block's former content must not pass for the right one."""
        corrupt(checked, KEY, BLOCK + 9)
        before = checked.bad_blocks(KEY)

        try:
            checked.write(KEY, b"new", offset_bytes=BLOCK + 100, durable=True)
        except ShardCorrupt:
            assert checked.bad_blocks(KEY) == before
        else:
            assert checked.bad_blocks(KEY)[1] != before[1]

    def test_new_shard_with_a_bad_block(self, checked: ChecksummedStore) -> None:
        """It keeps the checksum that it is given, even if its content is zeros."""
        data = bytes(BLOCK) + DATA[BLOCK:]
        sums = array("I", [sum_of(DATA[at : at + BLOCK]) for at in range(0, SIZE, BLOCK)])
        incoming = checked.receive(NEXT, SIZE, sparse=True)

        assert incoming.write_with_checksums(data, sums)
        incoming.finish(durable=True)

        assert checked.bad_blocks(NEXT) == {0: sums[0]} and get(checked, NEXT, SIZE - BLOCK, BLOCK) == DATA[BLOCK:]

    def test_checksums_last(
        self, checked: ChecksummedStore, corrupt: Corrupt, store_factory: StoreFactory, options: StoreOptions
    ) -> None:
        """A store that is opened later has the checksums of the last write, and finds or restores the bad block."""
        checked.upkeep()
        checked.write(KEY, b"new", offset_bytes=0, durable=True)
        corrupt(checked, KEY, 3 * BLOCK)

        with closing(store_factory(options)) as again:
            assert isinstance(again, ChecksummedStore)
            assert [*again.bad_blocks(KEY)] == [3] or get(again, KEY) == b"new" + DATA[3:]
            assert again.summary(KEY) == _summary(b"new" + DATA[3:])

    @pytest.mark.parametrize("everything", [False, True], ids=["doubt", "forget_checksums"])
    def test_unknown_checksums(self, checked: ChecksummedStore, everything: bool) -> None:
        """The shard still reads, and is listed until it is accepted."""
        checked.forget_checksums() if everything else checked.doubt(KEY)
        _create(checked, OTHER)

        assert (get(checked, KEY), checked.known(KEY), checked.summary(KEY)) == (DATA, False, 0)
        assert not checked.vouched(KEY, offset_bytes=0, length_bytes=SIZE)
        assert checked.read_verified(KEY, buffer := memoryview(bytearray(SIZE)), offset_bytes=0) == (SIZE, False)
        assert list(checked.unknown_keys()) == [KEY] and list(checked.read_batch([KEY], SIZE)) == [None]
        assert checked.accept(KEY, hashlib.sha1(DATA).digest())
        assert checked.summary(KEY) == _summary(DATA) and not list(checked.unknown_keys())
        assert checked.read_verified(KEY, buffer, offset_bytes=0) == (SIZE, True) and buffer == DATA

    def test_batches(self, checked: ChecksummedStore, store_factory: StoreFactory, options: StoreOptions) -> None:
        """The new shards are durable, and only the verified one has checksums. A large shard is not read."""
        piece, whole = content(2, BLOCK), bytearray(3 * BLOCK)
        checked.create_batch([NewShard(key, 3 * BLOCK, [(BLOCK, piece)]) for key in (OTHER, NEXT)], {OTHER})

        with closing(store_factory(options)) as again:
            assert isinstance(again, ChecksummedStore)
            assert get(again, OTHER) == get(again, NEXT) == bytes(BLOCK) + piece + bytes(BLOCK)
            assert (again.known(OTHER), again.known(NEXT)) == (True, False)
            found, *others = again.read_batch([OTHER, NEXT, KEY, ShardKey(KEY.oid, 1)], 3 * BLOCK)
            assert others == [None] * 3
            if found is not None:
                for offset, data in found.pieces:
                    whole[offset : offset + len(data)] = data
                assert (found.key, found.size_bytes, bytes(whole)) == (OTHER, len(whole), get(again, OTHER))

    def test_marks(self, checked: ChecksummedStore, store_factory: StoreFactory, options: StoreOptions) -> None:
        """A durable change has flushed the marks, or a store that is opened without a clean stop reports it."""
        flushes: list[None] = []
        checked.cover_marks(lambda: flushes.append(None))
        checked.write(KEY, b"new", offset_bytes=0, durable=True)
        flushed = bool(flushes)

        with closing(store_factory(options)) as again:
            assert isinstance(again, ChecksummedStore) and (flushed or KEY.oid in again.unmarked())

    def test_a_source_of_another_size_is_not_shared(self, checked: ChecksummedStore) -> None:
        """The caller expects an object of that size."""
        assert not checked.try_share(NEXT, KEY, SIZE + BLOCK) and not checked.exists(NEXT)

    def test_groups_by_disk(self, checked: ChecksummedStore) -> None:
        """They have each key once, also a missing one."""
        assert sorted(key for group in checked.by_disk([KEY, OTHER]) for key in group) == [KEY, OTHER]
        assert checked.by_disk([])
