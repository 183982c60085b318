"""A thin node notices the loss of several files at once, and never takes an inaccessible file for a lost one."""

import builtins
import errno
import os
from dataclasses import replace
from functools import partial

import pytest
from tests.support.fakes.bad_sectors import BadSectors

from sheepdog import plugins
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.config import JournalConfig, SheepConfig
from sheepdog.daemon.data.storage.disk_identity import FileIdentity
from sheepdog.daemon.data.storage.disk_survey import survey
from sheepdog.daemon.data.storage.identity_files import pack_identity
from sheepdog.daemon.data.storage.journal_files import JournalFile
from sheepdog.daemon.data.storage.manifest import check_history
from sheepdog.daemon.data.storage.storedir import StoreDirectory
from sheepdog.daemon.edges import opening
from sheepdog.daemon.identity import CRASHED, SHUT_DOWN
from sheepdog.daemon.repair.disks.lost_writes import check_lost_writes
from sheepdog.daemon.repair.recovery.records.notes import FileNotes
from sheepdog.errors import ConfigError
from sheepdog.model.clusterinfo import ClusterFlag, DiskConfig
from sheepdog.model.epochs import EpochRecord
from sheepdog.model.ids import data_oid
from sheepdog.model.journal_entry import scan
from sheepdog.testing.kits.cluster import kit_node
from sheepdog.testing.kits.store import get
from sheepdog.toolkit.records import pack_record

CONFIG = DiskConfig(ctime=7 << 32, copies=3, flags=ClusterFlag.THIN)
KEY, DATA = ShardKey(data_oid(1, 0)), b"x" * 4096


class Host:
    """The directories of a node, opened in the order in which ``sheep`` does it."""

    def __init__(self, base):
        self.base, self.is_torn = base, False
        self.config = SheepConfig(str(base), (f"{base}/obj",))
        self.storedir = StoreDirectory(str(base))
        self.storedir.prepare()
        self.storedir.write_config(CONFIG)
        self.members(1)
        self.storedir.write_metadata(pack_record(b"rows"), more=False)
        notes = FileNotes(str(base))
        notes.save()
        notes.close()

    def tear(self):
        self.is_torn = True

    def members(self, count):
        self.storedir.write_epoch(1, EpochRecord(tuple(replace(kit_node(n), vnodes=1) for n in range(count)), 1))

    def start(self):
        found = survey(self.config)
        self.identity = FileIdentity(self.config, self.storedir, found)
        self.storedir.prepare()
        self.forgot = check_history(self.storedir, found.host, accepted=found.accepted)
        arguments = (self.storedir, CONFIG, "packs", kit_node(0).id, 0, plugins.make_object_store)
        before_loss = partial(check_lost_writes, self.storedir, accepted=found.accepted)
        self.stores = opening.LocalStores(self.config, *arguments, before_loss=before_loss, log_torn=self.tear)
        if self.stores.is_outdated:
            try:
                check_lost_writes(self.storedir, accepted=found.accepted)
            except ConfigError:
                self.crash()  # the process ends
                raise
        return self.stores

    def write(self):
        self.start().first.create(KEY, DATA, offset_bytes=0, size_bytes=len(DATA), sparse=True, durable=True)
        if (log := self.stores.first.log) is not None:
            log.meet_primary(1, 0)  # as before the first erasure-coded write
        record = self.identity.record
        self.identity.save(replace(record, ctime=CONFIG.ctime, generation=record.generation + 1, epoch=1))

    def stop(self):
        self.stores.finish(self.stores.first)

    def crash(self):
        store = self.stores.first
        if (journal := store.log._given.made) is not None:
            journal.close(remove=False)
        store.engine._disks.close()

    def lose(self, *patterns, how=os.unlink):
        for pattern in patterns:
            paths = list(self.base.glob(pattern))
            assert paths, pattern
            for path in paths:
                how(path)

    def has_lost(self):
        lost = self.start().has_lost and self.stores.is_outdated
        self.stop()
        return lost

    def has_data(self):
        data = get(self.start().first, KEY)
        self.stop()
        return data == DATA and not self.stores.has_lost and not self.stores.is_outdated


def zero(path):
    size = path.stat().st_size
    os.truncate(path, 0)
    os.truncate(path, size)


HOWS = {"deleted": os.unlink, "emptied": lambda path: os.truncate(path, 0), "zeroed": zero}
LOGS = ["obj/packs/log*", "strip_log*"]


@pytest.fixture
def host(tmp_path):
    (tmp_path / "base").mkdir()
    return Host(tmp_path / "base")


