"""A sheep recognises its disks by their labels, and refuses the others before it writes anything."""

from __future__ import annotations

import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from sheepdog import plugins
from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.data.storage import disk_survey
from sheepdog.daemon.data.storage.disk_identity import FileIdentity
from sheepdog.daemon.data.storage.disk_labels import Label, advance_label, create_label, mount_point, read_label
from sheepdog.daemon.data.storage.disk_survey import DirectoryRefused, survey
from sheepdog.daemon.data.storage.identity_files import forget_host_files
from sheepdog.daemon.data.storage.storedir import StoreDirectory
from sheepdog.daemon.repair.disks.bay import DiskBay
from sheepdog.daemon.repair.recovery.records.notes import Notes
from sheepdog.errors import ConfigError, StoreError
from sheepdog.model.clusterinfo import DiskConfig
from sheepdog.model.findings import Finding

CTIME = 7 << 32


class Host:
    """A base directory and two disks with one object each, as a sheep with a configuration file has left them."""

    def __init__(self, root: Path) -> None:
        self.base, self.one, self.two = (root / name for name in ("base", "one", "two"))
        for directory in (self.base, self.one, self.two):
            directory.mkdir(parents=True)
        for disk in (self.one, self.two):
            (disk / "0000000100000001").write_bytes(b"x")
        self.config = SheepConfig(str(self.base), (str(self.one), str(self.two)), file=str(root / "sheep.toml"))
        StoreDirectory(str(self.base)).write_config(DiskConfig(ctime=CTIME, copies=1))
        self.serve()

    def serve(self, generations: int = 2) -> FileIdentity:
        identity = FileIdentity(self.config, StoreDirectory(str(self.base)), survey(self.config))
        for _ in range(generations):
            record = identity.record
            identity.save(replace(record, ctime=CTIME, address="10.0.0.1:7000", generation=record.generation + 1))
        return identity

    def used(self) -> set[str]:
        return {os.path.basename(path) for path in survey(self.config).paths}

    def refused(self, words: str) -> None:
        with pytest.raises(DirectoryRefused, match=words):
            survey(self.config)

    def put_back_old_copy(self, directory: Path) -> None:
        copy = shutil.copytree(directory, directory.with_name("copy"))
        self.serve()
        shutil.rmtree(directory)
        copy.rename(directory)


def empty(directory: Path) -> None:
    shutil.rmtree(directory)
    directory.mkdir()


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path / "host")


def test_same_disks(host):
    """Disks that had no labels are adopted, and are recognised from then on."""
    found = survey(host.config)

    assert (found.paths, found.findings, found.failed) == (host.config.disks, Finding.NOTHING, {})
    assert found.host.generation == 2


def test_disks_change_places(host):
    """The disks of one host are used at each other's paths, and nothing counts as lost."""
    host.one.rename(host.one.with_name("between"))
    host.two.rename(host.one)
    host.one.with_name("between").rename(host.two)

    found = survey(host.config)

    assert (host.used(), found.findings) == ({"one", "two"}, Finding.MOVED)
    host.serve()
    assert not survey(host.config).findings


@pytest.mark.parametrize("remove", [empty, shutil.rmtree])
def test_missing_disk(host, remove):
    """A disk that is empty or missing stops the start until the operator accepts a new one, which counts once."""
    remove(host.two)
    host.refused("two is empty or missing. Mount it")
    assert not list(host.two.glob("*"))
    host.two.mkdir(exist_ok=True)
    (host.two / "sheepdog-accept").touch()
    assert Finding.LOST in survey(host.config).findings

    host.serve()

    assert os.listdir(host.two) == ["sheepdog.id"] and host.used() == {"one", "two"}


def test_classic_replacement(tmp_path, monkeypatch):
    """Without a configuration file an empty directory is a new disk, unless the mount that it was on is missing."""
    monkeypatch.setattr(disk_survey, "mount_point", lambda path: path)
    host = Host(tmp_path)
    host.config = replace(host.config, file=None)
    empty(host.two)
    assert Finding.LOST in survey(host.config).findings

    monkeypatch.setattr(disk_survey, "mount_point", lambda path: "/")

    host.refused("two is empty or missing")


