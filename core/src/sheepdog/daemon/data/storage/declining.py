"""How a store answers the calls of ``ChecksummedStore`` for which it has no means."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence, Set
from contextlib import AbstractContextManager, nullcontext
from itertools import filterfalse

from sheepdog.contracts.store import Buffer, ShardKey, Verified
from sheepdog.contracts.store_interfaces import ChecksummedStore, Integrity, NewShard
from sheepdog.errors import InvalidParameters


class DecliningStore(ChecksummedStore):
    """Declines each shortcut, so that the caller takes the way that ``ObjectStore`` offers."""

    def can_share(self, key: ShardKey, source: ShardKey) -> bool:
        return False

    def serial(self, key: ShardKey) -> int | None:
        return None

    def is_new(self, key: ShardKey) -> bool:
        return False

    def lacks(self, key: ShardKey) -> bool:
        return False

    def try_create(self, key: ShardKey, data: Buffer, offset: int, size: int) -> bool:
        return False

    def try_share(self, key: ShardKey, source: ShardKey, size_bytes: int | None = None) -> bool:
        return False

    def try_summary(self, key: ShardKey) -> int | None:
        return None

    def read_verified(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> Verified:
        return Verified(self.read_into(key, buffer, offset_bytes=offset_bytes), True)

    def read_batch(self, keys: Sequence[ShardKey], bytes_max: int) -> Iterator[NewShard | None]:
        return (None for _ in keys)

    def unknown_keys(self) -> Iterator[ShardKey]:
        return filterfalse(self.known, self.keys())

    def bad_blocks(self, key: ShardKey, *, epoch: int | None = None) -> dict[int, int]:
        raise InvalidParameters("this store cannot tell which blocks are bad")

    @property
    def integrity(self) -> Integrity:
        raise InvalidParameters("this store does not check its own files")

    @property
    def reclaim_wanted(self) -> bool:
        return False

    def reclaim(self) -> None:
        pass

    def replaying(self) -> AbstractContextManager[None]:
        return nullcontext()

    def forget_checksums(self) -> None:
        pass

    def cover_marks(self, flush_marks: Callable[[], None]) -> None:
        pass

    def unmarked(self) -> Set[int]:
        return frozenset()
