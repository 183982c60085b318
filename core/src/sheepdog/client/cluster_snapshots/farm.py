"""The directory of cluster snapshots on disk: content files, each written once, and the log that names them."""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import cache

from sheepdog.errors import ProtocolError, SheepdogError
from sheepdog.model.farm import (
    LOG_NAME,
    OBJECTS_NAME,
    SLICE_BYTES,
    SnapshotLog,
    SnapshotRecord,
    TrunkEntry,
    content_path,
    digest_of,
    pack_slice_list,
    pack_trunk,
    slices,
    unpack_slice_list,
    unpack_trunk,
)
from sheepdog.model.ids import is_inode
from sheepdog.model.inode import InodeHeader
from sheepdog.toolkit.directories import (
    is_directory,
    path_exists,
    replacing,
    sync_directory,
)

Buffer = bytes | bytearray | memoryview


class FarmError(SheepdogError):
    """The directory cannot be used, or something in it is not what its name says."""


class Farm:
    """One directory with any number of cluster snapshots. Different threads may store objects at once."""

    def __init__(self, path: str) -> None:
        """Opens the directory, and creates it if it is missing.

        :raises FarmError: it cannot be made or read; the message has the lines to print.
        """
        self._path = path
        self._objects = os.path.join(path, OBJECTS_NAME)
        self._log_path = os.path.join(path, LOG_NAME)
        try:
            if path_exists(path) and not is_directory(path):
                reason = os.strerror(errno.ENOTDIR)
                raise FarmError(f"Path is not a directory: {path}\nFail to create directory: {reason}")
            os.makedirs(path, 0o700, exist_ok=True)
            os.makedirs(self._objects, 0o700, exist_ok=True)
            for number in range(256):
                os.makedirs(os.path.join(self._objects, f"{number:02x}"), 0o700, exist_ok=True)
            with open(self._log_path, "ab"):
                pass
            with open(self._log_path, "rb") as source:
                self.log = SnapshotLog.unpack(source.read())
        except OSError as error:
            reason = os.strerror(error.errno or 0)
            raise FarmError(f"{reason}\nFail to create directory: {reason}") from error
        except ProtocolError as error:
            raise FarmError(str(error)) from error

    def find(self, tag: bytes) -> SnapshotRecord | None:
        """The snapshot with that tag."""
        return next((record for record in self.log.records if record.tag == tag), None)

    def at(self, index: int) -> SnapshotRecord | None:
        """The snapshot with that index."""
        return next((record for record in self.log.records if record.index == index), None)

    def add(self, defaults: SnapshotLog, tag: bytes, time: int, entries: Sequence[TrunkEntry]) -> None:
        """Adds the snapshot to the log, durably.

        :param defaults: the cluster's copies, policy and shift; kept from the first snapshot of a directory.
        :raises FarmError: the directory cannot be written.
        """
        trunk = self._store(pack_trunk(list(entries)))
        try:
            # This also flushes the files that an interrupted save has stored, and that this one reuses.
            for number in range(256):
                sync_directory(os.path.join(self._objects, f"{number:02x}"), if_supported=True)
            sync_directory(self._objects, if_supported=True)
            with _locked(self._path):
                with open(self._log_path, "rb") as source:
                    self.log = SnapshotLog.unpack(source.read())  # another save may have ended meanwhile
                if self.find(tag) is not None:
                    raise FarmError("Snapshot tag has already been used for another snapshot, please, use another one.")
                log = self.log if self.log.records else replace(defaults, records=())
                index = max((record.index for record in log.records), default=0) + 1
                self.log = replace(log, records=(*log.records, SnapshotRecord(index, tag, time, trunk)))
                self._write(self._log_path, self.log.pack())
            sync_directory(self._path, if_supported=True)
            sync_directory(os.path.dirname(os.path.abspath(self._path)), if_supported=True)
        except OSError as error:
            raise FarmError(f"cannot write {self._path}: {os.strerror(error.errno or 0)}") from error
        except ProtocolError as error:
            raise FarmError(str(error)) from error

    def store_object(self, data: Buffer) -> bytes:
        """Stores the data, and returns the digest under which ``load_object`` finds it.

        :raises FarmError: the directory cannot be written.
        """
        return self._store(pack_slice_list([self._store(piece) for piece in slices(data)]))

    def load_object(self, digest: bytes) -> bytes:
        """The data stored under the digest, verified.

        :raises FarmError: missing or damaged.
        """
        return b"".join(self._load(piece) for piece in self._slice_list(digest))

    def data_bytes(self, digest: bytes) -> int:
        """The size of those slices of an object that are not all zeros.

        :raises FarmError: missing or damaged.
        """
        return SLICE_BYTES * sum(piece != _zeros_digest() for piece in self._slice_list(digest))

    def load_head(self, digest: bytes) -> bytes:
        """The first slice of an object.

        :raises FarmError: missing or damaged.
        """
        found = self._slice_list(digest)
        return self._load(found[0]) if found else b""

    def headers(self, entries: Sequence[TrunkEntry]) -> dict[int, InodeHeader]:
        """The inodes among these objects, by object id and in its order.

        :raises FarmError: missing or damaged.
        """
        inodes = sorted((entry for entry in entries if is_inode(entry.oid)), key=lambda entry: entry.oid)
        return {entry.oid: InodeHeader.unpack(self.load_head(entry.digest)) for entry in inodes}

    def trunk(self, record: SnapshotRecord) -> tuple[TrunkEntry, ...]:
        """The objects of a snapshot.

        :raises FarmError: missing or damaged.
        """
        try:
            return unpack_trunk(self._load(record.trunk))
        except ProtocolError as error:
            raise FarmError(str(error)) from error

    def _slice_list(self, digest: bytes) -> tuple[bytes, ...]:
        try:
            return unpack_slice_list(self._load(digest))
        except ProtocolError as error:
            raise FarmError(str(error)) from error

    def _file(self, digest: bytes) -> str:
        return os.path.join(self._objects, *content_path(digest))

    def _store(self, data: Buffer) -> bytes:
        digest = digest_of(data)
        path = self._file(digest)
        with suppress(OSError):  # an unreadable file is written again, which reports a lasting error
            if path_exists(path):
                return digest
        self._write(path, data)
        return digest

    def _load(self, digest: bytes) -> bytes:
        path = self._file(digest)
        try:
            with open(path, "rb") as source:
                data = source.read()
        except OSError as error:
            raise FarmError(f"cannot read {path}: {os.strerror(error.errno or 0)}") from error
        if digest_of(data) != digest:
            raise FarmError(f"{path} is damaged: its SHA-1 does not match")
        return data

    @staticmethod
    def _write(path: str, data: Buffer) -> None:
        import threading

        try:
            with replacing(path, 0o600, temporary=f"{path}.{os.getpid()}.{threading.get_ident()}.tmp") as target:
                target.write(data)
        except OSError as error:
            raise FarmError(f"cannot write {path}: {os.strerror(error.errno or 0)}") from error


@contextmanager
def _locked(directory: str) -> Iterator[None]:
    """Keeps other saves from changing the log inside the block, if the file system has locks."""
    handle = os.open(directory, os.O_RDONLY)
    try:
        with suppress(OSError):
            fcntl.flock(handle, fcntl.LOCK_EX)
        yield
    finally:
        os.close(handle)


@cache
def _zeros_digest() -> bytes:
    return digest_of(bytes(SLICE_BYTES))
