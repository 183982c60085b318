"""The space of removed shards is freed in batches, and never that of a shard that is still needed."""

import os
from collections import Counter
from contextlib import closing, suppress

import pytest

from sheepdog.errors import StoreDamaged
from sheepdog.testing.kits.store import get
from sheepdog_store_packs import commits, reclaim
from sheepdog_store_packs.files import PackFiles
from sheepdog_store_packs.index import Index
from sheepdog_store_packs.reclaim import Reclaimer

from .helpers import BLOCK, create, key, packs, stored_blocks, thin_store

KEPT, *GONE = (key(1, index) for index in range(201))


@pytest.fixture
def store(tmp_path, monkeypatch):
    """With one block in each shard, on a disk that counts as spacious."""
    monkeypatch.setattr(reclaim, "POSTPONE_ROOM_BYTES", 0)
    monkeypatch.setattr(reclaim, "STEP_FAMILIES", 80)
    with closing(thin_store(tmp_path)) as store:
        for one in (KEPT, *GONE):
            create(store, one, b"a" * BLOCK)
        store.upkeep()
        yield store


@pytest.fixture
def calls(store, monkeypatch):
    """Counts the commits, the flushes of packs and the punches."""
    calls = Counter()
    for owner, name in ((Index, "commit"), (os, "fdatasync"), (PackFiles, "punch")):
        real = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *what, name=name, real=real: calls.update([name]) or real(*what))
    return calls


def reclaim_all(store):
    for _ in range(10):
        store.reclaim()
    assert not store.reclaim_wanted


def test_many_new_shards_are_committed_in_the_background(store, calls, monkeypatch):
    """The commit begins before a writer has to wait for it."""
    monkeypatch.setattr(commits, "PENDING_MANY", 10)
    for index in range(10):
        assert not store.reclaim_wanted
        create(store, key(2, index), b"b" * BLOCK)
    assert store.reclaim_wanted and store.ready(key(2)) and not calls

    reclaim_all(store)

    assert calls["commit"] == 1


def test_large_batches_are_freed_in_steps(store, calls, tmp_path):
    """A batch only commits. Each step then takes one commit, one flush, and one punch for all neighbours."""
    store.remove_many(GONE[::2])
    store.remove_many(GONE[1::2])
    assert calls == {"commit": 2} and store.reclaim_wanted and list(store.keys()) == [KEPT]

    reclaim_all(store)

    assert calls == {"commit": 2 + 3, "fdatasync": 3, "punch": 3}
    assert stored_blocks(tmp_path) == 1 and get(store, KEPT) == b"a" * BLOCK


def test_a_batch_during_a_round(store, tmp_path):
    """The families that a round has passed already get another one."""
    store.remove_many(GONE[100:])
    store.reclaim()
    store.remove_many(GONE[:100])

    reclaim_all(store)

    assert stored_blocks(tmp_path) == 1


@pytest.mark.parametrize(("count", "room_bytes"), [(reclaim.SOON_MAX - 1, 0), (200, 1 << 60)])
def test_what_is_freed_at_once(store, tmp_path, monkeypatch, count, room_bytes):
    """A small batch is, and so is any batch on a disk with little free space."""
    monkeypatch.setattr(reclaim, "POSTPONE_ROOM_BYTES", room_bytes)

    store.remove_many(GONE[:count])

    assert stored_blocks(tmp_path) == 201 - count and not store.reclaim_wanted


def test_a_restart_leaks_nothing(store, tmp_path):
    """The first background pass finds what was postponed."""
    store.remove_many(GONE)
    store.close()

    with closing(thin_store(tmp_path)) as again:
        again.upkeep()
        reclaim_all(again)

        assert stored_blocks(tmp_path) == 1


def test_a_removal_does_not_wait_for_a_step(store, tmp_path, monkeypatch):
    """It ends between two punches of the step, and so does a background pass, which leaves the step its families."""
    punch, punches = PackFiles.punch, []

    def interrupted(*what):
        punches.append(what)
        if len(punches) == 1:
            store.remove(KEPT)
            store.upkeep()
        punch(*what)

    store.remove_many(GONE[:70])
    monkeypatch.setattr(PackFiles, "punch", interrupted)
    reclaim_all(store)

    assert len(punches) == 2 and stored_blocks(tmp_path) == 130


def test_stale_versions_go_in_one_commit(store, calls, tmp_path):
    """Also if others stay."""
    for one in (KEPT, *GONE):
        store.retire(one, 3)
    store.sync_stale()
    store.upkeep()
    calls.clear()

    store.drop_many_stale([(one, 3) for one in GONE])

    assert calls == {"commit": 1} and list(store.stale_keys()) == [(KEPT, 3)]
    reclaim_all(store)
    assert stored_blocks(tmp_path) == 1


def test_a_shard_that_is_being_built_keeps_its_slot(tmp_path, monkeypatch):
    """Its family is due and has no member yet, and the background pass comes between its data and its layout."""
    write, passes = PackFiles.write, []
    with closing(thin_store(tmp_path)) as store:
        monkeypatch.setattr(PackFiles, "write", lambda *what: (write(*what), store.upkeep()))
        monkeypatch.setattr(Reclaimer, "_pass", lambda *_: passes.append(1) or 0)  # it would wait for the family's lock

        create(store, key(1), b"a" * BLOCK)

        assert get(store, key(1)).count(b"a") == BLOCK and passes


def test_an_emptied_pack_needs_no_scan_of_the_index(store, tmp_path, monkeypatch):
    """It has no data left, which confirms that it has no slot."""
    store.close()
    doubted = set()
    monkeypatch.setattr(Index, "confirm_empty", lambda _, some: doubted.update(some))

    with closing(thin_store(tmp_path)) as again:
        again.remove_many([KEPT, *GONE])
        reclaim_all(again)

    assert not packs(tmp_path) and not doubted


def test_a_step_frees_nothing_during_a_repair(store, tmp_path, monkeypatch):
    """The new index lacks the damaged row, and the disk does not know yet that its family is frozen."""
    frozen = Index.frozen

    def interrupted(index):
        with suppress(StoreDamaged):
            store.reclaim()
        return frozen(index)

    store.remove_many(GONE)
    store._disks.open[0].index._writer.execute("UPDATE shards SET used = 9")
    store.integrity.verify(again=True)
    monkeypatch.setattr(Index, "frozen", interrupted)
    store.integrity.repairing(store.upkeep)
    reclaim_all(store)

    assert store.integrity.has_lost and stored_blocks(tmp_path) == 1
