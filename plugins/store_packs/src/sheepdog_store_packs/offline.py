"""Reads the shards in the packs of a stopped node's disk, also with a damaged index."""

from __future__ import annotations

import os
import shutil
import sqlite3
import tempfile
import weakref
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property, partial

from sheepdog.api import ShardContent, ShardKey, ShardVersion, StoppedDisk, Trust
from sheepdog_store_packs import salvage, sums
from sheepdog_store_packs.files import OFFSET_MASK
from sheepdog_store_packs.index import FILE, LOG
from sheepdog_store_packs.inspection import ERRORS, Inspection, connect
from sheepdog_store_packs.layout import HOLE, LIVE, Layout, Name, Row, layer_runs, serial_of_spare
from sheepdog_store_packs.records import Pack, State
from sheepdog_store_packs.stamps import pack_numbers, pack_path, read_stamp


class PackedDisk(StoppedDisk):
    """The directory ``packs`` of one disk."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._outdated: set[int] = set()  # packs
        self.problems: list[str] = []

    def versions(self) -> Iterator[tuple[ShardKey, ShardVersion]]:
        """The versions in the index, and then those in the damaged indexes that the node has kept.

        :raises OSError: the directory cannot be read, or there is no space for a temporary copy of the index.
        :raises ConfigError: the index has a newer format.
        """
        names = sorted(os.listdir(self._directory))
        if FILE in names:
            yield from self._of_index(FILE)
        elif pack_numbers(self._directory):
            self.problems.append(f"{self._directory}/{FILE} is missing")
        for name in filter(salvage.KEPT.fullmatch, reversed(names)):
            if name.endswith(".txt"):
                self.problems.append(f"the node has met damage, and has kept files aside: {self._directory}/{name}")
            elif name.endswith(".db"):
                yield from self._of_index(name)

    def _of_index(self, name: str) -> Iterator[tuple[ShardKey, ShardVersion]]:
        """The versions in one index. SQLite may change a database and its log even to read them, so it gets a copy."""
        path, current = os.path.join(self._directory, name), name == FILE
        problems = self.problems if current else []
        with tempfile.TemporaryDirectory(prefix="sheepdog-index-") as temporary:
            copy = os.path.join(temporary, FILE)
            for suffix in ("", LOG):
                _copy_readable(path + suffix, copy + suffix)
            fault, rows = "", None
            for attempt in salvage.attempts(copy):
                with attempt as found:
                    why = salvage.why_unusable(self._directory, found)
                    if found is not None and (not why or not rows):
                        fault = fault or why or (found.fault() if found.checked else "")
                        rows = self._rows(found, doubtful=bool(why) or not current)
                        if current and not why:
                            self._check_packs(found.packs(self._directory), found.state())
                    fault = fault or why
                    if not why:
                        break
        if fault:
            problems.append(f"{path} is damaged: {fault}")
        for one, row, doubtful in rows or ():
            stale = one.epoch if one.epoch > LIVE else None
            staged = serial_of_spare(one) if one.epoch < LIVE else None
            read, checksums = partial(self._read, row, doubtful), partial(self._record, row.serial)
            yield one.key, ShardVersion(row.size, read, stale, not current, staged, checksums)

    @cached_property
    def _sums(self) -> sqlite3.Connection | None:
        """The database of checksums. It is large, so SQLite gets a copy only if there is a log to apply."""
        path = os.path.join(self._directory, sums.FILE)
        if not os.path.isfile(path):
            return None  # SQLite would create it
        with suppress(OSError, *ERRORS):
            if logged := os.path.isfile(path + LOG) and os.path.getsize(path + LOG) > 0:
                temporary = tempfile.mkdtemp(prefix="sheepdog-sums-")
                weakref.finalize(self, shutil.rmtree, temporary, ignore_errors=True)
                for suffix in ("", LOG):
                    _copy_readable(path + suffix, os.path.join(temporary, sums.FILE + suffix))
                path = os.path.join(temporary, sums.FILE)
            connection = connect(path, with_log=logged)
            weakref.finalize(self, connection.close)
            sums.current_drops(connection, self._directory)
            return connection
        return None

    def _record(self, serial: int) -> bytes | None:
        with suppress(*ERRORS):
            return None if self._sums is None else sums.record_of(self._sums, serial)
        return None

    @staticmethod
    def _rows(found: Inspection, *, doubtful: bool) -> list[tuple[Name, Row, bool]]:
        rows = list(found.shards())
        untrusted = found.untrusted()
        return [(name, row, doubtful or untrusted is None or row.family in untrusted.outdated) for name, row in rows]

    def _check_packs(self, packs: dict[int, Pack], state: State | None) -> None:
        for number, pack in sorted(packs.items()):
            path = pack_path(self._directory, number)
            stamp = read_stamp(self._directory, number, pack.stamp_at)
            if not os.path.isfile(path):
                self.problems.append(f"{path} is missing")
            elif pack.version and (stamp is None or stamp.version < pack.version):
                self.problems.append(f"{path} {'has lost its stamp' if stamp is None else 'is an older copy'}")
                self._outdated.add(number)
            elif os.path.getsize(path) < pack.length:
                self.problems.append(f"{path} is too short")
        for number in pack_numbers(self._directory):
            if number not in packs and state is not None and number << 32 < state.end:  # a crash leaves later ones
                self.problems.append(f"the index does not account for {pack_path(self._directory, number)}")

    def _read(self, row: Row, doubtful: bool, offset: int, length: int) -> ShardContent:
        layout, content = Layout.of(row), ShardContent.zeros(length, Trust.DOUBTFUL if doubtful else Trust.UNCHECKED)
        layers = layout.layers[offset >> 12 :][: len(content.trust)]
        for first, end, layer in layer_runs(layers) if layers else ():
            if layer != HOLE:
                slot = layout.slots[layer]
                if slot >> 32 in self._outdated:
                    content.limit(Trust.DOUBTFUL, first, end)
                content.read_file(pack_path(self._directory, slot >> 32), (slot & OFFSET_MASK) + offset, first, end)
        return content


def _copy_readable(source: str, target: str) -> None:
    """Copies the file, with zeros for the pages that cannot be read."""
    if not os.path.isfile(source):
        return
    try:
        shutil.copyfile(source, target)
    except OSError:
        size = os.path.getsize(source)
        content = ShardContent.zeros(size, Trust.UNCHECKED)
        content.read_file(source, 0, 0, len(content.trust))
        with open(target, "wb") as file:
            file.write(content.data)