@pytest.mark.parametrize("how", HOWS)
@pytest.mark.parametrize("more", [(), ("manifest",), ("manifest", "copies/manifest")])
@pytest.mark.parametrize("log", LOGS)
def test_all_files_of_the_log(host, log, how, more):
    """The node reports a loss, also if the list of its logs is gone too."""
    host.members(3)
    host.write()
    host.crash()
    host.lose(log, *more, how=HOWS[how])

    assert host.has_lost()


@pytest.mark.parametrize("name", ["obj/packs/log", "obj/packs/log.end", "strip_log*", "journal_file*"])
def test_damaged_log_of_the_only_storage_node(host, name):
    """No other host can repair it, so every start is refused until the operator accepts the loss."""
    if name.startswith("journal"):
        host.config = replace(host.config, journal=JournalConfig(64 << 20))
    host.write()
    host.stop()
    host.write()
    host.crash()
    host.lose(name)

    for _ in range(2):
        with pytest.raises(ConfigError, match=rf"no other host has stored objects.*touch {host.base}/sheepdog-accept"):
            host.start()
    (host.base / "sheepdog-accept").touch()
    assert host.start().is_outdated and get(host.stores.first, KEY) == DATA

    host.stores.first.abilities.integrity.clear_outdated()  # the node serves
    host.stop()
    (host.base / "sheepdog-accept").unlink()
    assert not host.start().is_outdated
    host.stop()


@pytest.mark.parametrize("log", ["strip_log", "journal_file"])
def test_older_copies_of_all_files_of_the_log(host, log):
    """They agree with each other, but lack an acknowledged entry."""
    host.members(3)
    if log == "journal_file":
        host.config = replace(host.config, journal=JournalConfig(64 << 20))
    host.write()
    older = {path: path.read_bytes() for path in host.base.glob(f"{log}*")}
    if log == "journal_file":
        host.stores.first.write(KEY, DATA, offset_bytes=0, durable=True)
    else:
        host.stores.first.log.meet_primary(2, 0)
    host.crash()
    for path, content in older.items():
        path.write_bytes(content)

    assert host.has_lost()


@pytest.mark.parametrize("log", LOGS)
def test_after_a_clean_stop(host, log):
    """The log had no entries, so the loss of its record means nothing."""
    host.write()
    host.stop()
    host.lose(log)

    assert host.has_data()


def test_journal_in_another_directory(host, tmp_path):
    """A start without the option is refused while the journal exists, and reports a loss when it does not."""
    (tmp_path / "fast").mkdir()
    host.members(3)
    plain, host.config = host.config, replace(host.config, journal=JournalConfig(64 << 20, str(tmp_path / "fast")))
    host.write()
    host.crash()
    host.config = plain

    with pytest.raises(ConfigError, match=r"start the sheep with -j dir=.*fast"):
        host.start()
    host.lose("../fast/journal_file*")
    assert host.has_lost()


def test_skipped_journal(host):
    """The writes that the operator discards on one node are repaired from the other members."""
    host.members(3)
    host.config = replace(host.config, journal=JournalConfig(64 << 20, skip=True))
    host.write()
    host.crash()

    assert host.has_lost()


@pytest.mark.parametrize("how", HOWS)
@pytest.mark.parametrize(("name", "words"), [("epoch/00000001", "lost epoch 1"), ("metadata", "metadata and its copy")])
def test_history_that_only_this_node_had(host, how, name, words):
    """Without the file and its copy, the node starts only when the operator accepts that."""
    host.write()
    host.stop()
    host.lose(name, f"copies/{name.replace('/', '-')}", how=HOWS[how])

    with pytest.raises(ConfigError, match=f"{words}.*sheepdog-accept"):
        host.start()
    (host.base / "sheepdog-accept").touch()
    assert host.has_data()


@pytest.mark.parametrize("how", HOWS)
def test_state_of_recovery(host, how):
    """The node no longer knows whether it has lost a disk or missed an epoch, and assumes both."""
    host.write()
    host.stop()
    assert host.has_data() and not host.forgot
    host.lose("recovery.state", "copies/recovery.state", how=HOWS[how])

    assert host.has_data() and host.forgot


@pytest.mark.parametrize("ending", [CRASHED, SHUT_DOWN])
@pytest.mark.parametrize(
    ("name", "how"),
    [*(("recovery.active", how) for how in HOWS), ("recovery.removed", "deleted"), ("recovery.removed", "emptied")],
)
def test_notes_of_changes_under_way(host, name, how, ending):
    """After a crash, only they say which objects may differ from those of the other hosts."""
    host.write()
    host.identity.save(replace(host.identity.record, ending=ending))
    host.stop()
    host.lose(name, how=HOWS[how])

    assert host.has_data() and host.forgot == (ending == CRASHED)


def test_marks_of_a_release_without_tags(host):
    """Zeros are its empty list."""
    host.write()
    record = replace(host.identity.record, ending=CRASHED, files="recovery.active")
    host.storedir.write_identity(pack_identity(record, host.identity.disks()))
    host.stop()
    host.lose("recovery.active", how=zero)

    assert host.has_data() and not host.forgot


