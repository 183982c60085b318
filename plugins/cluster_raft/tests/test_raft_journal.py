"""What a voter keeps on disk, and what crashes and damages do to it."""

from __future__ import annotations

import errno
import itertools
import os
import resource
import shutil
from contextlib import contextmanager

import pytest
from tests.support.fakes.bad_sectors import BadSectors

from sheepdog_cluster_raft import files
from sheepdog_cluster_raft.journal import (
    FRAME,
    DurableJournal,
    JournalDamaged,
    Latest,
    lacks_entries,
    pack_snapshot,
    stored_voters,
    without_padding,
)
from sheepdog_cluster_raft.voters import Voters

ME = "10.0.0.1:4"


def opened(directory) -> DurableJournal:
    return DurableJournal(directory, ME)


def filled(directory, count: int = 6) -> DurableJournal:
    journal = opened(directory)
    for index in range(1, count + 1):
        journal.add(b"entry %d" % index, index, 1)
    journal.setCurrentTerm(7, "10.0.0.2:4")
    journal.sync()
    return journal


def content(path) -> bytes:
    """The file as 1.1.0 wrote it: without the space that is allocated ahead."""
    return without_padding(path.read_bytes())


def entries(journal) -> list[int]:
    return [index for _, index, _ in journal[:]]


def test_everything_comes_back(tmp_path):
    """Entries, cuts, term and vote are as they were before the process died."""
    journal = filled(tmp_path)
    journal.deleteEntriesFrom(4)
    journal.add(b"other", 5, 2)
    journal.sync()
    again = opened(tmp_path)

    assert again[:] == [*((b"entry %d" % i, i, 1) for i in range(1, 5)), (b"other", 5, 2)]
    assert (again.getCurrentTerm(), again.getVotedForNodeId()) == (7, "10.0.0.2:4")
    assert again[-1] == (b"other", 5, 2) and len(again) == 5


def test_not_synced(tmp_path):
    """Only changes that were not synced may be lost."""
    journal = filled(tmp_path)
    journal.add(b"late", 7, 1)
    journal.setCurrentTerm(8, None)

    assert entries(opened(tmp_path)) == [1, 2, 3, 4, 5, 6]
    assert opened(tmp_path).getCurrentTerm() == 7


def test_torn_append(tmp_path):
    """A crash at any byte of an append leaves what was there before it."""
    filled(tmp_path)
    path = tmp_path / "journal"
    journal = opened(tmp_path)
    before = content(path)
    journal.add(b"torn", 7, 1)
    journal.sync()
    after = content(path)
    assert after.startswith(before)
    for end in range(len(before), len(after)):
        path.write_bytes(after[:end])
        assert entries(opened(tmp_path)) == [1, 2, 3, 4, 5, 6], f"cut after {end} bytes"
    path.write_bytes(after[: len(before)] + bytes(len(after) - len(before)))

    assert entries(opened(tmp_path)) == [1, 2, 3, 4, 5, 6], "zeroes where the append was to be"


def test_appended_after_a_torn_end(tmp_path):
    """The torn end is gone, so what is appended next is found."""
    filled(tmp_path)
    path = tmp_path / "journal"
    path.write_bytes(content(path) + FRAME.pack(100, 0) + b"part" * 20)
    journal = opened(tmp_path)
    journal.add(b"next", 7, 1)
    journal.sync()

    assert entries(opened(tmp_path)) == [1, 2, 3, 4, 5, 6, 7]
    assert b"part" not in path.read_bytes()


def test_power_loss_in_a_long_append(tmp_path, monkeypatch):
    """Whichever sector of an append is lost while the others are kept, the journal is not taken for damaged."""
    journal = filled(tmp_path)
    path = tmp_path / "journal"
    flushed = [path.read_bytes()[:8192]]
    journal.add(b"long" * 1000, 7, 1)
    journal.add(b"short", 8, 1)
    with monkeypatch.context() as patches:
        patches.setattr(os, "fdatasync", lambda _: flushed.append(path.read_bytes()[:8192]))
        assert journal.sync()

    assert len(flushed) > 1
    for old, new in itertools.pairwise(flushed):
        for at in range(0, 8192, 512):
            path.write_bytes(new[:at] + old[at : at + 512] + new[at + 512 :])
            assert entries(opened(tmp_path))[:6] == [1, 2, 3, 4, 5, 6], f"sector at {at}"


def test_damage_is_refused(tmp_path):
    """A damaged entry with sound ones behind it is no torn end: others count on what is there."""
    filled(tmp_path)
    path = tmp_path / "journal"
    data = bytearray(path.read_bytes())
    data[data.index(b"entry 3")] ^= 1
    path.write_bytes(data)
    with pytest.raises(JournalDamaged, match="is damaged at byte"):
        opened(tmp_path)

    assert path.read_bytes() == data


