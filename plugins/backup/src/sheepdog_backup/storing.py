"""Stores the blocks of one frozen state, and reads only those in which it differs from a state that is stored.

An object with the same owner in two states has the same content.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from typing import NamedTuple

from sheepdog.api import TagNotFound
from sheepdog_backup.cluster import Source, State, exists, span
from sheepdog_backup.manifests import BLOCK_BYTES_MAX, GROUP, Backup, pack_list, unpack_list
from sheepdog_backup.vault import HOLE, Damaged, Vault

logger = logging.getLogger(__name__)

ZEROS = bytes(BLOCK_BYTES_MAX)
OWNER_BYTES = 4

Progress = Callable[[int, int], None]
"""Bytes of the volumes that are done with, and all of them."""


class Base(NamedTuple):
    """A snapshot, and the record that was made of exactly that one; it may be unfinished."""

    state: State
    backup: Backup


class _Map(NamedTuple):
    backup: Backup
    owners: bytes


class Storing:
    """Of one run. Threads may store different states at once."""

    def __init__(self, vault: Vault, source: Source, progress: Progress, transfers: int) -> None:
        self._vault = vault
        self._source = source
        self._progress = progress
        self._blocks = ThreadPoolExecutor(transfers, "transfer")
        self._lock = threading.Lock()
        self._done = 0
        self.stopped = False
        """Once this is set, whatever would store another block raises ``CancelledError``."""
        self.total = self.read_bytes = self.sent_bytes = 0

    def close(self) -> None:
        """No thread is left."""
        self._blocks.shutdown(cancel_futures=True)

    def groups(self, state: State, bases: Sequence[Base]) -> Iterator[tuple[int, bytes | None]]:
        """The number and the list of each group in turn, ``None`` for holes only. What a list names is in the place.

        :param bases: the best first.
        :raises TagNotFound: the snapshot was deleted meanwhile; the lists are worthless.
        """
        block_bytes = min(state.object_bytes, BLOCK_BYTES_MAX)
        objects = GROUP * block_bytes // state.object_bytes  # of one group
        maps = [found for base in bases if base.state.object_bytes == state.object_bytes and (found := self._map(base))]
        owners = self._source.owners(state.vid, span(state))
        self._check(state)
        for group in range(-(-span(state) // objects)):
            part = slice(group * objects * OWNER_BYTES, (group + 1) * objects * OWNER_BYTES)
            before = next((known for known in maps if group < known.backup.groups), None)
            known = _Map(before.backup, before.owners[part]) if before else None
            yield group, self._group(state, group, group * objects, owners[part], known)
            self.advance(_count(owners[part]) * state.object_bytes)
        self._check(state)

    def _check(self, state: State) -> None:
        if not exists(self._source, state):
            raise TagNotFound("its snapshot was deleted while it was read")

    def _map(self, base: Base) -> _Map | None:
        """``None`` if a deletion has begun to clear the map."""
        owners = self._source.owners(base.state.vid, span(base.state))
        whole = _count(owners) * base.state.object_bytes == base.backup.used_bytes
        return _Map(base.backup, owners) if whole else None

    def _group(self, state: State, group: int, first: int, owners: bytes, before: _Map | None) -> bytes | None:
        """:param first: number of the first object."""
        if not _count(owners):
            return None
        known, old, damaged = b"", [], False
        if before is not None:
            # The two states may differ in size, and then the longer map has to be empty behind the shorter one.
            length = max(len(owners), len(before.owners))
            known = before.owners.ljust(length, b"\0")
            if known == owners.ljust(length, b"\0"):
                return before.backup.lists.get(group)
            try:
                old = self._names(before.backup.lists.get(group))
            except Damaged as error:
                logger.warning("%s: all chunks that it lists will be stored again", error)
                known, damaged = b"", True
        old += [HOLE] * (GROUP - len(old))
        names = [HOLE] * GROUP
        block_bytes = min(state.object_bytes, BLOCK_BYTES_MAX)
        blocks = state.object_bytes // block_bytes
        waiting: dict[int, Future[bytes]] = {}
        try:
            for index, at in enumerate(range(0, len(owners), OWNER_BYTES)):
                owner = owners[at : at + OWNER_BYTES]
                for number in range(index * blocks, (index + 1) * blocks) if any(owner) else ():
                    if owner == known[at : at + OWNER_BYTES]:
                        names[number] = old[number]
                    else:
                        vid, offset = int.from_bytes(owner, "little"), number % blocks * block_bytes
                        waiting[number] = self._blocks.submit(self._store, vid, first + index, offset, block_bytes)
            for number, future in waiting.items():
                names[number] = future.result()
        finally:
            for future in waiting.values():
                future.cancel()
        packed = pack_list(names)
        return self._stored(packed, again=damaged) if packed else None

    def _names(self, name: bytes | None) -> list[bytes]:
        return [] if name is None else list(unpack_list(self._vault.load(name)))

    def _store(self, owner: int, index: int, offset: int, length: int) -> bytes:
        """The name of the piece that a block is."""
        if self.stopped:
            raise CancelledError
        data = self._source.read(owner, index, offset, length)
        with self._lock:
            self.read_bytes += len(data)
        return HOLE if is_hole(data) else self._stored(data)

    def _stored(self, data: bytes | bytearray | memoryview, *, again: bool = False) -> bytes:
        name, sent = self._vault.store(data, again=again)
        with self._lock:
            self.sent_bytes += sent
        return name

    def advance(self, amount: int) -> None:
        """So many more bytes are done with."""
        with self._lock:
            self._done += amount
            self._progress(self._done, self.total)


def is_hole(block: bytes | bytearray | memoryview) -> bool:
    """Whether the block has only zeros, and so is not stored."""
    return block == ZEROS[: len(block)]


def _count(owners: bytes) -> int:
    """So many objects have data."""
    numbers = memoryview(owners).cast("I").tolist()
    return len(numbers) - numbers.count(0)
