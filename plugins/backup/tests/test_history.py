"""What a backup is built on and which one is the newest follows from ids and numbers, not from names and clocks."""

import errno
import os
import random
from dataclasses import replace

import pytest
from flock import Flock, MiB

from sheepdog_backup import (
    Ambiguous,
    Busy,
    Damaged,
    Details,
    PlaceError,
    Restoration,
    Saving,
    check,
    compare,
    find,
    find_all,
    forget,
    free,
    of_volume,
    open_vault,
    remove_damaged,
    snapshot_of,
    visits,
)
from sheepdog_backup.manifests import GROUP, file_name, new_run
from sheepdog_backup.vault import piece_name

YEAR = 366 * 86400


class Cluster(Flock):
    """One with an id."""

    def __init__(self, identity="a" * 16):
        super().__init__()
        self.identity = lambda: identity

    def exists(self, state):
        return state.vid in self.states

    def rename(self, name, new):
        self.states = {vid: replace(one, name=new) if one.name == name else one for vid, one in self.states.items()}

    def make_volume(self, name, *seeds, objects=4):
        self.create(name, objects * MiB)
        for index, seed in enumerate(seeds):
            self.write(name, index, data(seed))


@pytest.fixture
def cluster():
    return Cluster()


def data(seed):
    return random.Random(seed).randbytes(1024) * 1024


def save(vault, cluster, *names, identity="volume", **options):
    details = {name: Details(identity) for name in names}
    return Saving(vault, cluster, **options).run(names, cluster.listed(), {}, details)


def restored(vault, name, **which):
    target = Flock()
    Restoration(vault, target).run(find(vault, name, **which), name)
    return target.content(name)


def last(count):
    return lambda times: list(times)[-count:]


def runs(vault, name):
    return [backup.run for backup in of_volume(vault, name, [])]


def test_names_change_places(vault, cluster):
    """The snapshot of the other volume has the same tag, and is not taken for the base."""
    cluster.make_volume("a", 1, 2)
    cluster.make_volume("b", 3, 4)
    save(vault, cluster, "a", "b")
    for old, new in (("a", "x"), ("b", "a"), ("x", "b")):
        cluster.rename(old, new)
    cluster.write("a", 0, data(5))
    save(vault, cluster, "a", "b")

    assert [restored(vault, name) for name in "ab"] == [cluster.content(name) for name in "ab"]


@pytest.mark.parametrize("written", [False, True])
def test_smaller_again(vault, cluster, written):
    """Blocks behind the end do not stay in the lists, whether or not the rest of their group has changed."""
    cluster.make_volume("a", 1, 2, 3, 4)
    save(vault, cluster, "a")
    for index in (2, 3):
        cluster.discard("a", index)
    cluster.grow("a", 2 * MiB)
    if written:
        cluster.write("a", 0, data(5))
    for size in (2, 4):
        cluster.grow("a", size * MiB)
        backup = save(vault, cluster, "a") and find(vault, "a")

        assert restored(vault, "a") == cluster.content("a")
        assert compare(vault, cluster, backup, snapshot_of(vault, backup, cluster.listed())) == []


def test_snapshot_is_deleted_during_the_run(vault, cluster):
    """Its map reads as holes, which is no backup."""
    cluster.make_volume("a", 1)
    owners = cluster.owners

    def deleted(vid, objects):
        del cluster.states[vid]
        return bytes(len(owners(vid, objects)))

    cluster.owners = deleted

    assert "deleted while it was read" in save(vault, cluster, "a").failed["a"]
    assert find(vault, "a") is None


def test_a_clock_that_was_ahead(vault, cluster, monkeypatch):
    """The last backup is the newest, and the base of the next; also when the index is lost."""
    times = iter([1.8e9, 1.8e9 + YEAR, 1.8e9 + 60, 1.8e9 + 120])
    monkeypatch.setattr("sheepdog_backup.saving.new_run", lambda: new_run(next(times)))
    cluster.make_volume("a", 1, 2)
    made = []
    for seed in range(3, 7):
        cluster.write("a", 0, data(seed))
        cluster.reads.clear()
        made.append(save(vault, cluster, "a").run)
    assert (runs(vault, "a"), len(cluster.reads)) == (made, 1)
    vault.place.delete(file for file, _ in list(vault.place.names("index")))

    assert forget(vault, ["a"], last(1)) == 3
    assert restored(vault, "a") == cluster.content("a")


