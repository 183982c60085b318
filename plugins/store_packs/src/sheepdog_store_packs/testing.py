"""Inspects the packs of a node from outside, as tests of a classic cluster inspect object files."""

from __future__ import annotations

import os
import shutil
import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from sheepdog.api import file_io
from sheepdog_store_packs import checksums, index, kept_writes, log_format, records, replay, stamps
from sheepdog_store_packs.constants import OFFSET_MASK, PACKS
from sheepdog_store_packs.layout import HOLE, LIVE, Layout, Name, Row, layer_runs

_LOG_HEADER_BYTES = 32


class PackedShard(NamedTuple):
    """One version of a shard, as it was last logged."""

    directory: Path
    name: Name
    layout: Layout

    @property
    def live(self) -> bool:
        return self.name.epoch == LIVE

    def place(self, offset: int) -> tuple[Path, int]:
        """The file and the offset that hold a byte of the shard, which must not be in a hole."""
        layer = self.layout.layers[offset >> 12]
        assert layer != HOLE, f"byte {offset} of {self.name} is in a hole"
        slot = self.layout.slots[layer]
        return self.directory / f"{slot >> 32:08x}{stamps.SUFFIX}", (slot & OFFSET_MASK) + offset

    def read_bytes(self, length: int | None = None) -> bytes:
        """The content, or its beginning."""
        content = bytearray(self.layout.size if length is None else min(length, self.layout.size))
        for first, end, layer in layer_runs(self.layout.layers[: (len(content) + 4095) >> 12]):
            if layer != HOLE:
                path, offset = self.place(first << 12)
                with path.open("rb") as file:
                    file_io.read_all(file.fileno(), memoryview(content)[first << 12 : end << 12], offset)
        return bytes(content)

    def overwrite(self, data: bytes, offset: int) -> None:
        """Changes bytes in the packs, for every shard that shares them. None of them may be in a hole."""
        while data:
            length = min(len(data), 4096 - offset % 4096)
            path, at = self.place(offset)
            with path.open("r+b") as file:
                os.pwrite(file.fileno(), data[:length], at)
            data, offset = data[length:], offset + length

    def forget_checksums(self) -> None:
        """Erases them in the side files of a sheep that was stopped cleanly, for every shard that shares the blocks."""
        for first, end, layer in layer_runs(self.layout.layers):
            address = self.layout.slots[layer] + (first << 12)
            if layer != HOLE:
                with open(checksums.side_path(str(self.directory), address >> 32), "r+b") as file:
                    os.pwrite(file.fileno(), bytes(4 * (end - first)), checksums.position_of(address))
        with open(self.directory / log_format.FILE, "r+b") as file:
            header = log_format.Header.unpack(file.read(log_format.HEADER_BYTES))
            assert header is not None, "a clean stop leaves a log"
            os.pwrite(file.fileno(), header._replace(unknown=True).pack(), 0)

    def remove(self) -> None:
        """Deletes the row from the index of a cleanly stopped sheep. It stays valid, so the sheep notices nothing."""
        with closing(sqlite3.connect(self.directory / index.FILE)) as connection, connection:
            connection.execute(f"DELETE FROM shards WHERE ({records.NAME}) = (?, ?, ?, ?)", records.columns(self.name))


@contextmanager
def _copy_of(database: Path) -> Iterator[Path]:
    """A running node has locked its database, so a reader needs a copy.

    A checkpoint during the copy changes only pages that the log has too. So the copy is consistent unless the log was
    restarted meanwhile, which changes its header.
    """

    def read_log(length: int = -1) -> bytes:
        with suppress(FileNotFoundError), open(f"{database}{index.LOG}", "rb") as file:
            return file.read(length)
        return b""

    with tempfile.TemporaryDirectory(prefix="sheepdog-index-") as temporary:
        copy = Path(temporary, database.name)
        while True:
            header = read_log(_LOG_HEADER_BYTES)
            shutil.copyfile(database, copy)
            Path(f"{copy}{index.LOG}").write_bytes(read_log())
            if read_log(_LOG_HEADER_BYTES) == header:
                break
        yield copy


def packed_shards(disk: Path) -> list[PackedShard]:
    """All versions in the index and the log of a disk. Its sheep may be running."""
    directory = disk / PACKS
    while True:
        log = log_format.read_log(str(directory))  # first, because its rows move to the index
        try:
            with _copy_of(directory / index.FILE) as copy, closing(sqlite3.connect(copy)) as connection:
                connection.execute("PRAGMA synchronous = OFF")
                rows = connection.execute(f"SELECT {records.NAME}, {records.ROW} FROM shards").fetchall()
        except OSError, sqlite3.DatabaseError:
            return []  # there is no index, or it is just being created or wiped
        if not log.damage or log.damage == log_format.read_log(str(directory)).damage:
            break  # otherwise the sheep has just written to the log
    found: dict[Name, Row | None] = {records.name_of(*row[:4]): Row(*row[4:]) for row in rows}
    found |= replay.rows_of(log.records).shards
    return [PackedShard(directory, name, Layout.of(row)) for name, row in found.items() if row is not None]


def forget_kept_writes(root: Path) -> None:
    """Frees the shared memory that killed nodes have left for the disks below that directory, as a reboot would."""
    for directory, _, _ in os.walk(root):
        if os.path.basename(directory) == PACKS:
            with suppress(OSError):
                os.unlink(kept_writes.path_for(directory))
