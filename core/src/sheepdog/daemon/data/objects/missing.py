"""What the data path needs from recovery when a local shard is missing or may be divergent."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from sheepdog.contracts.store import Buffer, ShardKey
from sheepdog.wire.header import Request


def part_of(content: Buffer, offset: int, length: int) -> bytes:
    """``length`` bytes of a whole object; what lies beyond its end reads as zeros."""
    return bytes(memoryview(content)[offset : offset + length]).ljust(length, b"\0")


class Resyncer(Protocol):
    """Resyncs and rebuilds the shards of an object, at its primary."""

    no_room: set[int]
    """The objects whose last resync has failed on a full disk."""

    def decode(self, oid: int, offset: int, length: int, done: Callable[[int, Buffer | None], None]) -> None:
        """Reads an erasure-coded object from wherever its shards are, as part of an exclusive change."""

    def resync(self, oid: int, done: Callable[[int], None]) -> None:
        """Resyncs the object, so that all its nodes have the same version, as part of an exclusive change."""


class Recovery(Protocol):
    """Fetches the shards that belong on this node, and knows which ones cannot be found."""

    @property
    def resyncer(self) -> Resyncer | None:
        """None without a store."""

    def may_find(self, oid: int) -> bool:
        """Whether ``fetch`` may still find an object that is missing here."""

    def has_no_room(self, key: ShardKey) -> bool:
        """Whether the shard is missing here for lack of space, so that another fetch would fail too."""

    def fetch(self, oid: int, index: int, done: Callable[[int], None]) -> None:
        """Fetches the shard from any node that has it. The result is NO_OBJ if none has."""

    def read_remote(self, oid: int, done: Callable[[int, Buffer | None], None]) -> None:
        """Reads a replicated object for which ``fetch`` found no space, and calls ``done(result, content)``."""

    def is_kept_ring_intact(self) -> bool:
        """Whether the epoch has a kept ring that began after a clean epoch, so that no serving node lacks a shard."""

    def needs_resync(self, oid: int) -> bool:
        """Whether shards of the object may be missing or divergent, so that it needs a resync before a change."""

    def hurried(self, oid: int, done: Callable[..., None]) -> Callable[..., None]:
        """Wraps ``done`` of a guest's request. Until it is called, the object's rebuild is not throttled."""

    def request_resync(self, oid: int, done: Callable[[int], None]) -> None:
        """Has the object's primary restore all its shards on the nodes where they belong."""

    def serve(self, key: ShardKey, request: Request, answer: Callable[[int, Any, bytes], None]) -> None:
        """Serves a recovering sheep: ``answer(result, content, variant)`` gets this node's version of the shard."""

    def patch(self, key: ShardKey, base: int, patch: Buffer, done: Callable[[int, Any], None], *, size: int) -> None:
        """Makes the live shard, of ``size`` bytes, from that base and the patch (``recovery.transfer.patch``)."""

    def point(self, request: Request) -> tuple[int, bytes, bytes]:
        """The result, variant and body of the response to a sheep that asks for this node's recovery progress."""
