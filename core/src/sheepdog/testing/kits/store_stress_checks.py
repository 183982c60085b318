"""Checks of the object store contract: concurrent calls, and long random sequences. Part of the kit."""

from __future__ import annotations

import hashlib
import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from sheepdog.contracts.store import ObjectStore, ShardKey, StoreOptions
from sheepdog.model.ids import data_oid
from sheepdog.testing.kits.store_tools import (
    INODE,
    KEY,
    OTHER,
    KiB,
    StoreFactory,
    get,
    get_stale,
    put,
)


class StressChecks:
    """The store keeps its contract under many calls, from one thread or from several."""

    def test_different_keys_concurrently(self, store: ObjectStore) -> None:
        """Threads that work on different shards do not disturb each other."""

        def work(number: int) -> list[ShardKey]:
            rng = random.Random(number)
            kept = []
            for round_number in range(6):
                key = ShardKey(data_oid(number + 1, round_number), rng.choice((-1, 0, 1)))
                data = bytearray(rng.randbytes(rng.randrange(1, 40_000)))
                store.create(key, data, offset_bytes=0, size_bytes=len(data), sparse=False, durable=rng.random() < 0.2)
                patch = rng.randbytes(rng.randrange(1, 5000))[: len(data)]
                store.write(key, patch, offset_bytes=0, durable=False)
                data[: len(patch)] = patch
                store.sync([key])
                assert get(store, key) == data
                assert store.digest(key) == hashlib.sha1(data).digest()
                if round_number % 3 == 0:
                    store.remove(key)
                elif round_number % 3 == 1:
                    store.retire(key, round_number)
                    assert get_stale(store, key, round_number) == data
                else:
                    kept.append(key)
            return kept

        with ThreadPoolExecutor(8) as pool:
            expected = [key for kept in pool.map(work, range(8)) for key in kept]

        assert list(store.keys()) == sorted(expected)

    def test_reading_while_writing(self, store: ObjectStore) -> None:
        """Readers of a shard that is written and replaced meanwhile see all its bytes and no error."""
        size = 32 * KiB
        put(store, KEY, bytes([1]) * size)

        def read(_: int) -> None:
            for _attempt in range(40):
                found = get(store, KEY, size)
                assert len(found) == size
                assert set(found) <= {1, 2, 3}

        with ThreadPoolExecutor(4) as pool:
            readers = pool.map(read, range(3))
            for round_number in range(30):
                value = bytes([1 + round_number % 3])
                store.write(KEY, value * 4096, offset_bytes=4096, durable=False)
                put(store, KEY, value * size)
            list(readers)

    @pytest.mark.parametrize("seed", range(3))
    def test_random_operations(self, store_factory: StoreFactory, options: StoreOptions, seed: int) -> None:
        """Any sequence of operations leaves what a model in memory says, across restarts."""
        rng = random.Random(seed)
        keys = [KEY, OTHER, ShardKey(KEY.oid, 0), ShardKey(KEY.oid, 1), INODE]
        live: dict[ShardKey, bytearray] = {}
        stale: dict[tuple[ShardKey, int], bytes] = {}
        store = store_factory(options)
        for step in range(150):
            key = rng.choice(keys)
            action = rng.choice(
                ("create", "create", "write", "write", "write", "discard", "read", "remove", "retire", "revive")
            )
            epoch = rng.randrange(1, 4)
            durable = rng.random() < 0.05
            if action == "create":
                size = rng.randrange(1, 30_000)
                offset = rng.randrange(0, size)
                data = rng.randbytes(rng.randrange(0, size - offset + 1))
                sparse = rng.random() < 0.5
                store.create(key, data, offset_bytes=offset, size_bytes=size, sparse=sparse, durable=durable)
                live[key] = bytearray(size)
                live[key][offset : offset + len(data)] = data
            elif action == "revive" and (key, epoch) in stale:
                store.revive(key, epoch)
                live.setdefault(key, bytearray(stale[key, epoch]))
                # Whether later writes show through the stale version is left to the store: drop it on both sides.
                store.purge_stale()
                stale.clear()
            elif key in live and action == "write":
                offset = rng.randrange(0, len(live[key]))
                data = rng.choice((bytes, rng.randbytes))(rng.randrange(1, len(live[key]) - offset + 1))
                store.write(key, data, offset_bytes=offset, durable=durable)
                live[key][offset : offset + len(data)] = data
            elif key in live and action == "discard":
                offset = rng.randrange(0, len(live[key]))
                length = rng.randrange(1, len(live[key]) - offset + 1)
                store.discard(key, offset_bytes=offset, length_bytes=length, durable=durable)
                live[key][offset : offset + length] = bytes(length)
                assert store.blank(key) == (not any(live[key])), f"seed {seed} step {step}"
            elif key in live and action == "remove":
                store.remove(key)
                del live[key]
            elif key in live and action == "retire":
                store.retire(key, epoch)
                stale[key, epoch] = bytes(live.pop(key))
            elif key in live:
                assert get(store, key) == live[key], f"seed {seed} step {step}"
            if step % 60 == 59:
                store.close()
                store = store_factory(options)

        assert {key: get(store, key) for key in store.keys()} == live, f"seed {seed}"  # noqa: SIM118
        assert {(key, epoch): get_stale(store, key, epoch) for key, epoch in store.stale_keys()} == stale
        store.close()
