"""The optional interface of a store whose shards core may transfer directly from and to its files."""

from __future__ import annotations

from abc import abstractmethod

from sheepdog.contracts.store import ObjectStore, ShardKey
from sheepdog.toolkit.filestore import io
from sheepdog.toolkit.filestore.open_files import Handle, Ticket, native
from sheepdog.toolkit.net.file_ranges import FileRange

Located = tuple[tuple[tuple[Ticket, bytearray, int], ...], bytearray, bytearray]

file_io = io
"""The module with the file primitives of ``FileStore``: whole reads and writes, holes, direct I/O. Provisional."""
native_io = native
"""The C extension that transfers cached blocks by a ``Ticket``, which must not be empty. Provisional."""


class DirectFiles(ObjectStore):
    """A store that keeps bytes in files exactly as it gets them. Core can then use ``sendfile`` and prefetch reads."""

    @abstractmethod
    def open_file(self, key: ShardKey, *, writing: bool) -> Handle:
        """A handle of the shard's own file after a successful ``try_write`` or ``try_read_into``, or ``CLOSED``.

        A write is valid if the handle still has its ticket afterwards, because the next flush then reports its loss.
        """

    @abstractmethod
    def file_range(self, key: ShardKey, offset: int, length: int) -> FileRange | None:
        """A range of a file that has the same bytes as ``read_into`` would return, if there is one."""

    def place_of(self, key: ShardKey, offset: int, length: int) -> tuple[Ticket, int] | None:
        """For a shard without a file of its own: an open file, and the offset of this range in it. Never waits."""
        return None

    def locate(self, key: ShardKey, offset: int, length: int) -> Located | None:
        """Prepares a small read of a ``ChecksummedStore`` that core makes itself. Never waits.

        Returns one or two reads (an open file, a buffer and an offset), and the buffers that then have the data and
        its checksums, as the bytes of an ``array("I")``. The range must be whole blocks, or the result is ``None``.
        Core serves the data only if each block has its checksum, and otherwise calls ``try_read_into``.
        """
        return None
