"""Reads the shards in the packs of a stopped node's disk, also with a damaged index.

It applies the write log in memory, with the same code as the node's start.
"""

from __future__ import annotations

import os
import shutil
import sqlite3
import tempfile
import weakref
from array import array
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property, partial

from sheepdog.api import (
    ShardContent,
    ShardKey,
    ShardVersion,
    StoppedDisk,
    Trust,
    file_io,
    is_file,
)
from sheepdog_store_packs import replay, salvage
from sheepdog_store_packs.changes import Batch
from sheepdog_store_packs.checksums import UNKNOWN, checksums_of, is_foreign, position_of, side_path
from sheepdog_store_packs.constants import OFFSET_MASK, block_count
from sheepdog_store_packs.edges import saved_checksums
from sheepdog_store_packs.index import FILE, LOG
from sheepdog_store_packs.inspection import ERRORS, Inspection, connect
from sheepdog_store_packs.layout import HOLE, LIVE, Layout, Name, Row, layer_runs, serial_of_spare
from sheepdog_store_packs.records import Pack, State
from sheepdog_store_packs.restoring import examine_log
from sheepdog_store_packs.stamps import pack_numbers, pack_path, read_stamp

Version = tuple[Name, Row, bool]  # with whether the row may be outdated


class PackedDisk(StoppedDisk):
    """The directory ``packs`` of one disk."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._outdated: set[int] = set()  # packs
        self._rows_logged = Batch()
        self._blocks_logged = replay.BlockReplay()
        self._has_checksums = self._has_replayed = False
        self._lacks_writes = salvage.is_outdated(directory)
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
                        if not (why or self._has_replayed) and (state := found.state()) is not None:
                            rows = self._with_log(rows, found.format, state, doubtful=not current)
                            if current:
                                self._check_packs(found.packs(self._directory), state)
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

    def _with_log(self, rows: list[Version], index_format: int, state: State, *, doubtful: bool) -> list[Version]:
        """Applies the log to the newest usable index. Addresses are never reused, so the side files fit any index."""
        self._has_replayed = True
        left, self._has_checksums = examine_log(self._directory, index_format, state.commits)
        if left.damage:
            self.problems.append(left.damage)
            self._lacks_writes = True
        else:
            self._rows_logged = replay.rows_of(left.records)
        self._blocks_logged = replay.blocks_of(left.records, self._rows_logged, self._stored)
        logged = self._rows_logged.shards
        return [one for one in rows if one[0] not in logged] + [
            (name, row, doubtful) for name, row in logged.items() if row
        ]

    def _stored(self, address: int, length: int) -> tuple[memoryview, array[int]]:
        content = ShardContent.zeros(length, Trust.UNCHECKED)
        content.read_file(pack_path(self._directory, address >> 32), address & OFFSET_MASK, 0, block_count(length))
        return memoryview(content.data), self._side_sums(address, block_count(length))

    def _side_sums(self, address: int, count: int) -> array[int]:
        raw, path = b"", side_path(self._directory, address >> 32)
        with suppress(OSError):
            if self._has_checksums and not is_foreign(path, address >> 32):
                with open(path, "rb") as file:
                    raw = file_io.read_at(file.fileno(), 4 * count, position_of(address))
        return array("I", raw[: len(raw) & -4].ljust(4 * count, b"\0"))

    @cached_property
    def _sums(self) -> sqlite3.Connection | None:
        """The database of saved checksums. It is large, so SQLite gets a copy only if there is a log to apply."""
        path = os.path.join(self._directory, saved_checksums.FILE)
        with suppress(OSError, *ERRORS):
            if not is_file(path):
                return None  # SQLite would create it
            if logged := is_file(path + LOG) and os.path.getsize(path + LOG) > 0:
                temporary = tempfile.mkdtemp(prefix="sheepdog-sums-")
                weakref.finalize(self, shutil.rmtree, temporary, ignore_errors=True)
                for suffix in ("", LOG):
                    _copy_readable(path + suffix, os.path.join(temporary, saved_checksums.FILE + suffix))
                path = os.path.join(temporary, saved_checksums.FILE)
            connection = connect(path, with_log=logged)
            weakref.finalize(self, connection.close)
            if self._has_checksums or saved_checksums.is_current(
                connection, self._directory
            ):  # the import has checked it
                return connection
        return None

    def _record(self, serial: int) -> bytes | None:
        return None if self._sums is None else saved_checksums.record_of(self._sums, serial)

    @staticmethod
    def _rows(found: Inspection, *, doubtful: bool) -> list[Version]:
        rows = list(found.shards())
        untrusted = found.untrusted()
        return [(name, row, doubtful or untrusted is None or row.family in untrusted.outdated) for name, row in rows]

    def _check_packs(self, packs: dict[int, Pack], state: State) -> None:
        for number, pack in sorted(packs.items()):
            path = pack_path(self._directory, number)
            stamp = read_stamp(self._directory, number, pack.stamp_at)
            try:
                exists = is_file(path)
            except OSError as error:
                self.problems.append(f"{path} cannot be read: {error.strerror}")
                continue
            if not exists:
                self.problems.append(f"{path} is missing")
            elif pack.version and (stamp is None or stamp.version < pack.version):
                self.problems.append(f"{path} {'has lost its stamp' if stamp is None else 'is an older copy'}")
                self._outdated.add(number)
            elif os.path.getsize(path) < pack.length:
                self.problems.append(f"{path} is too short")
        for number in pack_numbers(self._directory):
            if number not in packs and number << 32 < state.end:  # a crash leaves later ones
                self.problems.append(f"the index does not account for {pack_path(self._directory, number)}")

    def _read(self, row: Row, doubtful: bool, offset: int, length: int) -> ShardContent:
        layout, content = Layout.of(row), ShardContent.zeros(length, Trust.UNCHECKED)
        layers = layout.layers[offset >> 12 :][: len(content.trust)]
        for first, end, layer in layer_runs(layers) if layers else ():
            if layer != HOLE:
                self._read_run(content, layout.slots[layer], offset >> 12, first, end)
            elif self._has_checksums:
                content.trust[first:end] = bytes([Trust.VERIFIED]) * (end - first)
        if doubtful or self._lacks_writes:
            content.limit(Trust.DOUBTFUL)
        return content

    def _read_run(self, content: ShardContent, slot: int, start: int, first: int, end: int) -> None:
        """Fills and verifies a run of the content, which begins with block ``start`` of the slot."""
        pack, logged = slot >> 32, self._blocks_logged.slots.get(slot, replay.SlotReplay())
        if pack in self._outdated:
            content.limit(Trust.DOUBTFUL, first, end)
        content.read_file(pack_path(self._directory, pack), (slot & OFFSET_MASK) + (start << 12), first, end)
        for at in range(first, end):
            if (data := logged.data.get(start + at)) is not None:
                memoryview(content.data)[at << 12 :][: len(data)] = data
                content.trust[at] = Trust.UNCHECKED
        found = checksums_of(memoryview(content.data)[first << 12 : end << 12])
        for at, one, saved in zip(
            range(first, end), found, self._side_sums(slot + (start + first << 12), end - first), strict=True
        ):
            known = logged.sums.get(start + at, saved)
            if known not in (0, UNKNOWN) and content.trust[at]:
                content.trust[at] = Trust.VERIFIED if (one or 1) == known else Trust.UNREADABLE


def _copy_readable(source: str, target: str) -> None:
    """Copies the file, with zeros for the pages that cannot be read."""
    if not is_file(source):
        return
    try:
        shutil.copyfile(source, target)
    except OSError:
        size = os.path.getsize(source)
        content = ShardContent.zeros(size, Trust.UNCHECKED)
        content.read_file(source, 0, 0, len(content.trust))
        with open(target, "wb") as file:
            file.write(content.data)
