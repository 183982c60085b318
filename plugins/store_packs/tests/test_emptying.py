"""The background pass moves the last slots out of nearly empty packs, and removes those."""

import random
from contextlib import closing

import pytest

from sheepdog.testing.kits.store import get, get_stale
from sheepdog_store_packs import emptying, files, moving, reading, reclaim
from sheepdog_store_packs.emptying import TOLERATED
from sheepdog_store_packs.files import PackFiles
from sheepdog_store_packs.index import Index

from .helpers import BLOCK, corrupt, create, key, packs, snapshot, stored_blocks, thin_store, use_small_files

SIZE = 8 * BLOCK
SLOTS = 16  # of a pack
DATA = random.Random(1).randbytes(SIZE)


@pytest.fixture(autouse=True)
def small_packs(monkeypatch):
    use_small_files(monkeypatch)
    monkeypatch.setattr(files, "PACK_BYTES", SLOTS * SIZE)


@pytest.fixture
def store(tmp_path):
    with closing(thin_store(tmp_path)) as opened:
        yield opened


def thin_out(store, count, kept=1):
    """Fills that many packs, and leaves ``kept`` shards in each. Returns those."""
    keys = [key(1, index) for index in range(count * SLOTS)]
    for one in keys:
        create(store, one, DATA)
    store.remove_many([one for at, one in enumerate(keys) if at % SLOTS >= kept])
    return [one for at, one in enumerate(keys) if at % SLOTS < kept]


def close_pack(store, monkeypatch):
    """The pack that has been filled so far is the only nearly empty one, and is not tolerated."""
    monkeypatch.setattr(emptying, "TOLERATED", 0)
    disk = store._disks.open[0]
    disk.files.retire(disk.files.end >> 32)


def test_nearly_empty_packs_go(store, tmp_path):
    """Their side files go too, and the content takes the same space."""
    kept = thin_out(store, 10)

    store.upkeep()

    assert len(packs(tmp_path)) == len(list(tmp_path.glob("packs/*.sums"))) == TOLERATED + 2
    assert all(get(store, one) == DATA and store.known(one) for one in kept)
    assert stored_blocks(tmp_path) == len(kept) * SIZE // BLOCK


