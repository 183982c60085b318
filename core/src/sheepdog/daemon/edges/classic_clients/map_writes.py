"""Block map changes by clients of the classic protocol (QEMU's old driver, tgt, dog).

Such a client reads the inode once. It creates an object where it sees a hole, and then writes its vid into the map.
Other clients may have the volume open meanwhile, so before either request proceeds:

* this sheep acquires the map lease on the client's behalf (``catalog.map_leases``), which makes open volumes stop
  trusting their cached maps;
* a create of an object that exists by now becomes a write, which keeps the other clients' data, and a new object is
  filled with what the volume currently shows there.

Each object takes two requests, so the sheep keeps the lease while such clients use it, and releases it between two
objects when another gateway waits. A slow client can lose the lease between its two requests. Another gateway may then
free the object, which counts as the later change: a map entry that names no object is cleared again.

Such a client replaces a clone's overlay (``model.overlays``) by a copy. The sheep stores that map entry itself, while
it has the lease. A late entry is refused where another gateway has made an overlay since, whose writes it would lose.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, TypeAlias

import anyio

from sheepdog.contracts.services import Buffer, Clock, Done, completed
from sheepdog.daemon.control.catalog.interface import MapLeaseListener
from sheepdog.daemon.control.catalog.map_leases import MapLeases, Party
from sheepdog.daemon.data.runtime.awaiting import result_of
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.vdi_table import VdiTable
from sheepdog.errors import ClusterUnavailable, SessionLost, SheepdogError
from sheepdog.model.ids import data_oid, index_of, inode_oid, vid_of
from sheepdog.model.inode import MAP_ENTRIES, MAP_ENTRY_BYTES, MAP_OFFSET, STORE_POLICY_OFFSET, map_offset
from sheepdog.model.overlays import is_overlay_of, owner_of
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

POLL_S = 0.1
IDLE_S = 2.0  # without a change for so long, the lease is released
TORN_S = 1.0  # so long others wait for a client to write the map entry of an object that it created
TORN_MAX = 1 << 14  # such late entries that are remembered; the oldest are forgotten

Answer: TypeAlias = Callable[[int, Any], None]  # result; the bytes of a read
Create: TypeAlias = Callable[[int, Answer], None]  # the object whose bytes surround the new ones, 0 for zeros


class MapIO(Protocol):
    """The gateway requests that this module sends."""

    def submit_read(self, oid: int, offset: int, length: int, done: Answer) -> None:
        """Calls ``done(0, buffer)`` with exactly ``length`` bytes."""

    def submit_write(
        self, oid: int, offset: int, data: Buffer, done: Answer, *, wanted: Callable[[], bool] | None = None
    ) -> None:
        """Replaces bytes of an existing object on every replica. An attempt is repeated only while ``wanted()``."""

    def submit_resync(self, oid: int, done: Callable[[int], None]) -> None:
        """Waits until the changes that have reached the object's primary are on every replica."""


class _Use:
    """The state of the classic clients' map changes on one volume."""

    __slots__ = ("flat", "inflight", "right", "unmapped", "used", "waiting", "wanted")

    def __init__(self) -> None:
        self.flat = True  # the map is no tree
        self.right = 0  # the lease in use, as ``MapLeases.right`` numbers it
        self.wanted = False  # by another party
        self.waiting: list[Callable[[], None]] = []
        self.inflight = 0
        self.used = 0.0
        self.unmapped: set[int] = set()  # objects that clients created, or believe so, before they name them in the map


