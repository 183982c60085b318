"""Scattered writes are stored as patches, and every command handles them."""

import json
import random
from pathlib import Path

import pytest
from flock import Flock, MiB

from sheepdog_backup import (
    Damaged,
    Lost,
    Range,
    Restoration,
    Saving,
    check,
    compare,
    find,
    forget,
    free,
    remove_damaged,
    snapshot_of,
)
from sheepdog_backup.blocks import PATCHES_MAX, unpack_list
from sheepdog_backup.vault import piece_name

PAGE = 4096


class ThinFlock(Flock):
    """Tells which pages of an object have changed."""

    def changes(self, owner, before, index, object_bytes):
        new, old = self.objects[owner, index], self.objects[before, index] if before else bytes(object_bytes)
        return [(at, PAGE) for at in range(0, object_bytes, PAGE) if new[at : at + PAGE] != old[at : at + PAGE]]

    def change(self, index, offset, data):
        content = bytearray(self.content("a").get(index, bytes(self.working("a").object_bytes)))
        content[offset : offset + len(data)] = data
        self.write("a", index, content)


def data(seed, length=PAGE):
    return random.Random(seed).randbytes(length)


def save(vault, flock, **options):
    saved = Saving(vault, flock, **options).run(["a"], flock.listed(), {})
    assert not saved.failed
    return saved


def restored(vault, backup=None):
    target = Flock()
    Restoration(vault, target).run(backup or find(vault, "a"), "a")
    return target.content("a")


def first_block(vault):
    return next(unpack_list(vault.load(find(vault, "a").lists[0])))


def damage(vault, name):
    (Path(vault.place.shown) / piece_name(name)).write_bytes(b"damaged")


@pytest.fixture
def flock(vault):
    """With a volume of two objects, which has a backup."""
    flock = ThinFlock()
    flock.create("a", 8 * MiB)
    flock.write("a", 0, data(0, MiB))
    flock.write("a", 1, data(1, MiB))
    save(vault, flock)
    return flock


def test_only_changed_pages_are_read_and_stored(vault, flock):
    """Also for a new object. The first patch closes the repository to releases that would misread it."""
    flock.change(5, 3 * PAGE, data(2))
    assert save(vault, flock).read_bytes == PAGE
    assert json.loads(vault.place.read("config"))["version"] == 1
    flock.change(0, 0, data(3))
    flock.change(0, MiB - PAGE, bytes(PAGE))
    flock.change(1, 0, b"")  # a new object with the old content
    saved = save(vault, flock)

    assert (saved.read_bytes, saved.sent_bytes < 2 * PAGE) == (2 * PAGE, True)
    assert json.loads(vault.place.read("config"))["version"] == 2
    assert restored(vault) == flock.content("a")


def test_a_change_across_blocks(vault):
    """An object of several blocks gets patches only in the blocks that have changed."""
    flock = ThinFlock()
    flock.create("a", 16 * MiB, object_bytes=16 * MiB)
    flock.change(0, 4 * MiB - 2 * PAGE, data(1, 4 * PAGE))
    save(vault, flock)
    flock.changes = lambda *_: [(4 * MiB - PAGE, 2 * PAGE)]
    flock.change(0, 4 * MiB - PAGE, data(2, 2 * PAGE))

    assert save(vault, flock).read_bytes == 2 * PAGE
    assert restored(vault) == flock.content("a")


def test_patches_are_bounded(vault, flock):
    """Patches are merged, and a block is stored again once they cover half of it. Pruning keeps what is needed."""
    base, chance, sent = first_block(vault).base, random.Random(1), 0
    for run in range(2 * PATCHES_MAX + 1):
        flock.change(0, chance.randrange(16) * PAGE + 512, data(100 + run))
        saved = save(vault, flock)
        sent += saved.sent_bytes
        assert saved.read_bytes == 2 * PAGE
        assert len(first_block(vault).patches) <= PATCHES_MAX
        assert restored(vault) == flock.content("a")
    assert (first_block(vault).base, sent < MiB // 2) == (base, True)
    forget(vault, ["a"], lambda times: list(times)[-1:])
    assert free(vault)[0]
    assert restored(vault) == flock.content("a")

    flock.change(0, 0, data(2, MiB // 2))
    save(vault, flock)
    assert not first_block(vault).patches
    assert restored(vault) == flock.content("a")


def test_compare_finds_a_missed_change(vault, flock):
    """A comparison reads whole blocks, and ``read_all`` does not rely on the reported changes."""

    def differences():
        backup = find(vault, "a")
        return compare(vault, flock, backup, snapshot_of(vault, backup, flock.listed()))

    flock.change(1, 0, data(2))
    save(vault, flock)
    assert differences() == []
    flock.change(1, 0, data(3, 2 * PAGE))
    flock.changes = lambda *_: [(0, PAGE)]
    save(vault, flock)
    assert differences() == [Range(MiB, 2 * MiB)]
    assert save(vault, flock, read_all=True).read_bytes == 2 * MiB
    assert differences() == []


@pytest.mark.parametrize("chunk", [0, 1], ids=["base", "patch"])
def test_damage_costs_the_block(vault, flock, chunk):
    """Check and restore name the same range, and the run after a repair is sound."""
    flock.change(0, PAGE, data(2))
    run = save(vault, flock).run
    name = first_block(vault).chunks[chunk]
    damage(vault, name)
    backup = find(vault, "a")

    found = check(vault, read_all=True)
    assert (found.damaged, found.costs[-1]) == ([piece_name(name)], ("a", run, [Range(0, MiB)]))
    with pytest.raises(Lost):
        restored(vault)
    with pytest.raises(Damaged):
        compare(vault, flock, backup, snapshot_of(vault, backup, flock.listed()))
    assert Restoration(vault, Flock(), damaged_as_zeros=True).run(backup, "a") == [Range(0, MiB)]
    remove_damaged(vault, found)
    assert check(vault).damaged == [piece_name(name)]
    save(vault, flock)
    assert restored(vault) == flock.content("a")


def test_a_damaged_patch_is_not_merged(vault, flock):
    """The block is stored as a whole instead."""
    for run in range(PATCHES_MAX):
        flock.change(0, run * PAGE, data(100 + run))
        save(vault, flock)
    damage(vault, first_block(vault).patches[-1].name)
    flock.change(0, 0, data(2))
    save(vault, flock)

    assert restored(vault) == flock.content("a")
