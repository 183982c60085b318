"""Finds the ranges in which two snapshots may differ, from their block maps. Nothing here does I/O.

Objects of snapshots never change, so two maps that name the same owner have the same content there, whatever happened
between the two snapshots. Where the owners differ, the caller asks the cluster about the two objects (CHANGED_RANGES)
and passes the answer in. All results are in the offsets that a guest sees, and may include unchanged ranges, but never
omit changed ones.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from sheepdog.model.ids import data_oid


class ChangedRange(NamedTuple):
    """Bytes that may differ. With ``zero``, they are known to read as zeros in the snapshot, and need not be read."""

    offset: int
    length: int
    zero: bool = False


@dataclass(frozen=True, slots=True)
class SnapshotMap:
    """What a comparison needs to know of one snapshot.

    :param size_bytes: as a guest sees it.
    :param owners: for each object that the stored size covers, the vid of its owner, or 0 for a hole.
    :param payload_offset: the length of the header of an encrypted volume.
    :param key_mark: equal for volumes that are encrypted with the same key; empty for a plain one.
    """

    size_bytes: int
    object_bytes: int
    owners: Sequence[int]
    payload_offset: int = 0
    key_mark: bytes = b""


class SnapshotDiff:
    """The comparison of a snapshot with a base. Whatever lies beyond the end of the base counts as changed."""

    def __init__(self, snapshot: SnapshotMap, base: SnapshotMap) -> None:
        self.size_bytes = snapshot.size_bytes
        self._snapshot = snapshot
        self._base = base
        # Snapshots of one name can belong to unrelated volumes, if the first was deleted and the name was used again.
        alike = _layout(snapshot) == _layout(base)
        self._common_bytes = min(snapshot.size_bytes, base.size_bytes) if alike else 0

    def indexes(self, offset: int, length: int) -> range:
        """The objects that hold these bytes."""
        begin, object_bytes = self._snapshot.payload_offset + offset, self._snapshot.object_bytes
        return range(begin // object_bytes, -(-(begin + length) // object_bytes) if length else 0)

    def start_of(self, index: int) -> int:
        """The offset at which the object begins; negative inside the header of an encrypted volume."""
        return index * self._snapshot.object_bytes - self._snapshot.payload_offset

    def question(self, index: int) -> tuple[int, int] | None:
        """The oids of the two objects that the cluster has to compare, the second 0 for zeros; or ``None``."""
        if max(self.start_of(index), 0) >= self._common_bytes:
            return None
        now, before = self._snapshot.owners[index], self._base.owners[index]
        if now == before:
            return None
        if not now or not before:
            return data_oid(now or before, index), 0
        return data_oid(now, index), data_oid(before, index)

    def changes(self, index: int, answer: Sequence[tuple[int, int]]) -> list[ChangedRange]:
        """The changed ranges inside one object, in ascending order.

        :param answer: the (offset, length) of the ranges in which the objects of ``question`` may differ; empty if
            there was no question.
        """
        start, common = self.start_of(index), self._common_bytes
        spans = [(max(start + offset, 0), min(start + offset + length, common)) for offset, length in answer]
        spans.append((max(start, common), min(start + self._snapshot.object_bytes, self.size_bytes)))
        zero = not self._snapshot.owners[index]
        return [ChangedRange(begin, end - begin, zero) for begin, end in spans if begin < end]


def extend_merged(ranges: list[ChangedRange], later: Sequence[ChangedRange]) -> None:
    """Appends the later ranges, and joins neighbours of the same kind."""
    for one in later:
        last = ranges[-1] if ranges else None
        if last is not None and (last.offset + last.length, last.zero) == (one.offset, one.zero):
            ranges[-1] = ChangedRange(last.offset, last.length + one.length, one.zero)
        else:
            ranges.append(one)


def _layout(snapshot: SnapshotMap) -> tuple[int, int, bytes]:
    return snapshot.object_bytes, snapshot.payload_offset, snapshot.key_mark