def test_two_clusters(vault, cluster):
    """Each has its own series under a name, though their snapshots have the same numbers."""
    other = Cluster("b" * 16)
    for seed, one in enumerate((cluster, other)):
        one.make_volume("db", seed)
        for _ in range(2):
            save(vault, one, "db")

    assert forget(vault, ["db"], last(1), cluster=other.identity()) == 1
    assert forget(vault, None, last(1)) == 1
    for one in (cluster, other):
        assert restored(vault, "db", prefer=one.identity()) == one.content("db")
        assert restored(vault, "db", cluster=one.identity()) == one.content("db")
    with pytest.raises(Ambiguous, match=f"{'a' * 16}.*{'b' * 16}.*--cluster"):
        find(vault, "db", prefer="c" * 16)
    assert [type(found) for found in find_all(vault)] == [Ambiguous]


def test_an_earlier_volume_keeps_its_last_backup(vault, cluster):
    """Unless the operator says otherwise."""
    cluster.make_volume("a", 1)
    made = [save(vault, cluster, "a", identity=identity).run for identity in ("old", "old", "new", "new")]
    forget(vault, ["a"], last(1))
    assert runs(vault, "a") == made[1::2]

    forget(vault, ["a"], last(1), replaced=True)
    assert runs(vault, "a") == made[3:]


def test_backups_of_release_1_1(vault, cluster, monkeypatch):
    """They restore, are no base, expire in the cluster's series, and a mixture in them is found."""
    cluster.make_volume("a", 1, 2)
    monkeypatch.setattr("sheepdog_backup.saving.new_run", lambda: new_run(1.8e9 + YEAR))
    file = file_name(vault, "a", save(vault, cluster, "a").run)
    monkeypatch.undo()
    released = "name run snapshot time size object redundancy used settings groups lists".split()  # noqa: SIM905
    fields = {key: vault.read_fields(file)[key] for key in released}
    fields["lists"] = {"0": vault.store(vault.store(data(1))[0] + vault.store(data(9))[0])[0].hex()}
    vault.write_fields(file, fields)
    vault.place.delete(name for name, _ in list(vault.place.names("index")))
    old = find(vault, "a", prefer=cluster.identity())
    assert restored(vault, "a") == {0: data(1), 1: data(9)}
    assert compare(vault, cluster, old, snapshot_of(vault, old, cluster.listed())) == [(MiB, 2 * MiB)]

    assert save(vault, cluster, "a").read_bytes == 2 * MiB
    assert forget(vault, ["a"], last(1), cluster=cluster.identity()) == 1
    assert restored(vault, "a") == cluster.content("a")
    assert len([state for state in cluster.listed() if state.tag]) == 1


def test_damaged_record(vault, cluster):
    """It keeps no volume from being saved, takes no sound backup's place, and is removed by the repair."""
    for name in "ab":
        cluster.make_volume(name, name)
    first, second = (save(vault, cluster, "a", "b").run for _ in range(2))
    file = file_name(vault, "a", second)
    vault.place.write(file, b"")
    assert {type(found).__name__ for found in find_all(vault)} == {"Backup", "Damaged"}
    forget(vault, ["a"], last(1))
    assert runs(vault, "a") == [first]

    saved = save(vault, cluster, "a", "b")
    assert (sorted(saved.volumes), saved.damaged) == (["a", "b"], [file])
    with pytest.raises(Damaged, match="--remove-damaged"):
        free(vault)
    remove_damaged(vault, check(vault))
    assert (check(vault).unreadable, free(vault)) == ([], (0, ""))


