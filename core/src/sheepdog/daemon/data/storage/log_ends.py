"""Records how far the two files of a journal or small-write log must reach, so that a thin node notices damage.

Without this record, a log that was deleted, cut short or replaced by an older copy looks like one that the node never
wrote further, and a wrong bit looks like a torn write. The record follows each append, and is flushed only for
erasure-coded changes. A power loss can leave it behind the log, which weakens the check, but never ahead of it. The
``manifest`` says whether the record must exist, so the loss of all three files is noticed too. An attribute of the
directory repeats the record, and reveals older copies of all three.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from struct import Struct

from xxhash import xxh3_64_intdigest

from sheepdog.daemon.data.storage.manifest import may_be_file, note_log, open_logs
from sheepdog.errors import ConfigError
from sheepdog.file_reads import read_content
from sheepdog.model.journal_entry import PlacedEntry
from sheepdog.toolkit.directories import (
    may_exist,
    remove_path,
    sync_directory,
)
from sheepdog.toolkit.file_access import inaccessible, is_inaccessible

logger = logging.getLogger(__name__)

SUFFIX = ".end"
NUMBER_MIN = 1 << 40  # of an entry under this record; earlier releases count from 1 after each clean stop
RETRY_ENTRIES = 256  # between attempts to enter the log into the manifest
_FIELDS = Struct("<4Q")  # for each file, an entry that it must have; then for each, the highest one that is obsolete
_CHECK = Struct("<Q")


def _unpack(record: bytes) -> list[int]:
    """Its numbers, or none if it is not intact."""
    is_intact = record[_FIELDS.size :] == _CHECK.pack(xxh3_64_intdigest(record[: _FIELDS.size]))
    return list(_FIELDS.unpack_from(record)) if is_intact else []


class LogDamaged(Exception):
    """Acknowledged writes may be missing from the log, so none of it is replayed."""


class LogEnds:
    """The record of one log's ends. Thread-safe."""

    def __init__(
        self,
        directory: str,
        name: str,
        wanted: Callable[[], bool] = bool,
        base: str | None = None,
        *,
        in_use: bool = True,
    ) -> None:
        """
        :param wanted: whether the store is thin, and the log durable. Otherwise no record is begun or checked.
        :param base: the base directory, if the log is in another one.
        :param in_use: the node is configured to write this log. That decides if the manifest is lost.
        :raises ConfigError: a file is inaccessible.
        """
        self._path = os.path.join(directory, name + SUFFIX)
        self._directory, self._attribute = directory, f"user.sheepdog.{name}{SUFFIX}"
        self._base, self._name = base or directory, name
        self.wanted = wanted
        self.is_torn = False
        """The start has found an entry that is not intact, behind those that this record vouches for."""
        self._fd = -1
        self._lock = threading.Lock()
        self._needed, self._obsolete = [0, 0], [0, 0]
        self._exists = may_exist(self._path)
        self._entered = False  # into the manifest, by this run
        self._retry_at = 0
        logs = open_logs(self._base)
        self._place = "" if directory == self._base else directory
        listed = None if logs is None else logs.get(name)
        self._listed = listed is not None
        self._lost = self._listed or (logs is None and in_use)
        self.elsewhere: str | None = None
        """The directory in which the last run has left this log, if this one has no file of it."""
        if listed not in (None, self._place) and not any(may_exist(f"{directory}/{name}{n}") for n in "01"):
            self.elsewhere = listed or self._base
            return
        try:
            data = bytes(read_content(self._path).data[: _FIELDS.size + _CHECK.size])
        except OSError as error:
            if is_inaccessible(error):
                raise inaccessible(error, self._path) from error
            return
        if numbers := _unpack(data):
            with suppress(OSError):
                numbers = list(map(max, numbers, _unpack(os.getxattr(directory, self._attribute)) or numbers))
            self._needed, self._obsolete, self._lost = numbers[:2], numbers[2:], False

    @property
    def highest(self) -> int:
        """The highest number that an entry is known to have had."""
        return max(*self._needed, *self._obsolete)

    def counts(self, place: int, path: str, placed: Sequence[PlacedEntry]) -> bool:
        """Whether a replay must apply these entries of a file. It skips those of an outdated copy of the file.

        :raises LogDamaged: the file lacks entries.
        """
        if not self.wanted():
            return True
        if self._lost:
            raise LogDamaged(f"{self._path} is {'damaged' if self._exists else 'missing'}, so the log may lack writes")
        numbers, at = [], 0
        for one in placed:
            if one.at != at or not one.entry.checked:
                break
            numbers.append(one.entry.number)
            at += len(one.entry)
        needed = self._needed[place]
        if needed and needed not in numbers and min(numbers, default=0) < needed:
            raise LogDamaged(f"{path} lacks acknowledged writes" if may_exist(path) else f"{path} is missing")
        return not NUMBER_MIN <= max((one.entry.number for one in placed), default=0) <= self._obsolete[place]

    def appended(self, place: int, number: int, *, confirms: bool = False) -> None:
        """Records that the file durably has the entry with this number.

        :param confirms: flushes the record, so that damage to that entry cannot pass for an interrupted append.
        """
        with self._lock:
            self._needed[place] = number
            begins = not self._entered and number >= self._retry_at and self.wanted()
            self._store(durable=begins, confirms=confirms and self.wanted())
            if begins:
                self._retry_at = number + RETRY_ENTRIES
                self._list(is_open=may_be_file(self._path))

    def emptying(self, places: Sequence[int], obsolete: int = 0) -> None:
        """Records that these files are about to lose their entries, which the store has durably.

        :param obsolete: a copy of such a file whose entries end at this number must never be replayed.
        """
        with self._lock:
            self._close()  # the record may have been deleted or replaced since it was opened
            for place in places:
                self._needed[place], self._obsolete[place] = 0, max(obsolete, self._obsolete[place])
            self._store(durable=True)
            self._lost = False

    def closed(self) -> None:
        """Records that the store has all changes of the log, so that its files may be gone."""
        with self._lock:
            self._retry_at = 0
            self._list(is_open=False)

    def _list(self, *, is_open: bool) -> None:
        try:
            if is_open:
                sync_directory(os.path.dirname(self._path))
            if is_open or self._listed or open_logs(self._base) is None:
                note_log(self._base, self._name, self._place if is_open else None)
            self._listed = self._entered = is_open
        except (OSError, ConfigError) as error:
            logger.warning("cannot note in the manifest whether %s is in use: %s", self._path, error)

    def obsolete_up_to(self, number: int) -> None:
        """Records that no entry up to this number is in the files any more."""
        with self._lock:
            self._obsolete = [max(number, former) for former in self._obsolete]
            self._store(durable=False)
            self._close()

    def _store(self, *, durable: bool, confirms: bool = False) -> None:
        if not (self._exists or self.wanted()):
            return
        record = _FIELDS.pack(*self._needed, *self._obsolete)
        record += _CHECK.pack(xxh3_64_intdigest(record))
        try:
            self._repeat(record, durable=durable)
            if self._fd < 0:
                self._fd, self._exists = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o660), True
            os.pwrite(self._fd, record, 0)
            if durable or confirms:
                os.fdatasync(self._fd)
        except OSError as error:
            logger.debug("cannot write %s: %s", self._path, error.strerror)
            with suppress(OSError):
                remove_path(self._path)  # a missing record is better than one that is ahead of the log
            self._close()
            if self._listed:
                self._list(is_open=False)
        if durable:
            self._close()

    def _repeat(self, record: bytes, *, durable: bool) -> None:
        """:raises OSError: the attribute may keep an earlier record."""
        try:
            os.setxattr(self._directory, self._attribute, record)
        except OSError:
            with suppress(OSError):
                os.removexattr(self._directory, self._attribute)
        if durable:
            sync_directory(self._directory)

    def _close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
