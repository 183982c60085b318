"""Voters on a real file system that has no free byte, while another writer takes all space that becomes free."""

from __future__ import annotations

import errno
import os
import subprocess
import threading
from contextlib import suppress
from dataclasses import replace

import pytest

from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.server import missing_service
from sheepdog.testing.processes.services import hold_ports
from sheepdog_cluster_raft import files
from sheepdog_cluster_raft.asking import ask
from sheepdog_cluster_raft.journal import FRAME, DurableJournal, without_padding
from sheepdog_cluster_raft.log import beat_entry
from sheepdog_cluster_raft.server import Server

ME = "10.0.0.1:4"
KiB, MiB = 1 << 10, 1 << 20


class Disk:
    """A small file system, and a writer that fills it."""

    def __init__(self, path, monkeypatch):
        self.path = path
        self._monkeypatch = monkeypatch
        self._filler = os.open(path / "filler", os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def fill(self):
        for size in (MiB, 4 * KiB, 512):
            with suppress(OSError):
                while True:
                    os.posix_fallocate(self._filler, os.fstat(self._filler).st_size, size)

    def keep_full(self):
        """Fills the disk now, and again after each call that could have freed space: the writer wins every race."""

        def then_fill(function):
            def call(*arguments, **keywords):
                result = function(*arguments, **keywords)
                self.fill()
                return result

            return call

        self.fill()
        for name in ("close", "ftruncate", "truncate", "replace", "rename", "unlink"):
            self._monkeypatch.setattr(os, name, then_fill(getattr(os, name)))

    def empty(self):
        self._monkeypatch.undo()
        os.ftruncate(self._filler, 0)

    def close(self):
        self.empty()
        os.close(self._filler)


@pytest.fixture(params=["tmpfs", "ext4", "xfs"])
def disk(request, tmp_path):
    path, image = tmp_path / "disk", tmp_path / "image"
    path.mkdir()
    commands = [["mount", "-t", "tmpfs", "-o", "size=48M", "tmpfs", path]]
    if request.param != "tmpfs":
        size = "300M" if request.param == "xfs" else "64M"  # the least that mkfs.xfs accepts
        commands = [
            ["truncate", "-s", size, image],
            [f"mkfs.{request.param}", image],
            ["mount", "-o", "loop", image, path],
        ]
    try:
        for command in commands:
            subprocess.run(command, capture_output=True, check=True)
    except OSError, subprocess.CalledProcessError:
        missing_service(f"{request.param} cannot be mounted here")
    disk = Disk(path, pytest.MonkeyPatch())
    yield disk
    disk.close()
    subprocess.run(["umount", "-l", path], check=False)


def put(voters, entry):
    """The entry is applied by a leader."""

    def applied():
        leaders = [server for server in voters.servers.values() if server._log.is_leader]
        answers, done = [], threading.Event()
        if leaders:
            leaders[0].put(entry, lambda success, _: (answers.append(success), done.set()))
            done.wait(1)
        assert [server.trouble for server in voters.servers.values()] == [None] * len(voters.servers)
        return answers == [True]

    wait_until(applied, "an entry to be applied")


def write(voters, size):
    for number in range(size // (100 * KiB)):
        put(voters, beat_entry(b"s" * 100 * KiB, number, (0, b"")))


def same_log(voters):
    wait_until(lambda: len({server.mark for server in voters.servers.values()}) == 1, "all voters to agree")
    return next(iter(voters.servers.values())).mark[0]


@pytest.mark.slow
def test_voters_go_on(disk, make_voters):
    """Voters store several times what they reserved, catch up from a snapshot, and restart, all on a full disk."""
    voters = make_voters(disk.path / "voters")
    disk.keep_full()
    write(voters, 3 * MiB)
    voters.stop(2)
    write(voters, 9 * MiB)
    voters.start(2)
    before = same_log(voters)
    voters.stop(0, 1, 2)
    voters.start(0, 1, 2)
    write(voters, MiB)

    assert same_log(voters) >= before + 10


def test_rewrite_after_a_failed_flush(disk, monkeypatch):
    """The new journal that follows an I/O error needs no new space, however often it is written."""

    def failing(_):
        raise OSError(errno.EIO, "Input/output error")

    journal = DurableJournal(disk.path, ME, [ME])
    disk.keep_full()
    for index in range(1, 5):
        journal.add(b"e" * 100 * KiB, index, 1)
        with monkeypatch.context() as patches:
            patches.setattr(os, "fdatasync", failing)
            assert not journal.sync()
        journal._retry_s = 0.0
        assert journal.sync()

    assert len(DurableJournal(disk.path, ME, reading=True)) == 4


def test_files_of_an_older_release(disk):
    """A voter whose files have no reserve starts on a full disk, and reserves space as soon as there is some."""
    journal = DurableJournal(disk.path, ME, [ME])
    journal.add(b"old", 1, 1)
    journal.close()
    for path in [*disk.path.glob("*.spare"), *disk.path.glob("*.first")]:
        path.unlink()
    path = disk.path / "journal"
    path.write_bytes(without_padding(path.read_bytes()) + FRAME.pack(100, 0) + b"torn")
    disk.fill()
    journal = DurableJournal(disk.path, ME)
    disk.empty()
    journal._reserve_s = 0.0
    journal.add(b"next", 2, 1)
    assert journal.sync()
    disk.keep_full()
    journal.add(b"e" * MiB, 3, 1)

    assert journal.sync()
    assert len(DurableJournal(disk.path, ME, reading=True)) == 3


def test_follower_gets_a_vote(disk, make_voters, ports):
    """A follower that started before the disk filled can become a voter. One that started later says that it cannot."""
    voters = make_voters(disk.path / "voters", 1)
    early, late = (f"127.0.0.1:{port}" for port in hold_ports(2, ports))

    def follow(index, address):
        options = replace(voters.options(0), self_address="none", listen=address, directory=str(disk.path / str(index)))
        voters.servers[index] = Server(options)
        voters.servers[index].start()
        wait_until(lambda: ask(address, options.keys), "the follower to answer")
        return ask(address, options.keys)

    follow(1, early)
    disk.keep_full()
    assert not follow(2, late).can_vote
    write(voters, MiB)
    first = voters.servers[0]
    first.propose((*voters.addresses, early), first.voters)
    wait_until(lambda: voters.servers[1].status()["role"] == "voter", "the follower to vote")
    write(voters, MiB)

    assert same_log(voters) >= 21
    assert first.voters.addresses == (*voters.addresses, early)


def test_cramped_journal_defers_entries(tmp_path, monkeypatch):
    """A journal that cannot grow asks for a snapshot at half of its space, and takes only the entries that fit."""

    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    journal = DurableJournal(tmp_path, ME, [ME])
    monkeypatch.setattr(os, "posix_fallocate", full)
    journal.add(b"e" * 3 * MiB, 1, 1)
    journal.sync()

    assert journal.is_cramped
    assert journal.takes([(b"e" * 500 * KiB, 2, 1)]) and not journal.takes([(b"e" * MiB, 2, 1)])


def test_names_cannot_be_exchanged(tmp_path, monkeypatch):
    """On such a file system the spare replaces the file, and a new spare is reserved."""
    monkeypatch.setattr(files, "exchange_names", lambda *_: False)
    file = files.ReservedFile(tmp_path / "file", KiB)
    for content in (b"the first", b"the second", b"third"):
        file.replace(content)

    assert file.path.read_bytes() == b"third".ljust(2 * KiB, b"\0")
    assert (tmp_path / "file.spare").stat().st_size == 2 * KiB