@pytest.mark.parametrize("data", [b"something else", b"\0" * 100])
def test_foreign_file(tmp_path, data):
    """A file that is no journal is refused, and stays as it is."""
    (tmp_path / "journal").write_bytes(data)
    with pytest.raises(JournalDamaged, match="not written by this driver"):
        opened(tmp_path)

    assert (tmp_path / "journal").read_bytes() == data


@contextmanager
def full_after(path, more_bytes: int):
    """The disk takes only so many more bytes of the file, allocated or not. The last write is a short one."""
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (len(content(path)) + more_bytes, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


@pytest.mark.parametrize("restart", [False, True])
def test_full_disk(tmp_path, restart):
    """What a full disk takes of an entry does not stay in the way of later ones, be there a restart in between or not.

    Until it can be stored, the entry does not count as stored.
    """
    journal = filled(tmp_path)
    before = (tmp_path / "journal").read_bytes()
    journal.add(b"torn", 7, 1)
    with full_after(tmp_path / "journal", 5):
        stored = journal.sync()
    assert (tmp_path / "journal").read_bytes() == before
    if restart:
        journal = opened(tmp_path)
        journal.add(b"torn", 7, 1)
    journal.add(b"next", 8, 1)
    journal._retry_s = 0.0

    assert not stored and journal.sync()
    assert entries(opened(tmp_path)) == [1, 2, 3, 4, 5, 6, 7, 8]
    assert opened(tmp_path)[-2:] == [(b"torn", 7, 1), (b"next", 8, 1)]


@pytest.mark.parametrize("broken", ["pwrite", "fdatasync"])
def test_disk_error(tmp_path, monkeypatch, caplog, broken):
    """After an error the file's content is unknown, so ``sync`` only succeeds once it has rewritten everything."""

    def failing(*_: object) -> int:
        raise OSError(errno.EIO, "Input/output error")

    journal = filled(tmp_path)
    journal.add(b"late", 7, 1)
    with monkeypatch.context() as patches:
        patches.setattr(os, broken, failing)
        stored = journal.sync()
        trouble = journal.trouble
    journal._retry_s = 0.0
    inode = (tmp_path / "journal").stat().st_ino

    assert not stored and journal.sync() and journal.trouble is None
    assert f"cannot write {tmp_path}/journal: Input/output error" == trouble and trouble in caplog.text
    assert entries(opened(tmp_path)) == [1, 2, 3, 4, 5, 6, 7]
    assert (tmp_path / "journal").stat().st_ino != inode


def test_another_voter(tmp_path):
    """The vote of one voter is not that of another one."""
    filled(tmp_path)
    with pytest.raises(JournalDamaged, match=r"belongs to the voter 10.0.0.1:4"):
        DurableJournal(tmp_path, "10.0.0.9:4")


def snapshot(directory, last: int) -> None:
    fields = [[b"entry %d" % index, index, 1] for index in (last - 1, last)]
    (directory / "snapshot").write_bytes(pack_snapshot([*fields, "state"], Voters(0, (ME,))))


def test_compacted(tmp_path):
    """Entries that a snapshot replaces are gone; the others, term and vote stay."""
    journal = filled(tmp_path)
    snapshot(tmp_path, 4)
    journal.deleteEntriesTo(2)
    journal.add(b"entry 7", 7, 1)
    journal.sync()
    again = opened(tmp_path)

    assert entries(again) == [3, 4, 5, 6, 7]
    assert again.getVotedForNodeId() == "10.0.0.2:4"


def test_crash_before_compaction(tmp_path):
    """A crash between the snapshot and the removal of what it replaces costs no entry behind it."""
    filled(tmp_path)
    snapshot(tmp_path, 4)

    assert entries(opened(tmp_path)) == [3, 4, 5, 6]


def test_replaced(tmp_path):
    """After a leader's snapshot replaced the whole log, the log begins with it."""
    journal = filled(tmp_path)
    snapshot(tmp_path, 20)
    journal.clear()
    for index in (19, 20):
        journal.add(b"entry %d" % index, index, 1)
    journal.sync()

    assert entries(opened(tmp_path)) == [19, 20]


@pytest.mark.parametrize("damage", ["missing", "damaged"])
def test_snapshot_lost(tmp_path, damage):
    """A log whose beginning is in a snapshot that is not there is none."""
    journal = filled(tmp_path)
    snapshot(tmp_path, 4)
    journal.deleteEntriesTo(2)
    journal.sync()
    if damage == "missing":
        (tmp_path / "snapshot").unlink()
    else:
        (tmp_path / "snapshot").write_bytes(b"x" * 40)
    with pytest.raises(JournalDamaged, match=damage):
        opened(tmp_path)


def test_bad_bit_in_the_voters_of_a_snapshot(tmp_path):
    """It does not pass for the snapshot of an older release, which has no voters."""
    snapshot(tmp_path, 4)
    content = bytearray((tmp_path / "snapshot").read_bytes())
    content[-1] ^= 1
    (tmp_path / "snapshot").write_bytes(content)

    with pytest.raises(JournalDamaged, match="damaged list of voters"):
        DurableJournal(tmp_path, ME)


@pytest.mark.parametrize("name", ["journal", "snapshot"])
def test_an_unreadable_file_is_damage(tmp_path, name):
    """It does not pass by itself as a full disk does, so the sheep must say what to do."""
    filled(tmp_path).close()
    (tmp_path / name).unlink(missing_ok=True)
    (tmp_path / name).mkdir()

    with pytest.raises(JournalDamaged, match=f"{name} cannot be read"):
        opened(tmp_path)


def test_an_unusable_spare_is_replaced(tmp_path):
    """The content of a spare is not needed."""
    filled(tmp_path).close()
    (tmp_path / "journal.spare").unlink()
    (tmp_path / "journal.spare").mkdir()

    journal = opened(tmp_path)
    journal.deleteEntriesTo(0)

    assert journal.sync() and entries(opened(tmp_path)) == [1, 2, 3, 4, 5, 6]


def test_an_older_copy_of_the_whole_directory(tmp_path):
    """Its log agrees with its file ``latest``, but the voter has acknowledged more since."""
    directory, voters = tmp_path / "raft", Voters(0, (ME, "10.0.0.2:4", "10.0.0.3:4"))
    directory.mkdir()
    journal = DurableJournal(directory, ME, voters.addresses)
    for index in (1, 2):
        shutil.copytree(directory, tmp_path / f"before {index}")
        journal.add(b"command", index, 1)
        assert journal.sync() and Latest(voters, (1, index)).write(str(directory), ME)
    journal.close()
    assert not lacks_entries(str(directory), ME)

    shutil.rmtree(directory)
    (tmp_path / "before 2").rename(directory)

    assert lacks_entries(str(directory), ME)


@pytest.mark.parametrize("damage", [os.unlink, lambda path: os.truncate(path, 0), lambda path: path.write_text("junk")])
def test_a_lost_log_does_not_bring_back_the_first_voters(tmp_path, damage):
    """The first host would take itself for the only voter."""
    DurableJournal(tmp_path, ME, [ME]).close()
    Latest(today := Voters(9, (ME, "10.0.0.2:4", "10.0.0.3:4")), (1, 12)).write(str(tmp_path), ME)

    damage(tmp_path / "journal")

    assert stored_voters(str(tmp_path), ME) == today
    assert stored_voters(str(tmp_path), "10.0.0.2:4") != today
    (tmp_path / "journal").unlink(missing_ok=True)
    assert DurableJournal(tmp_path, ME, today.addresses).lists.newest == today


def test_unreadable_blocks(tmp_path, monkeypatch):
    """One that may hide a frame stops the voter, and changes nothing. One in the space behind them does not."""
    journal, sectors = filled(tmp_path, 400), BadSectors(monkeypatch)
    journal.close()
    end = len(content(tmp_path / "journal"))
    for at in (0, 4096, end):
        sectors.spoil(tmp_path / "journal", at)
        with pytest.raises(JournalDamaged, match="cannot be read"):
            opened(tmp_path)
        sectors.heal()

    sectors.spoil(tmp_path / "journal", end + 8192)
    assert entries(opened(tmp_path)) == list(range(1, 401))


def test_a_node_without_a_directory_or_an_address_has_no_stored_voters(tmp_path):
    """A follower needs neither."""
    assert stored_voters(None, ME) is stored_voters(str(tmp_path), None) is None


def test_no_initial_voters_are_stored_by_a_reader_or_without_any(tmp_path):
    """The first list that is stored counts for good."""
    DurableJournal(tmp_path, ME, [ME], reading=True)
    assert not list(tmp_path.iterdir())
    opened(tmp_path).close()

    assert DurableJournal(tmp_path, ME, [ME]).lists.first.addresses == (ME,)


@pytest.mark.parametrize("flush", [False, True])
def test_overwrite_flushes_the_name(tmp_path, monkeypatch, flush):
    """A power loss could otherwise lose a new file whose content was flushed."""
    flushed = []
    monkeypatch.setattr(files, "sync_directory", flushed.append)

    files.overwrite(tmp_path / "new", b"data", flush=flush)

    assert flushed == [tmp_path] * flush


def test_an_unreadable_inode_is_no_empty_log(tmp_path, monkeypatch):
    """The voter does not start while the disk cannot say whether it has a log, and has all entries afterwards."""
    filled(tmp_path)

    def stat(path, *, real=os.stat, **options):
        if path in (tmp_path / "journal", str(tmp_path / "journal")):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return real(path, **options)

    with monkeypatch.context() as failing, pytest.raises(OSError, match="Input/output error"):
        failing.setattr(os, "stat", stat)
        opened(tmp_path)

    assert entries(opened(tmp_path)) == [1, 2, 3, 4, 5, 6]
