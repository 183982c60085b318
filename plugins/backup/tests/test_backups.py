"""Volumes come back as they were, and what did not change is neither read nor sent."""

import os
import random
import threading

import pytest
from flock import Flock, MiB

from sheepdog.api import VdiExists
from sheepdog_backup import PlaceError, Restoration, Saving, find, forget, free, visits
from sheepdog_backup.manifests import GROUP, known, new_run
from sheepdog_backup.saving import tag_of


def data(seed, length=MiB):
    return random.Random(seed).randbytes(length)


def save(vault, flock, *names, **options):
    return Saving(vault, flock, **options).run(names, flock.listed(), flock.settings)


def restored(vault, name, target=None, **options):
    target = target or Flock()
    Restoration(vault, target, **options).run(find(vault, name), name)
    return target.content(name)


def test_round_trip(vault, flock):
    """Content, holes, size, redundancy and settings of volumes with objects of any size come back."""
    flock.create("a", 10 * MiB - 512)
    flock.create("b", 64 * MiB, object_bytes=16 * MiB)
    flock.settings["a"] = {"labels": '{"team":"web"}'}
    flock.write("a", 9, data(1))
    flock.write("a", 2, bytes(MiB))
    flock.write("b", 1, bytes(5 * MiB) + data(2, 11 * MiB))
    saved = save(vault, flock, "a", "b", "missing")

    assert sorted(saved.volumes) == ["a", "b"]
    assert saved.failed == {"missing": "No VDI found"}
    target = Flock()
    assert restored(vault, "a", target) == {9: data(1)}
    assert restored(vault, "b", target) == {1: bytes(5 * MiB) + data(2, 11 * MiB)}
    assert [target.working(name).size_bytes for name in "ab"] == [10 * MiB - 512, 64 * MiB]
    assert target.settings["a"] == flock.settings["a"]


def test_only_changes_are_read(vault, flock):
    """The next run reads what was written since, sends what no volume had, and sees what was freed and how it grew."""
    flock.create("a", 3 * GROUP * MiB)
    for index in (0, 1, GROUP, 2 * GROUP + 5):
        flock.write("a", index, data(index))
    save(vault, flock, "a")
    flock.reads.clear()
    assert save(vault, flock, "a").sent_bytes == 0
    assert flock.reads == []

    flock.write("a", 1, data(GROUP))  # which the place has already
    flock.write("a", 7, data(7))
    flock.discard("a", 0)
    flock.grow("a", 4 * GROUP * MiB)
    flock.write("a", 3 * GROUP, data(3))
    saved = save(vault, flock, "a")

    assert sorted(index for _, index in flock.reads) == [1, 7, 3 * GROUP]
    assert 2 * MiB < saved.sent_bytes < 2.3 * MiB
    assert restored(vault, "a") == flock.content("a")
    assert [state.tag for state in flock.listed() if state.tag] == [tag_of(vault, saved.run)]


def test_idle_volumes_cost_nothing(vault, flock):
    """An unchanged volume gets a backup but no new snapshot.

    The old snapshot remains a base, even when the backup that it was taken for is forgotten.
    """
    flock.create("a", 8 * MiB)
    flock.write("a", 1, data(1))
    flock.write("a", 5, data(5))
    save(vault, flock, "a")
    states = flock.listed()
    flock.settings["a"] = {"labels": "new"}
    newest = save(vault, flock, "a").run
    assert flock.listed() == states
    assert (find(vault, "a").run, find(vault, "a").settings) == (newest, {"labels": "new"})

    forget(vault, ["a"], lambda times: [max(times)])
    free(vault)
    flock.write("a", 1, data(2))
    flock.freeze(["a"], "mine")
    flock.reads.clear()
    save(vault, flock, "a")
    assert [index for _, index in flock.reads] == [1]
    assert restored(vault, "a") == {1: data(2), 5: data(5)}
    assert {state.tag for state in flock.listed()} >= {"mine"}


