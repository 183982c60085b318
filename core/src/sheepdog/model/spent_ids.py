"""The *spent* vids: those of deleted volumes that have neither an inode nor a state any more.

A spent vid stays in use, so that no other volume gets it. All that is kept of it is its parent and its snapshot id,
which tell the successor of a working volume and the ancestors of its children, and whether it was a snapshot. The
snapshots of a volume usually have consecutive vids and ids, and such a *run* takes 13 bytes whatever its length.

The runs are grouped into *pages* of 4,096 vids. Each page is one row of the metadata, and fits into one broadcast.
"""

from __future__ import annotations

import base64
import zlib
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from struct import Struct
from typing import NamedTuple

from sheepdog.errors import ProtocolError
from sheepdog.model.limits import VIDS

PAGE_SHIFT = 12
PAGE_VIDS = 1 << PAGE_SHIFT
_RUN = Struct("<HHII?")  # the first vid within its page, the number of vids, and the other fields of the first


class SpentId(NamedTuple):
    """What the inode of a spent vid said."""

    vid: int
    parent: int
    snap_id: int
    snapshot: bool


class SpentIds:
    """A set that only grows."""

    __slots__ = ("_count", "_pages")

    def __init__(self) -> None:
        self._pages: dict[int, bytes] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __contains__(self, vid: object) -> bool:
        return isinstance(vid, int) and self._run_of(vid) is not None

    def get(self, vid: int) -> SpentId | None:
        """The record of the vid, if it is spent."""
        if (run := self._run_of(vid)) is None:
            return None
        return run if run.vid == vid else SpentId(vid, vid - 1, run.snap_id + vid - run.vid, run.snapshot)

    def _run_of(self, vid: int) -> SpentId | None:
        """The first record of the run that has the vid."""
        page, offset = self._pages.get(vid >> PAGE_SHIFT), vid & PAGE_VIDS - 1
        if page is None:
            return None
        after = bisect_right(range(0, len(page), _RUN.size), offset, key=lambda at: page[at] | page[at + 1] << 8)
        first, count, *fields = _RUN.unpack_from(page, max(after - 1, 0) * _RUN.size)
        return SpentId(vid - offset + first, *fields) if first <= offset < first + count else None

    def unspent(self, vid: int) -> int:
        """The vid, or if that is spent its nearest ancestor that is not; 0 if it has none."""
        seen = set()  # a client can write any parent into an inode
        while (run := self._run_of(vid)) is not None:
            if run.vid in seen:
                return 0
            seen.add(run.vid)
            vid = run.parent
        return vid

    def ranges(self) -> Iterator[range]:
        """All vids, in no order."""
        for number, page in self._pages.items():
            for first, count, *_ in _RUN.iter_unpack(page):
                yield range((number << PAGE_SHIFT) + first, (number << PAGE_SHIFT) + first + count)

    def add(self, records: Iterable[SpentId]) -> list[int]:
        """Adds vids that are not spent yet, and returns the numbers of the pages that have changed."""
        new: dict[int, list[tuple[int, ...]]] = {}
        for one in records:
            new.setdefault(one.vid >> PAGE_SHIFT, []).append((one.vid & PAGE_VIDS - 1, 1, *one[1:]))
            self._count += 1
        for number, more in new.items():
            runs: list[list[int]] = []
            for first, count, *fields in sorted([*_RUN.iter_unpack(self._pages.get(number, b"")), *more]):
                start, length, _, snap_id, snapshot = runs[-1] if runs else (-1, 0, 0, 0, 0)
                vid = (number << PAGE_SHIFT) + first
                assert start + length <= first, f"vid={vid:x} is spent twice"
                if first == start + length and fields == [vid - 1, snap_id + length, snapshot]:
                    runs[-1][1] += count
                else:
                    runs.append([first, count, *fields])
            self._pages[number] = b"".join(_RUN.pack(*run) for run in runs)
        return sorted(new)

    def copy(self) -> SpentIds:
        """An independent set with the same members."""
        twin = SpentIds()
        twin._pages, twin._count = dict(self._pages), self._count
        return twin

    def row(self, number: int) -> tuple[bytes, str]:
        """The key and the text of a page's row."""
        return b"%x" % number, base64.b64encode(zlib.compress(self._pages[number])).decode()

    @classmethod
    def of_rows(cls, rows: Mapping[bytes, str]) -> SpentIds:
        """Reads what ``row`` made.

        :raises ProtocolError: a row is something else.
        """
        made = cls()
        for key, text in rows.items():
            try:
                number, page = int(key, 16), zlib.decompress(base64.b64decode(text))
            except (ValueError, zlib.error) as error:
                raise ProtocolError(f"the row {key!r} of the spent vids is malformed: {error}") from None
            if not (page and not len(page) % _RUN.size and 0 <= number < VIDS >> PAGE_SHIFT):
                raise ProtocolError(f"the row {key!r} of the spent vids is malformed")
            made._pages[number] = page
            made._count += sum(count for _, count, *_ in _RUN.iter_unpack(page))
        return made
