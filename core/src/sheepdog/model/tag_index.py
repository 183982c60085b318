"""The snapshots by their tags, so that finding those with one tag costs what it returns."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator


class TagIndex:
    """Only an inode has the tag of its snapshot. So a user of the index first reads the inodes of ``unread``."""

    __slots__ = ("_key_of", "_keys", "unread")

    def __init__(self, vids: Iterable[int]) -> None:
        self.unread = set(vids)
        """The snapshots whose tag is not in the index."""
        self._key_of: dict[int, bytes] = {}
        self._keys: list[bytes] = []

    def learn(self, vid: int, tag: bytes) -> None:
        """Records the tag of a snapshot. A tag contains no NUL."""
        if vid in self.unread:
            self.unread.remove(vid)
            key = self._key_of[vid] = tag + b"\0" + vid.to_bytes(3)
            insort(self._keys, key)

    def forget(self, vid: int) -> None:
        """Removes a vid that is no longer a snapshot."""
        self.unread.discard(vid)
        if (key := self._key_of.pop(vid, None)) is not None:
            del self._keys[bisect_left(self._keys, key)]

    def vids(self, tag: bytes) -> Iterator[int]:
        """The snapshots that are known to have the tag. Do not await while iterating."""
        for at in range(bisect_left(self._keys, tag + b"\0"), len(self._keys)):
            if self._keys[at][:-4] != tag:
                return
            yield int.from_bytes(self._keys[at][-3:])
