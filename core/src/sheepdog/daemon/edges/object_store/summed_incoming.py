"""Computes the checksums of a shard that arrives in pieces. They take effect when the shard is complete."""

from __future__ import annotations

from array import array
from collections.abc import Callable
from typing import TypeAlias

from sheepdog.contracts.incoming import Incoming
from sheepdog.contracts.store import Buffer
from sheepdog.daemon.data.storage.block_sums import add_piece, sums_of_new
from sheepdog.daemon.edges.object_store.known_sums import KnownSums
from sheepdog.model.ids import ShardKey

Replace: TypeAlias = Callable[[bool, Callable[[], None], Callable[[], "array[int] | None"]], None]


class SummedIncoming(Incoming):
    """Wraps ``inner``, and computes the checksums of its blocks."""

    def __init__(
        self, inner: Incoming, size_bytes: int, known: Callable[[ShardKey], KnownSums], replace: Replace
    ) -> None:
        """Begins with the checksums of a shard of zeros.

        :param known: returns the state of another live shard.
        :param replace: ``replace(durable, make, sums)`` creates the shard, and installs its checksums.
        """
        self._inner = inner
        self._size_bytes = size_bytes
        self._known = known
        self._replace = replace
        self._sums: array[int] | None = sums_of_new(memoryview(b""), 0, size_bytes)

    def write(self, data: Buffer, *, offset_bytes: int) -> None:
        assert self._sums is not None, "pieces of a shard that was taken as a whole"
        self._inner.write(data, offset_bytes=offset_bytes)
        add_piece(self._sums, data, offset_bytes, self._size_bytes)

    def write_summed(self, data: Buffer, sums: array[int]) -> None:
        self._inner.write(data, offset_bytes=0)
        assert self._sums is not None and len(sums) << 12 == len(data) <= self._size_bytes, "sums of these blocks"
        self._sums[: len(sums)] = sums

    def take(self, source: ShardKey) -> bool:
        """Copies the source's checksums without reading its data, so a corrupt block stays detectable."""
        state = self._known(source)
        changes = state.changes
        if state.size != self._size_bytes or not self._inner.take(source):
            return False
        self._sums = None if state.sums is None else state.sums[:]
        return not changes & 1 and state.changes == changes

    def finish(self, *, durable: bool) -> None:
        self._replace(durable, lambda: self._inner.finish(durable=durable), lambda: self._sums)

    def discard(self) -> None:
        self._inner.discard()