def test_interrupted_run(vault, flock, monkeypatch):
    """What an interrupted run had stored is not read again, though the volume has gone on; its snapshot goes."""
    monkeypatch.setattr("sheepdog_backup.saving.NOTE_S", 0)
    flock.create("a", 3 * GROUP * MiB)
    for index in (3, GROUP + 1, GROUP + 2, 2 * GROUP):
        flock.write("a", index, data(index))

    def fail(owner, index):
        if index >= 2 * GROUP:
            raise KeyboardInterrupt

    flock.before_read = fail
    with pytest.raises(KeyboardInterrupt):
        save(vault, flock, "a")
    assert known(vault) == {}
    flock.before_read = lambda owner, index: None
    flock.reads.clear()
    flock.write("a", GROUP + 2, data(99))
    save(vault, flock, "a")

    assert sorted(index for _, index in flock.reads) == [GROUP + 1, GROUP + 2, 2 * GROUP][1:]
    assert restored(vault, "a") == flock.content("a")
    assert len([state for state in flock.listed() if state.tag]) == 1
    assert known(vault, kind="unfinished") == {}


def test_broken_upload(vault, flock, monkeypatch):
    """If the place refuses, the run says so at once, and the next one sends only what is missing."""
    flock.create("a", 8 * MiB)
    for index in range(8):
        flock.write("a", index, data(index))
    write, written = vault.place.write, []

    def refuse(name, content):
        if name.startswith("pieces/") and len(written) == 3:
            raise PlaceError("the disk is full")
        write(name, content)
        if name.startswith("pieces/"):
            written.append(name)

    monkeypatch.setattr(vault.place, "write", refuse)
    with pytest.raises(PlaceError, match="the disk is full"):
        save(vault, flock, "a", transfers=1)
    monkeypatch.undo()

    assert 5 * MiB < save(vault, flock, "a").sent_bytes < 5.1 * MiB
    assert restored(vault, "a") == flock.content("a")


def test_unreadable_volume(vault, flock):
    """A volume with lost objects does not prevent the backup of the others."""
    for name in "ab":
        flock.create(name, 4 * MiB)
        flock.write(name, 1, data(name))
    del flock.objects[flock.working("a").vid, 1]
    saved = save(vault, flock, "a", "b")

    assert (saved.volumes, saved.failed) == (["b"], {"a": "nobody has object 1"})


@pytest.fixture
def hasty(monkeypatch):
    """Shortens the heartbeat and polling intervals to fractions of a second."""
    monkeypatch.setattr(visits, "BEAT_S", 0.05)
    monkeypatch.setattr(visits, "POLL_S", 0.01)


@pytest.mark.usefixtures("hasty")
def test_two_runs_at_once(vault, flock):
    """A volume that another run is saving is left to it. Others are saved beside."""
    for name in "ab":
        flock.create(name, 4 * MiB)
        flock.write(name, 1, data(name))
    reading, go_on = threading.Event(), threading.Event()
    results = []

    def wait(owner, index):
        reading.set()
        assert go_on.wait(30)

    flock.before_read = wait
    first = threading.Thread(target=lambda: results.append(save(vault, flock, "a")))
    first.start()
    assert reading.wait(30)
    flock.before_read = lambda owner, index: None
    second = save(vault, flock, "a", "b")
    go_on.set()
    first.join()

    assert (second.volumes, list(second.left)) == (["b"], ["a"])
    assert results[0].volumes == ["a"]
    assert restored(vault, "a") == flock.content("a")


@pytest.mark.usefixtures("hasty")
def test_space_is_not_freed_beside_a_run(vault, flock):
    """Backups can be forgotten at any time, but chunks are only freed when no run may rely on them."""
    flock.create("a", 4 * MiB)
    for seed in (1, 2):
        flock.write("a", 1, data(seed))
        newest = save(vault, flock, "a").run
    with visits.Visit(vault, "20260101T000000-000abc"):
        vault.place.delete(
            f"backups/{vault.hidden('a')}/{run}" for runs in known(vault, "a").values() for run in runs if run != newest
        )
        freed, who = free(vault)
        assert freed is None
        assert "@" in who
    freed, _ = free(vault)

    assert MiB < freed < 1.1 * MiB
    assert restored(vault, "a") == {1: data(2)}
    assert free(vault) == (0, "")


