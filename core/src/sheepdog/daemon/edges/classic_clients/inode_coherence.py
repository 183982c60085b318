"""Keeps the inodes that classic clients cache coherent, for volumes under a shared lock.

A sheep whose client changes the map first invalidates the other participants. Their clients that set the TGT flag are
refused until they have read the short inode again. For all other volumes each check here is one comparison.

A refresh and a map write can overlap. So a sheep announces a refresh before it reads, and a writer that is no longer
the modifier after its write invalidates the others again. Either the read sees the write, or the reader is invalidated.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Protocol, TypeAlias

from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError
from sheepdog.model.ids import is_inode, vid_of
from sheepdog.model.inode import SHORT_INODE_BYTES
from sheepdog.model.vdi_state import LockState, SharedState
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Op

logger = logging.getLogger(__name__)

Done: TypeAlias = Callable[[int, Any], None]  # result code; the bytes of a read


class Announce(Protocol):
    """Tells all participants; ``control.locks.coherence``."""

    def __call__(self, vid: int, *, validate: bool) -> Awaitable[None]: ...


class Coherence:
    """The gateway's side of shared locks."""

    def __init__(
        self, state: SheepState, announce: Announce, spawn: Spawn, batcher: Batcher, outdated: dict[int, object]
    ) -> None:
        """:param outdated: ``Locks.outdated``. Each value is new, so that a refresh ends only what it has begun."""
        self._outdated = outdated
        self._state = state
        self._announce = announce
        self._spawn = spawn
        self._batcher = batcher
        self._waiting: dict[int, list[Callable[[], None]]] = {}  # by vid: writes behind an invalidation under way

    def _participation(self, oid: int) -> SharedState | None:
        known = self._state.vdis.get(vid_of(oid))
        if known is None or known.lock_state is not LockState.SHARED:
            return None
        return known.participant(self._state.me.id)

    @staticmethod
    def is_refresh(request: Request) -> bool:
        """The one read that an invalidated client may make: the short inode from its beginning."""
        return (
            request.opcode == Op.READ_OBJ
            and not request.offset
            and request.data_length == SHORT_INODE_BYTES
            and is_inode(request.oid)
        )

    def refuses(self, request: Request) -> bool:
        """A client with the TGT flag must read the inode again before this request."""
        return self._is_invalid(request.oid) and not self.is_refresh(request)

    def _is_invalid(self, oid: int) -> bool:
        state = self._participation(oid)
        return state is SharedState.INVALIDATED or (state is not None and vid_of(oid) in self._outdated)

    def refresh(self, oid: int, read: Callable[[Done], None], done: Done) -> None:
        """``read(done)`` gets the short inode for a client. After its success, this sheep is valid again."""
        if not self._is_invalid(oid):
            read(done)
            return
        vid = vid_of(oid)
        mark = self._outdated[vid] = object()

        def was_read(result: int, data: Any) -> None:  # Any: as in Done
            if not result and self._outdated.get(vid) is mark:
                del self._outdated[vid]
            done(result, data)

        self._spawn(self._tell, vid, True, partial(read, was_read))

    def map_write(self, oid: int, write: Callable[[Done], None], done: Done) -> None:
        """``write(done)`` changes the map. The other participants are invalidated before it, and when it has ended."""

        def written(result: int, data: Any) -> None:  # Any: as in Done
            self.invalidate_others(oid, partial(done, result, data))

        self.invalidate_others(oid, partial(write, written))

    def invalidate_others(self, oid: int, then: Callable[[], None]) -> None:
        """Invalidates the other participants, unless this sheep is already the modifier, and calls ``then()``."""
        state, vid = self._participation(oid), vid_of(oid)
        if vid in self._waiting:  # this sheep may be the modifier already, but not every member knows that yet
            self._waiting[vid].append(partial(self.invalidate_others, oid, then))
        elif state is None or state is SharedState.MODIFIED:
            then()
        else:
            self._waiting[vid] = [then]
            self._spawn(self._tell, vid, False, partial(self._invalidated, vid))

    def _invalidated(self, vid: int) -> None:
        for write in self._waiting.pop(vid):
            write()

    async def _tell(self, vid: int, validate: bool, then: Callable[[], None]) -> None:
        try:
            await self._announce(vid, validate=validate)
        except SheepdogError as error:
            # The lock went meanwhile: there is no participant left to keep coherent with.
            logger.info("vid=%x is no longer shared by this sheep: %s", vid, error)
        with self._batcher:
            then()