def test_old_copy_of_one_disk(host):
    """It is refused. The sheep can be told to do without it, and then keeps it out and reports it."""
    host.put_back_old_copy(host.two)
    host.refused(r"two is an old copy \(generation 2, expected 4\)")
    (host.base / "sheepdog-drop-disks").touch()

    host.serve()

    assert not (host.base / "sheepdog-drop-disks").exists()
    assert host.used() == {"one"} and "old copy" in survey(host.config).failed[str(host.two)]
    (host.two / "sheepdog-accept").touch()
    assert host.used() == {"one", "two"} and Finding.OUTDATED in survey(host.config).findings


def test_old_copy_of_the_base_directory(host):
    """The disks tell that the base directory is older than they are."""
    host.put_back_old_copy(host.base)

    host.refused("base directory .* is an old copy")


def test_crash_between_label_and_record(host):
    """A label that is one generation ahead of the base directory is what a crash leaves, also several in a row."""
    record = (host.base / "identity").read_bytes()
    for _ in range(3):
        host.serve(generations=1)
        (host.base / "identity").write_bytes(record)

    assert host.used() == {"one", "two"}


def test_base_that_refuses_writes(host, monkeypatch):
    """A base directory that was full for a while is not taken for an old copy afterwards."""
    identity = host.serve()

    def full(storedir, data):
        raise ConfigError("No space left on device")

    monkeypatch.setattr(StoreDirectory, "write_identity", full)
    for _ in range(3):
        with pytest.raises(ConfigError):
            identity.save(replace(identity.record, generation=identity.record.generation + 1))

    assert host.used() == {"one", "two"}


def test_foreign_and_copied_disks(host, tmp_path):
    """A disk of another host, a second copy of an own disk and a disk without its label are refused."""
    other = Host(tmp_path / "other")
    for source, words in ((other.two, "belongs to another host"), (host.one, "has the same label as")):
        shutil.rmtree(host.two)
        shutil.copytree(source, host.two)
        host.refused(words)
    (host.two / "sheepdog.id").unlink()

    host.refused("has lost its label")


@pytest.mark.parametrize("damage", ["garbled", "unreadable"])
def test_a_damaged_label_costs_no_object(host, damage):
    """The only disk is not taken for a foreign one, and the advice keeps its objects."""
    host.config = replace(host.config, disks=(str(host.one),))
    host.serve()
    label = host.one / "sheepdog.id"
    text = label.read_text()
    if damage == "garbled":
        label.write_text(f"{text[:20]}{int(text[20], 16) ^ 1:x}{text[21:]}")
    else:
        label.unlink()
        label.mkdir()

    host.refused(f"To use its objects where no other host has them: touch {host.one}/sheepdog-accept")
    (host.one / "sheepdog-accept").touch()
    assert Finding.OUTDATED in survey(host.config).findings
    host.serve()
    assert host.used() == {"one"} and read_label(str(host.one)) is not None


def test_empty_base_directory(host):
    """The file beside the configuration tells that it was in use, and so do the labels of the disks."""
    empty(host.base)
    host.refused("base is empty or missing, but this sheep has stored data there")
    forget_host_files(host.config.file)
    host.refused("contains objects, but the base directory")

    (host.base / "sheepdog-accept").touch()

    assert host.used() == {"one", "two"}


def test_new_base_directory_and_a_missing_mount(tmp_path, monkeypatch):
    """The records of the disks are gone, and yet the empty mount point does not pass for a new disk."""
    monkeypatch.setattr(disk_survey, "mount_point", lambda path: path)
    host = Host(tmp_path)
    empty(host.base)
    empty(host.two)
    (host.base / "sheepdog-accept").touch()
    assert host.used() == {"one", "two"}

    monkeypatch.setattr(disk_survey, "mount_point", lambda path: "/" if path == str(host.two) else path)

    host.refused("two is not mounted")
    (host.two / "sheepdog-accept").touch()
    assert host.used() == {"one", "two"}


def test_plugged_and_unplugged_disks(host):
    """Both survive a restart with the same command line, and so does the failure of a disk."""
    three = host.one.with_name("three")
    three.mkdir()
    identity = host.serve()
    identity.disk_added(str(three))
    identity.disk_removed(str(host.two), None)
    assert (host.used(), survey(host.config).failed) == ({"one", "three"}, {})

    host.serve().disk_removed(str(three), "I/O error")

    assert (host.used(), survey(host.config).failed) == ({"one"}, {str(three): "I/O error"})


