"""Keeps for an absent disk what the logs of the base directory owe it, in ``absent/ID``.

A log of the base directory may have acknowledged writes that a disk lacks, and a store that is opened without that disk
drops them. So the node first copies the entries to the file ``log``. While the disk is away, the cluster may also
decide to roll back a change of one of its erasure-coded shards. Each such undo record becomes a file ``undo-*``.

All methods block, and raise ``ConfigError`` if the base directory fails.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from struct import Struct

from xxhash import xxh3_64_intdigest

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.storage.storedir import ABSENT_DIRECTORY, FILE_MODE
from sheepdog.daemon.data.storage.undo_memory import CodedChange, Record
from sheepdog.errors import ConfigError
from sheepdog.file_reads import is_unreadable
from sheepdog.model.journal_entry import JournalEntry, JournalKind, scan
from sheepdog.toolkit.directories import names_in, remove_path, replacing, sync_directory

LOG_FILE = "log"
_CHECK = Struct("<Q")


class AbsentLogs:
    """The files of all absent disks of one node. A disk is named by the id in its label."""

    def __init__(self, base: str) -> None:
        self._base, self._root = base, os.path.join(base, ABSENT_DIRECTORY)

    def keep(self, disk: str, entries: Sequence[JournalEntry] | None) -> None:
        """Stores the entries durably, in place of former ones. ``None`` records that some are lost."""
        with self._errors():
            if entries is None:
                remove_path(os.path.join(self._root, disk))
            else:
                self._write(disk, LOG_FILE, entries)

    def entries(self, disk: str) -> list[JournalEntry] | None:
        """What ``keep`` has stored; ``None`` if that or a rollback is lost."""
        with self._errors():
            names = self._undo_files(disk)
            return None if any(self._read(disk, name) is None for name in names) else self._read(disk, LOG_FILE)

    def note_rollback(self, disk: str, record: Record) -> None:
        """Records durably that the change must be rolled back if the disk has its shard."""
        oid, index = record.key
        with self._errors():
            entry = JournalEntry(JournalKind.UNDO, oid, data=record.pack(0), index=index)
            self._write(disk, f"undo-{oid:016x}-{record.number:016x}", [entry])

    def rollbacks(self, disk: str) -> list[Record]:
        """What ``note_rollback`` has recorded."""
        with self._errors():
            entries = [entry for name in self._undo_files(disk) for entry in self._read(disk, name) or ()]
        return [CodedChange.unpack(ShardKey(entry.oid, entry.index), entry.data).record for entry in entries]

    def keep_only(self, disks: Collection[str]) -> None:
        """Removes the files of all other disks, which are back or were given up."""
        with self._errors():
            for name in names_in(self._root):
                if name not in disks:
                    remove_path(os.path.join(self._root, name))
                    sync_directory(self._root)

    def _undo_files(self, disk: str) -> list[str]:
        return names_in(os.path.join(self._root, disk), "undo-*")

    def _write(self, disk: str, name: str, entries: Sequence[JournalEntry]) -> None:
        directory, data = os.path.join(self._root, disk), b"".join(entry.pack() for entry in entries)
        os.makedirs(directory, exist_ok=True)
        with replacing(f"{directory}/{name}", FILE_MODE, temporary=f"{directory}/new-{name}") as file:
            file.writelines((data, _CHECK.pack(xxh3_64_intdigest(data))))
        for path in (directory, self._root, self._base):
            sync_directory(path)

    def _read(self, disk: str, name: str) -> list[JournalEntry] | None:
        try:
            with open(os.path.join(self._root, disk, name), "rb") as file:
                content = memoryview(file.read())
        except OSError as error:
            if isinstance(error, FileNotFoundError) or is_unreadable(error):
                return None
            raise
        data, check = content[: -_CHECK.size], content[-_CHECK.size :]
        return [one.entry for one in scan(data)] if check == _CHECK.pack(xxh3_64_intdigest(data)) else None

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise ConfigError(f"cannot use {error.filename or self._root}: {error.strerror}") from error
