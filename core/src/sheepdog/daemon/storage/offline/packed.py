"""Reads the shards in the packs of a stopped node's disk, also with a damaged index."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

from sheepdog.daemon.storage.offline.content import Content, Trust, Version
from sheepdog.daemon.storage.packs import salvage
from sheepdog.daemon.storage.packs.files import OFFSET_MASK
from sheepdog.daemon.storage.packs.index import FILE, LOG
from sheepdog.daemon.storage.packs.inspection import Inspection
from sheepdog.daemon.storage.packs.layout import HOLE, LIVE, Layout, Name, Row, layer_runs
from sheepdog.daemon.storage.packs.records import Pack, State
from sheepdog.daemon.storage.packs.stamps import pack_numbers, pack_path, read_stamp


class PackedDisk:
    """The directory ``packs`` of one disk. ``problems`` is complete after ``versions``."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._outdated: set[int] = set()  # packs
        self.problems: list[str] = []

    def versions(self) -> Iterator[tuple[Name, Version]]:
        """Those of the index, and then those of the indexes that the node has kept aside.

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

    def _of_index(self, name: str) -> Iterator[tuple[Name, Version]]:
        """SQLite may change a database and its log even to read them, so it gets a copy."""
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
            stale = one.epoch if one.epoch != LIVE else None
            yield one, Version(row.size, partial(self._read, row, doubtful), stale, not current)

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

    def _read(self, row: Row, doubtful: bool, offset: int, length: int) -> Content:
        layout, content = Layout.of(row), Content.zeros(length, Trust.DOUBTFUL if doubtful else Trust.UNCHECKED)
        layers = layout.layers[offset >> 12 :][: len(content.trust)]
        for first, end, layer in layer_runs(layers) if layers else ():
            if layer != HOLE:
                slot = layout.slots[layer]
                if slot >> 32 in self._outdated:
                    content.limit(Trust.DOUBTFUL, first, end)
                read_blocks(pack_path(self._directory, slot >> 32), (slot & OFFSET_MASK) + offset, content, first, end)
        return content


def read_blocks(path: str, start: int, content: Content, first: int, end: int) -> None:
    """Fills these blocks of the content, which begins at ``start`` in the file, and marks those that it cannot read."""
    view = memoryview(content.data)[first << 12 : end << 12]
    count = -1
    with suppress(OSError), open(path, "rb", buffering=0) as file:
        count = os.preadv(file.fileno(), [view], start + (first << 12))
    if count < 0 and end - first > 1 and os.path.isfile(path):  # a bad sector costs only its own block
        read_blocks(path, start, content, first, (first + end) // 2)
        read_blocks(path, start, content, (first + end) // 2, end)
    elif count < len(view):
        content.limit(Trust.UNREADABLE, first + (max(count, 0) >> 12), end)


def _copy_readable(source: str, target: str) -> None:
    """Pages that cannot be read become zeros."""
    if not os.path.isfile(source):
        return
    try:
        shutil.copyfile(source, target)
    except OSError:
        size = os.path.getsize(source)
        content = Content.zeros(size, Trust.UNCHECKED)
        read_blocks(source, 0, content, 0, len(content.trust))
        with open(target, "wb") as file:
            file.write(content.data)