@pytest.mark.parametrize("victim", ["block", "list"])
def test_the_run_after_a_repair(vault, cluster, victim):
    """It stores what was removed although the volume has not changed, and space can be freed meanwhile."""
    cluster.make_volume("a", 1, 2)
    save(vault, cluster, "a")
    name = vault.digest(data(1)) if victim == "block" else find(vault, "a").lists[0]
    vault.place.write(piece_name(name), b"rubbish")
    found = check(vault, read_all=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(visits, "BEAT_S", 0.01)
        patch.setattr(visits, "POLL_S", 0.01)
        with visits.Visit(vault, new_run()), pytest.raises(Busy):
            remove_damaged(vault, found)
    remove_damaged(vault, found)
    assert free(vault)[0] is not None
    save(vault, cluster, "a")

    assert restored(vault, "a") == cluster.content("a")


@pytest.mark.parametrize("moment", ["backups", "pieces/00", "pieces/ff"])
def test_check_beside_other_work(vault, cluster, monkeypatch, moment):
    """A backup that is made, and one that is forgotten, at any moment of a check are no damage."""
    cluster.make_volume("a", 1, 2)
    save(vault, cluster, "a")
    names = vault.place.names

    def meanwhile(prefix):
        if prefix == moment:
            monkeypatch.undo()
            cluster.write("a", 0, data(3))
            save(vault, cluster, "a")
            forget(vault, ["a"], last(1))
            free(vault)
        return names(prefix)

    monkeypatch.setattr(vault.place, "names", meanwhile)
    found = check(vault, read_all=True)

    assert (found.damaged, found.unreadable, found.costs) == ([], [], [])


def test_snapshots_are_stored_once(vault, cluster):
    """A run reads only what no other state has, their pieces are not freed, and release 1.1 is kept out."""
    cluster.make_volume("a", 1, 2, objects=2 * GROUP)
    snapshots = cluster.freeze(["a"], "monday")[0]
    cluster.write("a", 1, data(3))
    for read in (3, 0):
        saved = Saving(vault, cluster).run(["a"], cluster.listed(), {}, {"a": Details("v", {b"k": b"v"}, snapshots)})
        assert saved.read_bytes == read * MiB
    forget(vault, ["a"], last(1))

    assert free(vault) == (0, "")
    assert ([one.tag for one in find(vault, "a").snapshots], find(vault, "a").attributes) == (["monday"], {b"k": b"v"})
    assert b'"version": 2' in vault.place.read("config")


def test_repository_vanishes_during_the_run(vault, cluster):
    """What is written into the empty mount point is no backup."""
    cluster.make_volume("a", 1)
    cluster.before_read = lambda owner, index: vault.place.delete(["config"])

    with pytest.raises(PlaceError, match="was replaced by another repository"):
        save(vault, cluster, "a")
    assert find(vault, "a") is None


def test_a_failed_first_run_leaves_a_usable_place(place):
    """Its key is no foreign file."""
    place.write("keys/0123", b"{}")

    assert open_vault(place, None, create=True).identity == open_vault(place, None).identity


def test_directories_are_synced(vault, cluster, monkeypatch, tmp_path):
    """Every directory on the way to a piece or a record is synced, and a failed sync leaves no backup."""
    cluster.make_volume("a", 1)
    root, synced, failing, fsync = tmp_path / "backups", set(), {}, os.fsync

    def spy(handle):
        path = os.readlink(f"/proc/self/fd/{handle}")
        if path in failing:
            raise OSError(failing[path], os.strerror(failing[path]))
        synced.add(path)
        fsync(handle)

    monkeypatch.setattr(os, "fsync", spy)
    first = save(vault, cluster, "a").run
    files = [*root.glob("pieces/*/*"), *root.glob("backups/*/*")]
    assert {str(parent) for file in files for parent in file.parents[:3]} <= synced

    failing[str(files[-1].parent)] = errno.EIO
    with pytest.raises(PlaceError, match="Input/output error"):
        save(vault, cluster, "a")
    assert runs(vault, "a") == [first]
    failing[str(files[-1].parent)] = errno.EINVAL  # as on a share that cannot sync directories
    assert save(vault, cluster, "a").volumes == ["a"]