@dataclass(eq=False, repr=False)
class ClassicMaps(MapLeaseListener):
    """The leases that this sheep has in the name of such clients."""

    _rights: MapLeases
    _io: MapIO
    _vdis: Callable[[], VdiTable]
    _spawn: Spawn
    _batcher: Batcher
    _clock: Clock

    def __post_init__(self) -> None:
        self._uses: dict[int, _Use] = {}
        self._torn: dict[tuple[int, int], None] = {}  # (vid, index) that were unmapped when the lease was released
        self._rights.listeners[Party.CLASSIC_CLIENTS] = self

    def change(self, oid: int, offset: int, data: Buffer, proceed: Callable[[Answer], None], answer: Answer) -> None:
        """Calls ``proceed(answer)``, which writes ``data`` to the map of ``oid``, once this node has the lease."""
        if self._vdis().is_retiring(vid_of(oid)):
            answer(Result.READONLY, None)  # what is cleared now would be missing in the snapshot's child
            return
        vid = vid_of(oid)
        if vid in self._vdis().deleted:
            answer(Result.NO_VDI, None)  # an entry that came back would lose its reference a second time
            return
        first = (offset - MAP_OFFSET) // MAP_ENTRY_BYTES
        indexes = range(first, first + len(data) // MAP_ENTRY_BYTES)
        snapshot = self._vdis().readonly(vid)
        if snapshot and self._unnamed(vid, indexes):
            answer(Result.READONLY, None)  # the new working volume lacks the object that the client created
            return
        if self._vdis().placing.origins_of(vid):
            proceed = partial(self._unless_overlaid, vid, indexes, data, proceed)
        self._begin(vid, partial(self._change, vid, indexes, snapshot, proceed, answer), more=False)

    def _unnamed(self, vid: int, indexes: range) -> bool:
        """Whether a client has created one of these objects, and not named it in the map yet."""
        use = self._uses.get(vid)
        if use is not None and not use.unmapped.isdisjoint(indexes):
            return True
        return bool(self._torn_among(vid, indexes))

    def _torn_among(self, vid: int, indexes: range) -> list[int]:
        return [index for index in indexes if (vid, index) in self._torn] if self._torn else []

    def _unless_overlaid(
        self, vid: int, indexes: range, data: Buffer, proceed: Callable[[Answer], None], answer: Answer
    ) -> None:
        """``proceed(answer)``, unless a late entry in ``data`` would replace an overlay."""
        new = memoryview(data)[: len(indexes) * MAP_ENTRY_BYTES].cast("I")
        late = [at for index in self._torn_among(vid, indexes) if new[at := index - indexes.start] == vid]

        def was_read(result: int, entries: Any) -> None:  # Any: the bytes on success
            if result or any(is_overlay_of(vid, memoryview(entries).cast("I")[at]) for at in late):
                answer(result or Result.EIO, None)
            else:
                proceed(answer)

        if late:
            self._io.submit_read(inode_oid(vid), map_offset(indexes.start), new.nbytes, was_read)
        else:
            proceed(answer)

    def _change(
        self, vid: int, indexes: range, snapshot: bool, proceed: Callable[[Answer], None], answer: Answer
    ) -> None:
        """:param snapshot: the volume was one already when the request came."""

        def done(result: int, data: Any) -> None:  # Any: as in Answer
            use = self._uses.get(vid)
            if use is not None and use.unmapped:
                use.unmapped.difference_update(indexes)
            if not result and not snapshot and self._vdis().readonly(vid):
                ended(Result.READONLY, None)  # perhaps too late for the new working volume's copy of the map
                return
            torn = self._torn_among(vid, indexes)
            if torn and not result:
                self._check(vid, torn, ended)
            else:
                ended(result, data)

        def ended(result: int, data: Any) -> None:  # Any: as in Answer
            self._ended(vid)
            answer(result, data)

        if not snapshot and self._vdis().readonly(vid):
            done(Result.READONLY, None)  # the snapshot was taken while the write waited for the lease
        else:
            proceed(done)

    def _check(self, vid: int, torn: list[int], ended: Answer) -> None:
        """Clears those of the entries just written whose object no longer exists."""
        if not torn:
            ended(Result.SUCCESS, None)
            return
        index = torn.pop()
        self._torn.pop((vid, index), None)

        def probed(result: int, _: Any) -> None:  # Any: as in Answer
            if result == Result.NO_OBJ:
                self._io.submit_write(inode_oid(vid), map_offset(index), bytes(MAP_ENTRY_BYTES), cleared)
            else:
                self._check(vid, torn, ended)

        def cleared(result: int, _: Any) -> None:  # Any: as in Answer
            if result:
                ended(result, None)
            else:
                self._check(vid, torn, ended)

        self._io.submit_read(data_oid(vid, index), 0, 1, probed)

    def create(self, oid: int, cow_oid: int, create: Create, write: Callable[[Answer], None], answer: Answer) -> None:
        """``create(cow_oid, answer)`` makes the data object, or ``write(answer)`` if the volume has it already."""
        if vid_of(oid) in self._vdis().deleted:
            answer(Result.NO_VDI, None)  # the object would never be freed
            return
        self._begin(vid_of(oid), partial(self._create, oid, cow_oid, create, write, answer), more=True)

    def _create(self, oid: int, cow_oid: int, create: Create, write: Callable[[Answer], None], answer: Answer) -> None:
        vid, index = vid_of(oid), index_of(oid)

        def done(result: int, data: Any) -> None:  # Any: as in Answer
            self._ended(vid)
            answer(result, data)

        def written(result: int, data: Any) -> None:  # Any: as in Answer
            if result == Result.NO_OBJ:
                create(0, done)  # the client has stored the map first, as when it loads a cluster snapshot
            else:
                done(result, data)

        def copied(right: int, result: int, data: Any) -> None:  # Any: as in Answer
            def leased() -> bool:
                return right == self._right(vid) and not self._vdis().readonly(vid)

            def mapped(result: int, _: Any) -> None:  # Any: as in Answer
                done(result if leased() else Result.READONLY, None)  # the client reloads the map, and writes again

            if result or not leased():
                mapped(result, data)
            else:
                entry = vid.to_bytes(MAP_ENTRY_BYTES, "little")
                self._io.submit_write(inode_oid(vid), map_offset(index), entry, mapped, wanted=leased)

        def was_read(result: int, entry: Any) -> None:  # Any: the bytes on success
            if result not in (Result.SUCCESS, Result.NO_OBJ):
                done(result, None)  # the map decides what is copied, never the client's claim
                return
            source = cow_oid
            use = self._uses.get(vid)
            if use is not None:
                use.unmapped.add(index)
            if not result:
                owner = int.from_bytes(entry, "little")
                if owner == owner_of(oid):
                    write(written)
                    return
                if is_overlay_of(vid, owner) and owner_of(oid) == vid:
                    create(data_oid(owner, index), partial(copied, self._right(vid)))
                    return
                if owner:
                    source = data_oid(owner, index)
                elif cow_oid and self._vdis().descends(vid, vid_of(cow_oid)):
                    source = 0  # it was freed; a copy of an unrelated object is made as requested
            create(source, done)

        if index < MAP_ENTRIES and self._uses[vid].flat:
            self._io.submit_read(inode_oid(vid), map_offset(index), MAP_ENTRY_BYTES, was_read)
        else:
            create(cow_oid, done)

    # ---- the lease

    def _begin(self, vid: int, proceed: Callable[[], None], *, more: bool) -> None:
        """:param more: another request will follow, so it does not start while another party waits for the lease."""
        use = self._uses.get(vid) or self._use(vid)
        if use.right and use.right == self._right(vid) and not (more and use.wanted):
            use.inflight += 1
            use.used = self._clock.monotonic()
            proceed()
        else:
            use.waiting.append(proceed)

    def _ended(self, vid: int) -> None:
        use = self._uses.get(vid)
        if use is not None:
            use.inflight = max(use.inflight - 1, 0)

    def _use(self, vid: int) -> _Use:
        use = self._uses[vid] = _Use()
        self._spawn(self._serve, vid, use)
        return use

    def _right(self, vid: int) -> int:
        return self._rights.right(vid, Party.CLASSIC_CLIENTS)

    async def _serve(self, vid: int, use: _Use) -> None:
        """Asks for the lease, releases it when another party waits, and gives it back when it is not used."""
        while self._uses.get(vid) is use:
            try:
                await self._rights.take(vid, Party.CLASSIC_CLIENTS)
                right = self._right(vid)
                result = await result_of(self._batcher, partial(self._io.submit_resync, inode_oid(vid)))
                if result not in (Result.SUCCESS, Result.HALT):  # HALT: no node stores data, and the requests get that
                    raise ClusterUnavailable(f"the resync of its block map ended with result 0x{result:02x}")
                use.right = right
                use.flat = await self._is_flat(vid)
                if not use.right or use.right != self._right(vid):
                    continue  # lost again: a snapshot was made, or this sheep has left and come back
            except (ClusterUnavailable, SessionLost) as error:
                logger.debug("vid=%x: clients that change the block map must wait: %s", vid, error)
                await anyio.sleep(POLL_S)
                continue
            except SheepdogError as error:
                # This vid cannot be changed. The requests themselves will get that error.
                logger.debug("vid=%x: clients change the map without the lease: %s", vid, error)
            use.used = self._clock.monotonic()
            waiting, use.waiting = use.waiting, []
            use.inflight += len(waiting)
            with self._batcher:
                for proceed in waiting:
                    proceed()
            while use.inflight or (use.right and use.right == self._right(vid) and not self._over(use)):
                await anyio.sleep(POLL_S)
            use.right, use.wanted = 0, False
            self._torn.update(dict.fromkeys((vid, index) for index in use.unmapped))
            while len(self._torn) > TORN_MAX:
                del self._torn[next(iter(self._torn))]
            use.unmapped.clear()
            try:
                await self._rights.give(vid, Party.CLASSIC_CLIENTS)
            except SheepdogError as error:
                logger.debug("vid=%x: the map lease: %s", vid, error)
            if not use.waiting and self._uses.get(vid) is use:
                del self._uses[vid]

    async def _is_flat(self, vid: int) -> bool:
        """Whether the map is flat. A hypervolume has a tree there, whose bytes would be taken for map entries."""

        def start(done: Done) -> None:
            # If the inode cannot be read, neither can the map, so the answer does not matter.
            self._io.submit_read(
                inode_oid(vid), STORE_POLICY_OFFSET, 1, lambda result, data: done(None, bool(result) or not any(data))
            )

        return bool(await completed(start))

    def _over(self, use: _Use) -> bool:
        quiet = self._clock.monotonic() - use.used
        return quiet > IDLE_S or (use.wanted and (not use.unmapped or quiet > TORN_S))

    def map_wanted(self, vid: int) -> None:
        if vid in self._uses:
            self._uses[vid].wanted = True
        elif self._rights.right(vid, Party.CLASSIC_CLIENTS):
            self._use(vid).wanted = True  # inherited with a snapshot; acquired only to be released

    def rejoined(self) -> None:
        """Does nothing. A volume's use ends by itself without its lease, and the waiting requests ask again."""
