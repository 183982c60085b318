"""Records how far the two files of a write log must reach, so that a thin node notices when the log is damaged.

Without this record, a log that was deleted, cut short or replaced by an older copy looks like one that the node never
wrote further, and a wrong bit looks like a torn write. The record follows each append without a flush. A power loss can
therefore leave it behind the log, which only weakens the check, but never ahead of it.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from struct import Struct

from xxhash import xxh3_64_intdigest

from sheepdog.model.journal_entry import PlacedEntry
from sheepdog.toolkit.directories import remove_path

logger = logging.getLogger(__name__)

SUFFIX = ".end"
NUMBER_MIN = 1 << 40  # of an entry under this record; earlier releases count from 1 after each clean stop
_FIELDS = Struct("<4Q")  # for each file, an entry that it must have; then for each, the highest one that is obsolete
_CHECK = Struct("<Q")


class LogDamaged(Exception):
    """Acknowledged writes may be missing from the log, so none of it is replayed."""


class LogEnds:
    """Of one log. Thread-safe."""

    def __init__(self, directory: str, name: str, wanted: Callable[[], bool] = bool) -> None:
        """:param wanted: whether the store is thin, and the log durable. Otherwise no record is begun or checked."""
        self._path = os.path.join(directory, name + SUFFIX)
        self.wanted = wanted
        self._fd = -1
        self._lock = threading.Lock()
        self._needed, self._obsolete = [0, 0], [0, 0]
        self._exists = os.path.lexists(self._path)
        with suppress(OSError), open(self._path, "rb") as file:
            data = file.read(_FIELDS.size + _CHECK.size)
            if data[_FIELDS.size :] == _CHECK.pack(xxh3_64_intdigest(data[: _FIELDS.size])):
                numbers = _FIELDS.unpack_from(data)
                self._needed, self._obsolete = list(numbers[:2]), list(numbers[2:])

    @property
    def highest(self) -> int:
        """Of the numbers that entries are known to have had."""
        return max(*self._needed, *self._obsolete)

    def counts(self, place: int, path: str, placed: Sequence[PlacedEntry]) -> bool:
        """Whether these entries of a file are to be replayed. Those of an older copy are not.

        :raises LogDamaged: the file lacks entries.
        """
        if not self.wanted():
            return True
        numbers, at = [], 0
        for one in placed:
            if one.at != at or not one.entry.checked:
                break
            numbers.append(one.entry.number)
            at += len(one.entry)
        needed = self._needed[place]
        if needed and needed not in numbers and min(numbers, default=0) < needed:
            raise LogDamaged(f"{path} lacks acknowledged writes" if os.path.lexists(path) else f"{path} is missing")
        return not NUMBER_MIN <= max((one.entry.number for one in placed), default=0) <= self._obsolete[place]

    def appended(self, place: int, number: int) -> None:
        """That file durably has the entry with this number."""
        with self._lock:
            self._needed[place] = number
            self._store(durable=False)

    def emptying(self, places: Sequence[int], obsolete: int = 0) -> None:
        """These files are about to lose their entries, which the store has durably.

        :param obsolete: a copy of such a file whose entries end at this number must never be replayed.
        """
        with self._lock:
            self._close()  # the record may have been deleted or replaced since it was opened
            for place in places:
                self._needed[place], self._obsolete[place] = 0, max(obsolete, self._obsolete[place])
            self._store(durable=True)

    def obsolete_up_to(self, number: int) -> None:
        """No entry up to this number is in the files any more."""
        with self._lock:
            self._obsolete = [max(number, former) for former in self._obsolete]
            self._store(durable=False)
            self._close()

    def _store(self, *, durable: bool) -> None:
        if not (self._exists or self.wanted()):
            return
        fields = _FIELDS.pack(*self._needed, *self._obsolete)
        try:
            if self._fd < 0:
                self._fd, self._exists = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o660), True
            os.pwrite(self._fd, fields + _CHECK.pack(xxh3_64_intdigest(fields)), 0)
            if durable:
                os.fdatasync(self._fd)
        except OSError as error:
            logger.debug("cannot write %s: %s", self._path, error.strerror)
            with suppress(OSError):
                remove_path(self._path)  # no record is better than one that is ahead of the log
            self._close()
        if durable:
            self._close()

    def _close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