@pytest.mark.parametrize("code", ["EACCES", "EMFILE", "EDQUOT", "ENOMEM", "EROFS"])
def test_inaccessible_files(host, monkeypatch, code):
    """For each file in turn, the node refuses to start and names it. Afterwards it has all its data."""
    host.write()
    host.stop()  # commits the pack
    host.write()
    host.crash()
    names = ["config", "identity", "manifest", "metadata", "recovery.state", "epoch/00000001", "sums/state"]
    names += ["strip_log0", "strip_log.end", "obj/sheepdog.id", "obj/packs/index.db", "obj/packs/00000001.pack"]
    names += ["obj/packs/00000001.sums", "obj/packs/log", "obj/packs/log.end"]

    def refusing(function, denied):
        def refuse(path, *arguments, **options):
            if str(path) == denied:
                raise OSError(getattr(errno, code), code, denied)
            return function(path, *arguments, **options)

        return refuse

    for name in names:
        path = host.base / name
        with monkeypatch.context() as patch:
            patch.setattr(os, "open", refusing(os.open, str(path)))
            patch.setattr(builtins, "open", refusing(builtins.open, str(path)))
            patch.setattr(type(path), "read_bytes", refusing(type(path).read_bytes, str(path)))
            with pytest.raises(ConfigError, match=f"{name}: {code}"):
                host.start()

    assert host.has_data()


# ---- unreadable sectors, and the last entry


def crashed_with_old_ends(host, log):
    """Returns the file with the entries of that log, and the offset of the last one."""
    if log == "journal_file":
        host.config = replace(host.config, journal=JournalConfig(64 << 20))
    host.write()
    end = (host.base / f"{log}.end").read_bytes()
    if log == "journal_file":
        host.stores.first.write(KEY, DATA, offset_bytes=0, durable=True)
    else:
        host.stores.first.log.meet_primary(2, 0)
    host.crash()
    (host.base / f"{log}.end").write_bytes(end)
    os.setxattr(host.base, f"user.sheepdog.{log}.end", end)
    with (path := host.base / f"{log}0").open("rb") as file:
        return path, list(scan(file.read(1 << 20)))[-1].at


def overwrite(path, at, change):
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([change(os.pread(file.fileno(), 1, at)[0])]), at)


@pytest.mark.parametrize("log", ["strip_log", "journal_file"])
def test_an_unreadable_entry(host, monkeypatch, log):
    """The only node refuses to start and keeps the log. A bad sector behind the entries does not matter."""
    (path, at), sectors = crashed_with_old_ends(host, log), BadSectors(monkeypatch)
    sectors.spoil(path, at)

    with pytest.raises(ConfigError, match=rf"{log}0 cannot be read.*left the file as it is"):
        host.start()

    sectors.heal()
    sectors.spoil(path, 1 << 19)
    assert host.has_data()


@pytest.mark.parametrize("log", ["strip_log", "journal_file"])
def test_a_wrong_bit_in_the_last_entry(host, log):
    """It was complete, so it may have been acknowledged."""
    host.members(3)
    path, at = crashed_with_old_ends(host, log)
    overwrite(path, at + 509, lambda byte: byte ^ 4)

    assert host.has_lost()


def test_a_torn_entry_of_the_journal(host):
    """That is no loss, but the node's replicas are unproven."""
    path, at = crashed_with_old_ends(host, "journal_file")
    overwrite(path, at + 600, lambda _: 0)

    assert host.has_data() and host.is_torn


def test_unreadable_notes_after_a_crash(host, monkeypatch):
    """They count as lost, and not as empty."""
    host.write()
    host.identity.save(replace(host.identity.record, ending=CRASHED))
    host.crash()
    BadSectors(monkeypatch).spoil(host.base / "recovery.active", 0)

    host.start()

    assert host.forgot
    host.stop()


def test_a_write_error_at_the_start(host, monkeypatch):
    """The node names the file and ends. The next start finds the undo state, which it could not copy."""

    def failing(*_):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    host.write()
    host.crash()
    with monkeypatch.context() as patch, pytest.raises(ConfigError, match=r"cannot write .*strip_log.*Input/output"):
        patch.setattr(JournalFile, "append", failing)
        host.start()

    assert 1 in host.start().first.log.undo_left.marks and not host.stores.is_outdated
    host.stop()


def test_a_clean_stop_keeps_what_the_node_knows_of_primaries(host):
    """Only then does its lack of an undo record show that it has missed a write which was under way."""
    host.write()
    for _ in range(2):
        host.stop()
        assert 1 in host.start().first.log.undo_left.marks and not host.stores.is_outdated
    host.stop()