def test_dead_runs_hold_nobody_up(vault, flock, monkeypatch):
    """A run without heartbeats is declared dead, and detects that if it was still alive."""
    monkeypatch.setattr(visits, "POLL_S", 0.01)
    monkeypatch.setattr(visits, "DEAD_S", 0.1)
    flock.create("a", 4 * MiB)
    flock.write("a", 1, data(1))

    def sleep(owner, index):
        assert free(vault)[0] is not None

    flock.before_read = sleep
    with pytest.raises(PlaceError, match="another process considered this run dead"):
        save(vault, flock, "a")
    assert known(vault) == {}
    flock.before_read = lambda owner, index: None
    assert save(vault, flock, "a").volumes == ["a"]


def test_a_run_that_was_taken_for_dead_is_no_base(vault, flock, monkeypatch):
    """Chunks that it had stored were freed while it slept, so the next run stores them again."""
    monkeypatch.setattr(visits, "POLL_S", 0.01)
    monkeypatch.setattr(visits, "DEAD_S", 0.1)
    monkeypatch.setattr(visits, "BEAT_S", 3600)
    monkeypatch.setattr("sheepdog_backup.saving.NOTE_S", -1)
    flock.create("a", 4 * MiB)
    for index in (1, 2):
        flock.write("a", index, data(index))

    def sleep(owner, index):
        if index == 2:
            assert free(vault)[0] > 0

    flock.before_read = sleep
    with pytest.raises(PlaceError, match="another process considered this run dead"):
        save(vault, flock, "a", transfers=1)
    flock.before_read = lambda owner, index: None
    save(vault, flock, "a")

    assert restored(vault, "a") == flock.content("a")


def test_forget(vault, flock, monkeypatch):
    """Those that the rule does not keep are gone, of the named volumes alone."""
    times = iter(range(1_790_000_000, 1_790_000_000 + 100 * 3600, 3600))
    monkeypatch.setattr("sheepdog_backup.saving.new_run", lambda: new_run(next(times)))
    for name in "ab":
        flock.create(name, 4 * MiB)
    for _ in range(4):
        save(vault, flock, "a", "b")
    assert forget(vault, ["a"], lambda times: sorted(times)[-1:]) == 3
    assert {hidden: len(runs) for hidden, runs in known(vault).items()} == {vault.hidden("a"): 1, vault.hidden("b"): 4}
    assert forget(vault, None, lambda times: sorted(times)[-2:]) == 2


def test_restoration_goes_on(vault, flock):
    """An interrupted one continues; a volume that exists is not touched."""
    flock.create("a", 64 * MiB)
    for index in range(64):
        flock.write("a", index, data(index))
    save(vault, flock, "a")
    target = Flock()
    written = []

    def fail(index):
        if index == 40:
            raise KeyboardInterrupt
        written.append(index)

    target.before_write = fail
    with pytest.raises(KeyboardInterrupt):
        restored(vault, "a", target)
    target.before_write = written.append
    assert restored(vault, "a", target) == flock.content("a")
    assert sorted(written) == list(range(64))
    with pytest.raises(VdiExists):
        restored(vault, "a", target)


def test_many_volumes(vault, flock):
    """Hundreds are saved by one run; the second one reads nothing."""
    names = [f"v{number}" for number in range(100)]
    for name in names:
        flock.create(name, 4 * MiB)
        flock.write(name, 0, os.urandom(512))
    assert len(save(vault, flock, *names).volumes) == 100
    flock.reads.clear()
    assert len(save(vault, flock, *names).volumes) == 100
    assert flock.reads == []
