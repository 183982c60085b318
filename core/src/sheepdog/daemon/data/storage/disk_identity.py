"""Keeps the identity file and the labels of the disks up to date while a sheep runs.

Labels are advanced before the identity file is written. After a crash a label is therefore equal to its record or one
ahead, and anything else means that the disk or the base directory was put back from a copy.
"""

from __future__ import annotations

import errno
import json
import logging
import os
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from typing import TypeVar

from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.data.storage.disk_checks import Attempt
from sheepdog.daemon.data.storage.disk_labels import Label, advance_label, create_label, mount_point
from sheepdog.daemon.data.storage.disk_survey import DROP_FILE, Survey, new_disk, outlives_disks
from sheepdog.daemon.data.storage.disk_users import node_using
from sheepdog.daemon.data.storage.identity_files import (
    UNPLUGGED,
    DiskRecord,
    HostFile,
    host_file_path,
    pack_identity,
    read_host_file,
)
from sheepdog.daemon.data.storage.manifest import present_files
from sheepdog.daemon.data.storage.storedir import OWN_DIRECTORIES, StoreDirectory, contains
from sheepdog.daemon.identity import ACCEPT_FILE, HostRecord, Identity, is_unmounted
from sheepdog.errors import ConfigError, StoreError
from sheepdog.model.store_health import VOLATILE
from sheepdog.toolkit import linux
from sheepdog.toolkit.directories import may_exist
from sheepdog.toolkit.filestore.disk import LABEL_FILE
from sheepdog.toolkit.textfiles import write_text

logger = logging.getLogger(__name__)

T = TypeVar("T")

AWAY_POLL_S = 0.1
PEERS_MAX = 8  # members that this node notifies when it refuses to start
SEEN_MAX = 64  # members that the cluster driver may ask when this sheep has lost its base directory


def peers_of(record: HostRecord) -> list[str]:
    """The addresses of some other hosts."""
    return sorted(set(record.seen) - {record.address})[:PEERS_MAX]


