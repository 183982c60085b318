"""The bytes of one shard in a fake store."""

from __future__ import annotations

from sheepdog.contracts.store import Buffer

PAGE_BYTES = 16 << 10
_ZEROS = bytes(PAGE_BYTES)


class Content:
    """Zeros take no memory, and copies share their pages. An inode has 12 MiB, and a simulation flushes it often."""

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes
        self._pages: dict[int, bytes] = {}

    def __len__(self) -> int:
        return self._size_bytes

    def copy(self) -> Content:
        copy = Content(self._size_bytes)
        copy._pages = self._pages.copy()
        return copy

    def extents(self) -> list[tuple[int, int]]:
        """The offset and length of each page that is not zero."""
        offsets = (number * PAGE_BYTES for number in sorted(self._pages))
        return [(offset, min(PAGE_BYTES, self._size_bytes - offset)) for offset in offsets]

    def write(self, offset: int, data: Buffer) -> None:
        """The content grows if the data ends beyond it."""
        rest = memoryview(data)
        self._size_bytes = max(self._size_bytes, offset + len(rest))
        while rest:
            number, begin = divmod(offset, PAGE_BYTES)
            piece, old = rest[: PAGE_BYTES - begin], self._pages.pop(number, _ZEROS)
            if (page := b"".join((old[:begin], piece, old[begin + len(piece) :]))) != _ZEROS:
                self._pages[number] = page
            offset, rest = offset + len(piece), rest[len(piece) :]

    def read_into(self, buffer: memoryview, offset: int) -> int:
        """Returns the number of bytes, which is short at the end of the content."""
        count, at = max(0, min(len(buffer), self._size_bytes - offset)), 0
        while at < count:
            number, begin = divmod(offset + at, PAGE_BYTES)
            piece = self._pages.get(number, _ZEROS)[begin : begin + count - at]
            buffer[at : at + len(piece)] = piece
            at += len(piece)
        return count

    def read(self, offset: int, length: int) -> bytearray:
        data = bytearray(length)
        del data[self.read_into(memoryview(data), offset) :]
        return data