def test_disk_that_was_left_out(host):
    """A disk that comes back after the sheep has run without it is outdated, and is not used."""
    both = host.config
    host.config = replace(both, disks=both.disks[:1])
    assert Finding.LOST in survey(host.config).findings
    host.serve()

    host.config = both

    assert host.used() == {"one"} and str(host.two) in survey(both).failed


def test_nothing_is_written_into_another_directory(host):
    """If a disk or the base directory is unmounted under a running sheep, the mount point stays empty."""
    identity = host.serve()
    for directory in (host.two, host.base):
        directory.rename(directory.with_suffix(".away"))
        directory.mkdir()

    with pytest.raises(ConfigError, match="is not the directory that this sheep started on"):
        identity.save(replace(identity.record, generation=9))

    assert not os.listdir(host.two) and not os.listdir(host.base)


@pytest.mark.parametrize("content", ["", "[]", '{"host": {"seen": {}, "generation": "1"}, "disks": {}}'])
def test_damaged_identity_file(host, content):
    """The message names the file and the way out."""
    (host.base / "identity").write_text(content)

    with pytest.raises(ConfigError, match=r"identity is damaged .* Delete it"):
        survey(host.config)


def test_mount_point():
    """A path is under the longest mount point that contains it, whether or not it exists."""
    assert (mount_point("/proc/no/such/file"), mount_point("/processes")) == ("/proc", "/")


def test_label_after_short_writes(tmp_path, monkeypatch):
    """The generation is at the end of a label. Without it, the next start would refuse the disk as an old copy."""
    pwrite, label = os.pwrite, Label("a" * 32, 1)
    monkeypatch.setattr(os, "pwrite", lambda fd, data, offset: pwrite(fd, data[:7], offset))
    create_label(str(tmp_path), label)

    assert read_label(str(tmp_path)) == label
    assert advance_label(str(tmp_path), label)
    assert read_label(str(tmp_path)) == label._replace(generation=2)


def test_new_node_spares_foreign_files(tmp_path):
    """It would erase them when it joins. A classic command line keeps that behaviour, and gets a warning."""
    base, disk = tmp_path / "base", tmp_path / "disk"
    for name in ("packs/index", ".stale/0000000100000001.3", "alive.tmp", "lost+found/#1"):
        (disk / name).parent.mkdir(parents=True, exist_ok=True)
        (disk / name).touch()
    config = SheepConfig(str(base), (str(disk),), file=str(tmp_path / "sheep.toml"))
    assert survey(config).warnings == []
    (disk / "guest.qcow2").touch()

    with pytest.raises(DirectoryRefused, match=r"did not write \(guest.qcow2\)"):
        survey(config)
    assert "(guest.qcow2)" in survey(replace(config, file=None)).warnings[0]
    base.mkdir()
    (base / "sheepdog-accept").touch()
    assert survey(config).paths == (str(disk),)


def test_own_files_are_no_new_disk(host):
    """Plugging erases the directory, so it must not hold the base directory, a part of it, or the configuration."""
    identity = host.serve()

    for path in (host.base.parent, host.base, host.base / "raft"):
        with pytest.raises(StoreError, match="a new disk is erased"):
            identity.check_erasable(str(path))
    identity.check_erasable(str(host.base / "obj2"))


@pytest.mark.parametrize("is_late", [False, True], ids=["before", "meanwhile"])
@pytest.mark.parametrize("action", ["open", "open_alone"])
def test_disk_goes_after_its_survey(host, monkeypatch, action, is_late):
    """The empty mount point would pass for a disk without shards, and get the writes of the logs."""
    pytest.importorskip("sheepdog_store_packs")
    found, make, path = survey(host.config), plugins.make_object_store, str(host.one)
    bay = DiskBay(host.config, host.serve(0), None, StoreDirectory(str(host.base)), Notes(), None, "plain", None)
    if is_late:
        monkeypatch.setattr(plugins, "make_object_store", lambda *given: (empty(host.one), make(*given))[1])
    else:
        empty(host.one)

    with pytest.raises(StoreError, match="has gone while the node opened it"):
        bay.open(found, print) if action == "open" else bay.open_alone(path, found.disks[path])
    assert is_late or not os.listdir(path)