class FileIdentity(Identity):
    """Writes nothing until the sheep serves, so a start that does not get that far changes nothing."""

    def __init__(self, config: SheepConfig, storedir: StoreDirectory, found: Survey) -> None:
        super().__init__()
        self.record, self.accepted = found.host, found.accepted
        self.away = bool(found.awaited) or not (found.paths or config.gateway)
        """The node runs without its disks, so none may be touched."""
        if not self.away:
            self.found = found.findings
        self.base = config.base
        self.mount = mount_point(config.base)
        self._config = config
        self._storedir = storedir
        self._disks = dict(found.known if self.away else found.disks)
        self._real_paths = {path: os.path.realpath(path) for path in found.paths}
        self._base_status = os.stat(config.base)
        self._host_file = read_host_file(config)
        self.was_member = found.accepted or self._host_file is not None
        self._saved = False
        self._files = set[str]()
        self._labels_ahead = False  # set until the identity file catches up; a start refuses labels that are two ahead
        self._lock = threading.Lock()

    def paths(self) -> tuple[str, ...]:
        """The disks in use. Takes no lock, which a thread may hold while it waits for a disk that hangs."""
        return () if self.away else tuple(path for path, disk in self.disks().items() if not disk.out)

    def disks(self) -> dict[str, DiskRecord]:
        """The records of all disks that the host knows."""
        return self._disks.copy()

    def disk_ids(self, *, absent: bool) -> frozenset[str]:
        disks = self.disks()
        if absent:
            return frozenset(disk.id for disk in disks.values() if disk.valid_until)
        return frozenset(disks[path].id for path in self.paths() if path in disks)

    @property
    def outlives_disks(self) -> bool:
        """Whether the node can run without its disks now. Before it has served, it has no labels to wait for."""
        return bool(self.record.ctime) and outlives_disks(self._config, self.disks())

    def change_disks(self, changed: Mapping[str, DiskRecord]) -> None:
        """Stores these records durably.

        :raises ConfigError: they are not stored.
        """
        with self._lock:
            self._replace_disks(self._disks | dict(changed))

    def use(self, found: Survey) -> None:
        """Ends ``away``, and stores durably that these are the disks.

        :raises ConfigError: they are not stored.
        """
        with self._lock:
            self._replace_disks(dict(found.disks))
            self._real_paths = {path: os.path.realpath(path) for path in found.paths}
            self.away = False
        self._remove_markers()

    def _replace_disks(self, disks: dict[str, DiskRecord]) -> None:
        before, self._disks = self._disks, disks
        try:
            self._write(self.record)
        except ConfigError:
            self._disks = before
            raise

    def save(self, record: HostRecord) -> None:
        with self._lock:
            if record.ctime != self.record.ctime:
                unused = "the cluster was formatted without it" if self.away else ""
                self._disks = {
                    path: replace(disk, out=disk.out or unused, valid_until=0) for path, disk in self._disks.items()
                }
            if record.generation != self.record.generation and not self.away:
                if not self._labels_ahead:
                    self._advance_labels()
                self._labels_ahead = True
                self._create_labels(record)
            self._write(record)
            self._labels_ahead = False
            super().save(record)
            if not self._saved:
                self._saved = True
                if not self.away:
                    self._remove_markers()
            self._write_host_file()

    def check_erasable(self, path: str) -> None:
        for own in filter(None, (self.base, self._config.file)):
            if contains(path, own):
                raise StoreError(f"{path} contains {own}, which the node needs, and a new disk is erased")
        if contains(self.base, path) and os.path.relpath(os.path.realpath(path), self.base) in OWN_DIRECTORIES:
            raise StoreError(f"{path} is a part of the base directory, and a new disk is erased")
        if may_exist(os.path.join(path, LABEL_FILE)) and (user := node_using(path, self.record.address)):
            raise StoreError(f"{path} was not erased, because {user}")

    def disk_added(self, path: str) -> None:
        with self._lock:
            self._disks[path] = new_disk(path, plugged=path not in self._config.disks)
            self._real_paths[path] = os.path.realpath(path)
            self._store_disks()

    def disk_removed(self, path: str, failure: str | None) -> None:
        with self._lock:
            disk = self._disks.get(path)
            if disk is not None:
                plugged = disk.plugged and failure is not None
                self._disks[path] = replace(disk, plugged=plugged, out=failure or UNPLUGGED, valid_until=0)
                self._store_disks()

    def disks_wiped(self) -> None:
        with self._lock:
            for path, disk in self._disks.items():
                if not disk.out and not may_exist(os.path.join(path, LABEL_FILE)):
                    self._disks[path] = new_disk(path, plugged=disk.plugged)
            self._store_disks()

    def volatile(self) -> dict[str, str]:
        kinds = {}
        with suppress(OSError):
            kinds = dict(linux.mounts())
        mounts = {path: disk.mount for path, disk in self._disks.copy().items() if not disk.out}
        if not self._config.gateway or self._config.witness:
            mounts = {self.base: self.mount} | {path: its for path, its in mounts.items() if its != self.mount}
        found = {path: kinds[mount] for path, mount in mounts.items() if kinds.get(mount) in VOLATILE}
        return {path.encode(errors="replace").decode(): kind for path, kind in found.items()}  # CBOR needs UTF-8

    def may_return(self, path: str) -> bool:
        disk = self._disks.get(path)
        unmounted = disk is not None and is_unmounted(disk.mount, mount_point(self._real_paths.get(path, path)))
        return unmounted or self._config.file is not None

    def _store_disks(self) -> None:
        if not (self._saved or self.outlives_disks):
            return
        try:
            if not self.away:
                self._create_labels(self.record)
            self._write(self.record)
        except ConfigError as error:
            logger.error("the list of disks is not stored yet: %s", error)  # the next save stores it

    def _advance_labels(self) -> None:
        for path, disk in self._disks.items():
            if disk.generation and not disk.out:
                # A disk that fails here keeps its generation. The store removes it when it meets the failure.
                with suppress(OSError):
                    if self._on_disk(partial(advance_label, path, Label(disk.id, disk.generation))):
                        self._disks[path] = replace(disk, generation=disk.generation + 1)

    def _on_disk(self, work: Callable[[], T]) -> T:
        """The result of ``work()``. A disk that hangs must not keep the node from storing its record for ever.

        :raises OSError: as ``work``, or the node has stopped using its disks.
        """
        if not self.outlives_disks:
            return work()
        results: list[T] = []
        attempt = None if self.away else Attempt(lambda: results.append(work()))
        while attempt is not None and not attempt.ended.wait(AWAY_POLL_S) and not self.away:
            pass
        if not results:
            raise (attempt and attempt.error) or OSError(errno.EIO, "the node runs without its disks")
        return results[0]

    def _create_labels(self, record: HostRecord) -> None:
        new = [path for path, disk in self._disks.items() if not disk.generation and not disk.out]
        if new:
            # The ids are recorded first. After a crash, a label with an unknown id would look like a foreign disk.
            self._write(replace(record, generation=self.record.generation))
        for path in new:
            try:
                self._on_disk(partial(create_label, path, Label(self._disks[path].id, 1)))
                self._disks[path] = replace(self._disks[path], generation=1)
            except OSError as error:
                logger.debug("the disk %s cannot be labelled yet: %s", path, error.strerror)

    def _write(self, record: HostRecord) -> None:
        try:
            same = os.path.samestat(self._base_status, os.stat(self.base))
        except OSError:
            same = False
        if not same:
            raise ConfigError(f"{self.base} is not the directory that this sheep started on")
        # A file that vanishes under the running node stays on record, unless a format has begun another cluster.
        self._files = set(present_files(self.base).split()).union(
            self._files if record.ctime == self.record.ctime else ()
        )
        record = replace(record, files=" ".join(sorted(self._files)))
        self._storedir.write_identity(pack_identity(record, self._disks))

    def _remove_markers(self) -> None:
        for directory in (self.base, *self._real_paths):
            for marker in (ACCEPT_FILE, DROP_FILE):
                with suppress(OSError):
                    os.unlink(os.path.join(directory, marker))

    def _write_host_file(self) -> None:
        path = host_file_path(self._config)
        seen = list(self.record.seen)[-SEEN_MAX:]  # those that have joined last
        peers, mounts = peers_of(self.record), {path: disk.mount for path, disk in self.disks().items()}
        wanted = HostFile(self.base, self.record.address, " ".join(peers), " ".join(sorted(seen)), mounts)
        if path is None or self._config.gateway or wanted == self._host_file:
            return
        self._host_file = wanted
        try:
            write_text(path, json.dumps(asdict(wanted)) + "\n")
        except ConfigError as error:
            logger.info("only the other hosts can notice when %s is not mounted: %s", self.base, error)
