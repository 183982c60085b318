"""The file ``metadata``: a snapshot of all rows, followed by the rows of each later change.

Each record has its length and CRC-32, and is a CBOR array of the format version, the cluster, the position and the
rows. The node writes a new snapshot when the changes have grown as large as the old one, so a change costs the same
however many rows there are.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable
from typing import NamedTuple

import anyio
import cbor2

from sheepdog.daemon.control.metadata.rows import Position, Row, Rows, unpack_position, unpack_rows
from sheepdog.daemon.interfaces import Backend
from sheepdog.errors import ProtocolError, SheepdogError
from sheepdog.toolkit.records import pack_record, read_records

logger = logging.getLogger(__name__)

VERSION = 1
CHANGES_BYTES_MIN = 256 << 10  # fewer are not worth a new snapshot


class Stored(NamedTuple):
    """What a file has.

    :param intact: nothing follows its last valid record. Otherwise it may lack changes that were acknowledged.
    """

    rows: Rows
    intact: bool


def pack(ctime: int, position: Position, rows: list[Row]) -> bytes:
    return pack_record(cbor2.dumps([VERSION, ctime, position, rows]))


def unpack(data: bytes, ctime: int) -> Stored | None:
    """Reads up to the first damaged record. Returns ``None`` unless there is a snapshot of the cluster ``ctime``."""
    rows, end = None, 0
    for body, after in read_records(data):
        try:
            version, cluster, position, changed = cbor2.loads(body)
            if (version, cluster) != (VERSION, ctime):
                break
            position, changed = unpack_position(position), list(unpack_rows(changed))
        except (cbor2.CBORDecodeError, ProtocolError, TypeError, ValueError):
            break
        rows = rows or Rows()
        rows.replay(changed)
        rows.position, end = position, after
    return None if rows is None else Stored(rows, end == len(data))


def newest(copies: Iterable[bytes], ctime: int) -> Stored | None:
    """The newer of the file and its copy, and the intact one if they are equally new."""
    found = (one for data in copies if (one := unpack(data, ctime)))
    return max(found, key=lambda one: (one.rows.position.rank, one.intact), default=None)


class Log:
    """Writes one node's copy. Changes that come during a write share the next one."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._writing = anyio.Lock()
        self._in_thread = threading.Lock()
        self._number = 0  # of the last write
        self._rows: Rows | None = None  # what the file has
        self._position = Position()
        self._room = 0  # for changes, until the next snapshot

    async def read(self, ctime: int) -> Stored | None:
        """As ``newest``."""
        found = await self._backend.executor.run(lambda: newest(self._backend.storedir.read_metadata(), ctime))
        if found is not None and not found.intact:
            logger.warning("the file of metadata ends with a damaged record, and may lack the last changes")
        return found

    def has(self, rows: Rows) -> bool:
        """Whether the rows are durable as they are now."""
        return rows is self._rows and rows.position == self._position

    async def write(self, ctime: int, rows: Rows) -> None:
        """Makes the current rows durable.

        :raises SheepdogError: the write has failed, and the file does not count as intact.
        """
        async with self._writing:
            if self.has(rows):
                return
            if rows is self._rows and self._room > 0:
                try:
                    await self._write(ctime, rows, more=True)
                    return
                except SheepdogError as error:
                    logger.info("%s; writing the whole file", error)
            await self._write(ctime, rows, more=False)

    async def _write(self, ctime: int, rows: Rows, *, more: bool) -> None:
        position, changed = rows.position, rows.take_written()
        content, storedir = changed if more else rows.all(), self._backend.storedir

        number = self._number = self._number + 1

        def write() -> int:
            data = pack(ctime, position, content)
            with self._in_thread:
                if number == self._number:  # otherwise the caller was cancelled, and a later snapshot is on its way
                    storedir.write_metadata(data, more=more)
            return len(data)

        self._rows = None
        size = await self._backend.executor.run(write)
        self._rows, self._position = rows, position
        self._room = self._room - size if more else max(size, CHANGES_BYTES_MIN)