def test_packs_in_good_use_stay(store, tmp_path, monkeypatch):
    """Nothing is moved, and a pack is measured again only when it has changed."""
    kept = thin_out(store, 6, kept=SLOTS // emptying.SHARE)
    before, measure, measured = packs(tmp_path), Index.slot_bytes, []
    store.upkeep()
    monkeypatch.setattr(Index, "slot_bytes", lambda index, pack: measured.append(pack) or measure(index, pack))

    store.remove(kept[0])
    store.upkeep()

    assert packs(tmp_path) == before and measured == [1]


def test_restarts_leave_no_packs(tmp_path):
    """Each start begins a pack."""
    for index in range(12):
        with closing(thin_store(tmp_path)) as store:
            create(store, key(1, index), DATA[:BLOCK])
            store.upkeep()

    with closing(thin_store(tmp_path)) as store:
        assert len(packs(tmp_path)) == TOLERATED + 1
        assert all(get(store, key(1, index)) == DATA[:BLOCK] for index in range(12))


def test_a_move_changes_only_the_places(store, tmp_path, monkeypatch):
    """Shared blocks stay shared, also with a stale version. Private and reserved ones take writes on a full disk."""
    reserved, blank = key(1, 1), key(1, 2)
    monkeypatch.setattr(emptying, "SHARE", 1)
    create(store, key(1), DATA)
    snapshot(store, key(1), key(2))
    store.write(key(2), DATA[:BLOCK], offset_bytes=BLOCK, durable=False)
    store.retire(key(1), 3)
    create(store, reserved, b"data", SIZE, sparse=False)
    create(store, blank, DATA)
    store.discard(blank, offset_bytes=0, length_bytes=SIZE, durable=False)
    store.upkeep()
    (old,), before = packs(tmp_path), sorted(store.allocations())
    close_pack(store, monkeypatch)

    store.upkeep()

    assert not old.exists() and sorted(store.allocations()) == before and store.reserved(reserved)
    assert stored_blocks(tmp_path) == 2 * SIZE // BLOCK + 1
    assert get_stale(store, key(1), 3) == DATA and get(store, key(2)) == 2 * DATA[:BLOCK] + DATA[2 * BLOCK :]
    assert get(store, reserved) == b"data".ljust(SIZE, b"\0") and get(store, blank) == bytes(SIZE)
    monkeypatch.setattr(PackFiles, "has_room", lambda *_: False)
    store.write(key(2), DATA[:BLOCK], offset_bytes=BLOCK, durable=True)
    store.write(reserved, DATA, offset_bytes=0, durable=True)


def test_a_read_overlaps_the_removal_of_its_pack(store, tmp_path, monkeypatch):
    """It is repeated at the new place."""
    create(store, key(1), DATA)
    (old,), read = packs(tmp_path), reading.read
    close_pack(store, monkeypatch)

    def late(*arguments, **options):
        monkeypatch.setattr(reading, "read", read)
        store.upkeep()
        return read(*arguments, **options)

    monkeypatch.setattr(reading, "read", late)

    assert get(store, key(1)) == DATA and not old.exists() and not store.integrity.alarmed


def test_a_write_between_the_steps_is_kept(store, tmp_path, monkeypatch):
    """One write is not logged when the blocks move, and another one comes before the old slot is freed."""
    create(store, key(1), DATA)
    close_pack(store, monkeypatch)
    run_pass, texts = reclaim.Reclaimer._pass, [b"second", b"first"]

    def after_a_write(*arguments, **options):
        text = texts.pop()
        store.write(key(1), text.ljust(BLOCK), offset_bytes=len(texts) * BLOCK, durable=False)
        return run_pass(*arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(reclaim.Reclaimer, "_pass", after_a_write)
        store.upkeep()
    store.close()

    with closing(thin_store(tmp_path)) as again:
        assert get(again, key(1)) == b"second".ljust(BLOCK) + b"first".ljust(BLOCK) + DATA[2 * BLOCK :]


def test_a_pack_with_a_bad_block_is_not_tried_in_every_round(store, tmp_path, monkeypatch):
    """It stays as it is, and goes in a later attempt when the block is good again."""
    monkeypatch.setattr(emptying, "RETRY_ROUNDS", 4)
    create(store, key(1), DATA)
    corrupt(store, key(1))
    (old,), copy, attempts = packs(tmp_path), moving._copy, []
    close_pack(store, monkeypatch)
    monkeypatch.setattr(moving, "_copy", lambda *arguments: attempts.append(1) or copy(*arguments))
    for _ in range(3):
        store.upkeep()
    assert old.exists() and len(attempts) == 1

    corrupt(store, key(1), data=DATA[:BLOCK])
    store.upkeep()

    assert not old.exists() and get(store, key(1)) == DATA


@pytest.mark.parametrize("obstacle", ["full disk", "missing pack"])
def test_a_disk_in_trouble_moves_nothing(store, tmp_path, monkeypatch, obstacle):
    """The packs stay as they are until there is space, or the cluster has restored what is lost."""
    thin_out(store, 6)
    if obstacle == "full disk":
        monkeypatch.setattr(PackFiles, "has_room", lambda *_: False)
    else:
        packs(tmp_path)[0].unlink()
    before = packs(tmp_path)

    store.integrity.repairing(store.upkeep)

    assert packs(tmp_path) == before


def test_one_round_moves_a_bounded_amount(store, tmp_path, monkeypatch):
    """The next rounds do the rest."""
    monkeypatch.setattr(reclaim, "WORK_MAX", 2 * reclaim.BLOCK_WORK * reclaim.MOVE_BLOCKS_MIN)
    thin_out(store, 8)
    old = set(packs(tmp_path))

    for gone in (2, 4):
        store.upkeep()
        assert len(old - set(packs(tmp_path))) == gone
