"""Checks, before a sheep writes anything, that its directories are the ones that it used last.

A disk is recognised by its label and not by its path, so the disks of one host may change places. If a disk that was in
use is missing, outdated or foreign, the sheep does not start: the usual cause is a missing mount or a mistake, and
nothing is lost while the sheep stays down. A sheep that ``outlives_disks`` starts, and waits for that disk without
using any. The operator overrides this with a marker file, which works with every service manager and counts for one
start only. docs/disks.md lists all cases.
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace

from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.data.storage.disk_checks import DiskChecks
from sheepdog.daemon.data.storage.disk_labels import Label, is_empty, mount_point, read_label, some_files
from sheepdog.daemon.data.storage.identity_files import UNPLUGGED, DiskRecord, read_host_file, read_identity
from sheepdog.daemon.data.storage.storedir import NO_DISK, StoreDirectory
from sheepdog.daemon.identity import ACCEPT_FILE, HostRecord, is_unmounted
from sheepdog.errors import ConfigError
from sheepdog.model.findings import Finding
from sheepdog.model.stores import CLASSIC_STORES, PACKS_STORE
from sheepdog.toolkit.directories import path_exists
from sheepdog.toolkit.file_access import inaccessible, is_inaccessible
from sheepdog.toolkit.state_files import keeps_copies

DROP_FILE = "sheepdog-drop-disks"  # in the base directory: start without the disks that would be refused
ANSWER_S = 4.0  # for a disk at the start; a slower one is used as soon as it answers


class DirectoryRefused(ConfigError):
    """A directory is not the one that the sheep used last. The message says what the operator can do."""


@dataclass(slots=True)
class Survey:
    """The result of the check.

    :param disks: all disks that the host knows, by path, also those that are not used.
    :param failed: the disks that are not used although the operator expects them to be, and why.
    :param awaited: the disks that were in use and cannot be used now, and why. They keep their records.
    :param is_urgent: the operator wants the node to continue without those at once. That gives up none of them.
    :param known: the records as they are stored.
    """

    host: HostRecord
    accepted: bool = False
    disks: dict[str, DiskRecord] = field(default_factory=dict)
    failed: dict[str, str] = field(default_factory=dict)
    awaited: dict[str, str] = field(default_factory=dict)
    is_urgent: bool = False
    known: dict[str, DiskRecord] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    findings: Finding = Finding.NOTHING

    @property
    def paths(self) -> tuple[str, ...]:
        """The disks to use."""
        return tuple(path for path, disk in self.disks.items() if not disk.out and path not in self.awaited)


def new_disk(path: str, *, plugged: bool = False) -> DiskRecord:
    """The record of a disk that has no label yet."""
    return DiskRecord(uuid.uuid4().hex, mount=mount_point(os.path.realpath(path)), plugged=plugged)


def outlives_disks(config: SheepConfig, known: Collection[str]) -> bool:
    """Whether the sheep runs on without these disks: it is a thin node with a configuration file and data disks."""
    has_data_disks = not config.gateway and any(path != os.path.join(config.base, "obj") for path in known)
    return config.file is not None and has_data_disks and keeps_copies(config.base)


def compare(config: SheepConfig, known: dict[str, DiskRecord], troubles: Mapping[str, str]) -> Survey:
    """As ``survey``, for a running sheep.

    :param troubles: the disks that must not be touched, and why.
    """
    found = Survey(HostRecord(), accepted=_has(config.base, ACCEPT_FILE), known=known)
    _Comparison(config, known, found, troubles).run()
    return found


def survey(config: SheepConfig, *, writes: bool = False) -> Survey:
    """Which directories the sheep may use. Changes nothing, and the directories need not exist.

    :param config: with absolute paths.
    :param writes: a sheep that outlives its disks also tries a write on each.
    :raises ConfigError: the sheep must not start; ``DirectoryRefused`` if a directory is not the right one.
    """
    try:
        disk_config = StoreDirectory(config.base).read_config()
    except ConfigError:
        # The sheep reports this, and ends, once its log is open.
        return Survey(HostRecord(), disks={path: new_disk(path) for path in config.disks})
    ctime = disk_config.ctime if disk_config is not None else 0
    stored = read_identity(config.base) if ctime else None
    # A release that does not know the file may have formatted the cluster since it was written.
    host, known = stored if stored is not None and stored[0].ctime == ctime else (HostRecord(), {})
    found = Survey(host, accepted=_has(config.base, ACCEPT_FILE), known=known)
    if config.gateway:
        found.disks = {path: replace(disk, out=disk.out or "the sheep was a gateway") for path, disk in known.items()}
    elif known:
        troubles = {}
        if outlives_disks(config, known):
            written = {disk.id for disk in known.values() if writes and not disk.out}
            troubles = DiskChecks().troubles(known, ANSWER_S, written)
        _Comparison(config, known, found, troubles).run()
    else:
        if not ctime and not found.accepted:
            _refuse_lost_base(config)
            _note_foreign_files(config, found)
        _refuse_empty_mount_points(config)
        found.disks = {path: new_disk(path) for path in config.disks}
    return found


def is_accepted(directory: str) -> bool:
    """Whether the operator wants the directory to be used as it is."""
    return _has(directory, ACCEPT_FILE)


def _has(directory: str, marker: str) -> bool:
    """Whether the operator has left the marker. A failing disk permits nothing."""
    with suppress(OSError):
        return path_exists(os.path.join(directory, marker))
    return False


def _refuse_lost_base(config: SheepConfig) -> None:
    """A sheep with a new base directory erases its disks when it joins, so the directory must really be new."""
    base = config.base
    accept = f"mkdir -p {base} && touch {base}/{ACCEPT_FILE}"
    if read_host_file(config) is not None:
        raise DirectoryRefused(
            f"{base} is empty or missing, but this sheep has stored data there. Mount its disk. If the disk was "
            f"replaced, the sheep starts empty and is rebuilt from the other hosts after: {accept}"
        )
    for path in config.disks:
        try:
            used = read_label(path) is not None and not is_empty(path)
        except OSError:
            continue  # the store reports a disk that cannot be read
        if used:
            raise DirectoryRefused(
                f"the disk {path} contains objects, but the base directory {base} is empty or missing. Mount the base "
                f"directory, or put back the right disk. To start as a new host, which erases the disks: {accept}"
            )


def _refuse_empty_mount_points(config: SheepConfig) -> None:
    """A new base directory has no records of the disks, but the host file still says where they were mounted."""
    host_file = read_host_file(config)
    for path, mount in host_file.mounts.items() if host_file is not None else ():
        is_named = path in config.disks and not path.startswith(f"{config.base}/")
        if is_named and _is_unmounted(path, DiskRecord(mount=str(mount))) and not _has(path, ACCEPT_FILE):
            raise DirectoryRefused(
                f"the disk {path} is not mounted. Mount it, or remove it from {config.file}. {_replace_it(path)}"
            )


def _note_foreign_files(config: SheepConfig, found: Survey) -> None:
    """A new node erases its disks when it joins or the cluster is formatted.

    The original does that too, so a classic command line gets only a warning. The files of other stores are unknown.
    """
    if config.store not in (None, PACKS_STORE, *CLASSIC_STORES):
        return
    for path in config.disks:
        with suppress(OSError):  # the store reports a disk that cannot be read
            if not (names := some_files(path, foreign=True)):
                continue
            text = f"the disk {path} contains files that Sheepdog did not write ({names}), and a new node erases it"
            if config.file is not None:
                raise DirectoryRefused(
                    f"{text}. Move them away, or name a subdirectory as the disk. To erase them: "
                    f"mkdir -p {config.base} && touch {config.base}/{ACCEPT_FILE}"
                )
            found.warnings.append(f"{text} when it joins or the cluster is formatted")


class _Comparison:
    """Compares the directories with the disks that the base directory knows, and fills in the survey."""

    def __init__(
        self, config: SheepConfig, known: dict[str, DiskRecord], found: Survey, troubles: Mapping[str, str]
    ) -> None:
        self._troubles = troubles
        self._outlives = outlives_disks(config, known)
        self._config = config
        self._known = known
        # A disk that has moved can also be on record, as unused, under its former path.
        self._by_id = {disk.id: disk for disk in sorted(known.values(), key=lambda disk: not disk.out)}
        self._found = found
        self._drop = _has(config.base, DROP_FILE)
        self._problems: list[str] = []

    def run(self) -> None:
        config, found = self._config, self._found
        plugged = [path for path, disk in self._known.items() if disk.plugged]
        real_paths: set[str] = set()
        for path in (*config.disks, *plugged):
            if os.path.realpath(path) not in real_paths:
                real_paths.add(os.path.realpath(path))
                disk = self._examine(path)
                found.disks[path] = replace(disk, plugged=path not in config.disks)
                if disk.out and disk.out != UNPLUGGED:
                    found.failed[path] = disk.out
        if self._problems:
            drop = f"to start without the disks that are refused: touch {config.base}/{DROP_FILE}"
            raise DirectoryRefused("\n".join([*self._problems, drop] if found.paths else self._problems))
        if not found.paths and not self._outlives:
            lines = [f"{path} is not used: {disk.out}. {_ways_back(path)}" for path, disk in found.disks.items()]
            raise DirectoryRefused("\n".join([*lines, NO_DISK]))
        before = {path: disk.id for path, disk in self._known.items() if not disk.out}
        now = {path: found.disks[path].id for path in found.paths}
        if before != now:
            found.findings |= Finding.MOVED
        if not set(before.values()) <= set(now.values()):
            found.findings |= Finding.LOST
        for path, disk in self._known.items():
            if path not in found.disks and disk.id not in now.values():
                found.disks[path] = replace(disk, plugged=False, out=disk.out or "the sheep has run without it")

    def _examine(self, path: str) -> DiskRecord:
        expected = self._known.get(path)
        if expected is not None and path in self._troubles:
            return self._await(path, expected, self._troubles[path])
        try:
            label = read_label(path)
        except OSError as error:
            if is_inaccessible(error) and not (self._drop or (expected is not None and expected.out)):
                raise DirectoryRefused(str(inaccessible(error, error.filename or path))) from error
            if expected is not None and self._outlives and not _has(path, ACCEPT_FILE):
                return self._await(path, expected, f"it cannot be read: {error.strerror}")
            if not _has(path, ACCEPT_FILE):
                return replace(expected or new_disk(path), out=f"it cannot be read: {error.strerror}")
            label = None
        if label is not None and any(_is_garbled(label.id, known) for known in self._by_id):
            label = None
        if label is not None and label.id in self._by_id:
            return self._own(path, label)
        if expected is not None and not (expected.generation or expected.out or _is_unmounted(path, expected)):
            return expected  # the previous run did not get to label it
        if is_empty(path):
            return self._empty(path, expected)
        if label is None and (expected is None or self._accepted(path)):
            if expected is not None:
                self._found.findings |= Finding.OUTDATED
            return new_disk(path)
        if label is None and expected is not None and self._is_lenient(path, expected):
            return replace(expected, out=expected.out or "it has lost its label")
        if label is None:
            return self._refuse(path, "has lost its label", f"Put back the right disk. {_use_it(path)}")
        return self._refuse(path, "belongs to another host, or was replaced", "Put back the right disk.")

    def _own(self, path: str, label: Label) -> DiskRecord:
        """The record of a disk of this host, which is at its former path or at another one."""
        disk, base = self._by_id[label.id], self._config.base
        twin = next((other for other in self._found.paths if self._found.disks[other].id == label.id), None)
        if twin is not None:
            return self._refuse(path, f"has the same label as {twin}", "One is a copy; put back the right disk.")
        if disk.out or label.generation < disk.generation:
            if self._accepted(path):
                self._found.findings |= Finding.OUTDATED
            elif disk.out:
                return disk
            else:
                what = f"is an old copy (generation {label.generation}, expected {disk.generation})"
                return self._refuse(path, what, f"Put back the current disk. {_use_it(path)}")
        elif label.generation > disk.generation + 1:
            if not self._found.accepted:
                raise DirectoryRefused(
                    f"the base directory {base} is an old copy: it is older than the disk {path}. Put back the current "
                    f"one. To use it anyway: touch {base}/{ACCEPT_FILE}"
                )
            self._found.findings |= Finding.OUTDATED
        # A label that is one ahead must not advance again before the record has caught up.
        generation = disk.generation if label.generation == disk.generation + 1 > 1 else label.generation
        return DiskRecord(label.id, generation, mount_point(os.path.realpath(path)))

    def _empty(self, path: str, expected: DiskRecord | None) -> DiskRecord:
        if expected is None or self._accepted(path):
            return new_disk(path)
        if self._is_lenient(path, expected):
            if path in self._config.disks:
                return new_disk(path)
            return replace(expected, out=expected.out or "it was empty or missing when the sheep started")
        return self._refuse(path, "is empty or missing", "Mount it.")

    def _is_lenient(self, path: str, expected: DiskRecord) -> bool:
        """Whether the sheep may start without the disk: it has no configuration file, and no mount is gone."""
        return self._config.file is None and not _is_unmounted(path, expected)

    def _accepted(self, path: str) -> bool:
        return _has(path, ACCEPT_FILE) or (self._found.accepted and path.startswith(f"{self._config.base}/"))

    def _refuse(self, path: str, what: str, advice: str) -> DiskRecord:
        """Refuses the disk. That stops the start, unless the disk was unused before or the operator drops it."""
        expected = self._known.get(path)
        if expected is not None and expected.out:
            return expected
        if expected is not None and self._outlives:
            return self._await(path, expected, f"it {what}. {advice}" if ACCEPT_FILE in advice else f"it {what}")
        if not self._drop:
            self._problems.append(f"the disk {path} {what}. {advice} {_replace_it(path)}")
        return replace(expected or new_disk(path), out=f"it {what}")

    def _await(self, path: str, expected: DiskRecord, why: str) -> DiskRecord:
        if expected.out:
            return expected
        self._found.is_urgent = self._drop
        self._found.awaited[path] = why
        return expected


def _is_unmounted(path: str, disk: DiskRecord) -> bool:
    return is_unmounted(disk.mount, mount_point(os.path.realpath(path)))


def _is_garbled(found: str, known: str) -> bool:
    """Random ids differ in most of their digits, so this is a damaged label and not that of another host."""
    return 0 < sum(one != other for one, other in zip(found, known, strict=False)) <= 2


def _ways_back(path: str) -> str:
    return _replace_it(path) if is_empty(path) else f"{_use_it(path)} {_replace_it(path)}"


def _use_it(path: str) -> str:
    return f"To use its objects where no other host has them: touch {path}/{ACCEPT_FILE}."


def _replace_it(path: str) -> str:
    return f"To use it as a new disk, make it an empty directory, then: touch {path}/{ACCEPT_FILE}"
