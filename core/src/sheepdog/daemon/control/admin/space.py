"""The space that the volumes and snapshots of a thin cluster really take.

The oldest member measures for the whole cluster, and the others forward the question to it. It reads the block maps,
asks each node for the sizes of its shards, and leaves the arithmetic (``space_count``) to a worker thread. It measures
only on request, and then rests for ``REST`` times as long as that took.

A figure that cannot be established is unknown. A node that is recovering lists no shards, because it has only a part of
them and they do not share all their blocks yet.
"""

from __future__ import annotations

import logging
import threading
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TypeVar

import anyio
import cbor2

from sheepdog.contracts.overview import VolumeSpace
from sheepdog.contracts.services import Clock
from sheepdog.contracts.store import ObjectStore
from sheepdog.daemon.control.admin.space_count import SHARD, ShardSizes, list_shards
from sheepdog.daemon.data.runtime.awaiting import each
from sheepdog.daemon.interfaces import Backend, Buffer, Objects, PeerCaller, Spawn
from sheepdog.daemon.repair.census.map_steps import Step, advance, families, step
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError, StoreError, TransportError
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import FIELDS_BYTES, MAP_ENTRIES, MAP_ENTRY_BYTES, MAP_OFFSET, InodeHeader
from sheepdog.model.node import Node
from sheepdog.model.policy import data_shards
from sheepdog.model.timestamps import unix_time
from sheepdog.toolkit.volume_info import decode_name, encode_name
from sheepdog.wire.codec import BODY_BYTES_MAX
from sheepdog.wire.extensions import SPACE_VARIANT, VOLUME_SPACE, SpaceOrder
from sheepdog.wire.header import Request, Response
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

FRESH_S = 5.0  # for so long a result is reused, unless volumes have come or gone
REST = 20  # the pause after a measurement, as a multiple of its duration
KEEP_S = 300.0  # after the rest, a result still stands in for a measurement that is not ready
WAIT_S_MAX = 10.0  # well below the time after which a peer closes a connection with an unanswered request
SCAN_S = 7.0  # for a node to list its shards
READ_S = 5.0  # for one read of an inode
TRANSIT_S = 1.0  # for a request and its response
FINAL_S = 60.0  # a snapshot of this age gets no more late writes to its map
SHARDS_MAX = 4_000_000  # of all nodes together; this bounds the memory of a measurement

T = TypeVar("T")
_Pair = tuple[tuple[int, int], tuple[int, int]]  # two snapshots, each as (vid, time); vids alone may be recycled


@dataclass(frozen=True, slots=True)
class _Result:
    """One measurement."""

    view: tuple[int, int] = (0, 0)  # the cluster's ctime and epoch
    ended: float = 0.0
    rest_until: float = 0.0
    known: frozenset[int] = frozenset()  # the vids, also deleted ones, that there were when it began
    roots: Mapping[int, int] = field(default_factory=dict)  # see ``families``
    figures: Mapping[int, VolumeSpace] = field(default_factory=dict)


class Space:
    """Serves VOLUME_SPACE, and the front ends of this sheep."""

    def __init__(
        self, state: SheepState, backend: Backend, objects: Objects, peers: PeerCaller, clock: Clock, spawn: Spawn
    ) -> None:
        self._state = state
        self._backend = backend
        self._objects = objects
        self._peers = peers
        self._clock = clock
        self._spawn = spawn
        self._last = _Result()
        self._measured: anyio.Event | None = None  # set when the running measurement has ended
        self._steps: dict[_Pair, Step] = {}
        self._scanning = threading.Lock()

    async def serve(self, request: Request) -> Response:
        if len(request.variant or b"") < SPACE_VARIANT.size or not self._state.thin:
            return Response(Result.INVALID_PARMS)
        order, number = SPACE_VARIANT.unpack_from(request.variant or b"")
        body: Buffer | None
        if order == SpaceOrder.SHARDS:
            body = await self._shards_here(number)
        elif order in (SpaceOrder.VOLUMES, SpaceOrder.VOLUMES_HERE):
            ask = self.figures if order == SpaceOrder.VOLUMES else self._figures_here
            body = await self._convert(partial(_pack, await ask(number / 1000)))
        else:
            return Response(Result.INVALID_PARMS)
        if body is None:
            return Response(Result.AGAIN)
        fits = len(body) <= min(request.data_length, BODY_BYTES_MAX)
        return Response(body=body) if fits else Response(Result.BUFFER_SMALL)

    async def figures(self, wait_s: float) -> Mapping[int, VolumeSpace]:
        """See ``Overview.space``."""
        state = self._state
        if not (state.thin and state.serving and state.members):
            return {}
        oldest = state.members[0]
        if oldest.id == state.me.id:
            return await self._figures_here(wait_s)
        wait_s = min(wait_s, WAIT_S_MAX)
        body = await self._ask(oldest, SpaceOrder.VOLUMES_HERE, int(wait_s * 1000), wait_s)
        return {} if body is None else await self._convert(partial(_unpack, body)) or {}

    async def _convert(self, work: Callable[[], T]) -> T | None:
        """Encodes or decodes on a worker thread; ``None`` if none is free, as when a disk hangs."""
        with anyio.move_on_after(TRANSIT_S):
            return await self._backend.executor.run(work)
        return None

    async def _ask(self, node: Node, order: SpaceOrder, number: int, wait_s: float) -> Buffer | None:
        request = Request(VOLUME_SPACE, data_length=BODY_BYTES_MAX, variant=SPACE_VARIANT.pack(order, number))
        with anyio.move_on_after(wait_s + TRANSIT_S):
            try:
                response = await self._peers.call(node.id, request)
            except TransportError:
                return None
            if response.result == Result.SUCCESS:
                return response.body
        return None

    # ---- the last result

    async def _figures_here(self, wait_s: float) -> Mapping[int, VolumeSpace]:
        last, now, wait_s = self._last, self._clock.monotonic(), min(wait_s, WAIT_S_MAX)
        if self._measured is None:
            same_view = last.view == self._view()
            rest_s = max(0.0, last.rest_until - now) if same_view else 0.0
            due = not same_view or now >= max(last.ended + FRESH_S, last.rest_until)
            if due or (rest_s <= wait_s / 2 and self._changed()):
                self._measured = anyio.Event()
                self._spawn(self._refresh, rest_s, self._measured)
        if self._measured is not None:
            with anyio.move_on_after(wait_s):
                await self._measured.wait()
        last = self._last
        if last.view[0] != self._state.ctime or self._clock.monotonic() > last.rest_until + KEEP_S:
            return {}
        # A new or deleted volume changes what its relatives have to themselves.
        changed = {last.roots.get(vid) for vid in self._changed()}
        return {
            vid: replace(space, exclusive_bytes=None) if last.roots[vid] in changed else space
            for vid, space in last.figures.items()
            if vid not in self._state.vdis.deleted
        }

    def _view(self) -> tuple[int, int]:
        return self._state.ctime, self._state.epoch

    def _changed(self) -> set[int]:
        """The volumes that were deleted since the last measurement began, and the parents of new ones (0 for none)."""
        vdis, last = self._state.vdis, self._last
        changed = {vid for vid in last.roots if vid in vdis.deleted}
        changed.update(base for base, _ in vdis.half_done.values())
        changed.update(new.parent_vid for vid in vdis.schemes.keys() - last.known if (new := vdis.get(vid)))
        return changed

    async def _refresh(self, rest_s: float, measured: anyio.Event) -> None:
        await anyio.sleep(rest_s)
        vdis, began, view = self._state.vdis, self._clock.monotonic(), self._view()
        picture, half_done = vdis.picture(), set(vdis.half_done)
        roots: dict[int, int] = {}
        figures: dict[int, VolumeSpace] = {}
        try:
            roots = await self._backend.executor.run(partial(families, picture))
            roots = {vid: root for vid, root in roots.items() if vid not in half_done}
            figures = await self._measure(roots)
        except TimeoutError:
            logger.info("the space of the volumes is unknown, because an inode could not be read in time")
        except Exception:  # an error that leaves this task would end the sheep
            logger.exception("cannot measure the space of the volumes")
        ended = self._clock.monotonic()
        known = frozenset(picture.known.keys() - half_done)
        self._last = _Result(view, ended, ended + REST * (ended - began), known, roots, figures)
        self._measured = None
        measured.set()

    # ---- one measurement

    async def _measure(self, roots: Mapping[int, int]) -> dict[int, VolumeSpace]:
        """:raises TimeoutError: a read of an inode hangs."""
        # The maps come first: an object exists before a map names it, so the lists then have all of them.
        headers, steps = await self._read_maps(roots)
        ring, epoch = self._state.ring, self._state.epoch

        async def ask(node: Node) -> Buffer | None:
            here = node.id == self._state.me.id
            return await (self._shards_here(epoch) if here else self._ask(node, SpaceOrder.SHARDS, epoch, SCAN_S))

        lists = await each({node: partial(ask, node) for node in ring.storage})
        listed = [body for body in lists.values() if body is not None]
        if sum(map(len, listed)) > SHARDS_MAX * SHARD.size:
            logger.info("the space of the volumes is unknown, because there are more than %d shards", SHARDS_MAX)
            return {}
        # The shards of an object are in different zones, so one is listed unless that many zones are silent.
        silent = len({node.zone for node, body in lists.items() if body is None})
        shards = {}
        for vid, header in headers.items():
            copies, policy, _ = self._state.vdis.scheme_of(vid) or (header.nr_copies, header.copy_policy, 0)
            if silent < min(copies, ring.zones):
                shards[vid] = data_shards(policy)
        return await self._backend.executor.run(partial(_count, roots, headers, steps, listed, shards))

    async def _read_maps(self, roots: Mapping[int, int]) -> tuple[dict[int, InodeHeader], dict[int, Step]]:
        """The headers of the volumes that can be read, and the steps of those with flat maps.

        The step between two snapshots does not change, and is taken from the last measurement.
        """
        headers: dict[int, InodeHeader] = {}
        steps: dict[int, Step] = {}
        kept: dict[_Pair, Step] = {}
        executor, final = self._backend.executor, self._clock.time() - FINAL_S
        before = InodeHeader(snap_ctime=1)  # an empty snapshot starts the row
        last_map = b""  # the last one that was read
        since: list[Step] = []  # the steps from there to ``before``
        for vid in roots:
            try:
                header = InodeHeader.unpack(await self._read(vid, 0, FIELDS_BYTES))
                pair = (before.vdi_id, before.snap_ctime), (vid, header.snap_ctime)
                entries = None if header.is_hypervolume or pair in self._steps else await self._read_map(header)
            except SheepdogError as error:
                logger.debug("cannot read the map of vid=%x: %s", vid, error)
                continue
            if header.is_deleted or header.vdi_id != vid or vid in self._state.vdis.deleted:
                continue  # its map may be half cleared
            headers[vid] = header
            if header.is_hypervolume:
                continue
            if entries is None:
                steps[vid] = self._steps[pair]
                since.append(steps[vid])
            else:
                last_map = await executor.run(partial(advance, last_map, since)) if since else last_map
                steps[vid] = await executor.run(partial(step, last_map, entries))
                last_map, since = entries, []
            if all(one.is_snapshot and unix_time(one.snap_ctime) < final for one in (before, header)):
                kept[pair] = steps[vid]
            before = header
        self._steps = kept
        return headers, steps

    async def _read_map(self, header: InodeHeader) -> bytes:
        length = min(header.objects, MAP_ENTRIES) * MAP_ENTRY_BYTES
        return bytes(await self._read(header.vdi_id, MAP_OFFSET, length)) if length else b""

    async def _read(self, vid: int, offset: int, length: int) -> Buffer:
        with anyio.fail_after(READ_S):
            return await self._objects.read(inode_oid(vid), offset, length)

    # ---- the shards of this node

    async def _shards_here(self, epoch: int) -> Buffer | None:
        """The list of ``list_shards``, or ``None`` unless this node has all its shards of that epoch."""

        def complete() -> bool:
            return self._state.epoch == epoch and not self._backend.recovery.status().unfinished

        if self._backend.store is not None and complete():
            with anyio.move_on_after(SCAN_S):
                try:
                    listed = await self._backend.use(self._scan)
                except StoreError as error:
                    logger.debug("cannot list the sizes of the shards: %s", error)
                    return None
                return listed if complete() else None
        return None

    def _scan(self, store: ObjectStore) -> Buffer | None:
        """One scan runs at a time, so that a disk that hangs holds only one worker thread."""
        if not self._scanning.acquire(blocking=False):
            return None
        try:
            return list_shards(store)
        finally:
            self._scanning.release()


def _count(
    roots: Mapping[int, int],
    headers: Mapping[int, InodeHeader],
    steps: Mapping[int, Step],
    lists: list[Buffer],
    shards: Mapping[int, int],
) -> dict[int, VolumeSpace]:
    """Computes the figures. ``shards`` has the number of data shards of each volume whose objects are all listed."""
    sizes = ShardSizes(lists)
    members = Counter(roots.values())
    # A hypervolume's map is not read, so it can be counted only if it has no snapshots and is no clone.
    alone = (vid for vid in headers.keys() - steps.keys() if roots[vid] == vid and members[vid] == 1)
    totals = dict(sizes.by_map(steps)) | sizes.by_owner(alone)
    unread = {root for vid, root in roots.items() if vid not in headers}  # such a map may name any object of its family
    figures = {}
    for vid, (used, exclusive) in totals.items():
        if vid in shards:
            header = headers[vid]
            figures[vid] = VolumeSpace(
                decode_name(header.name),
                header.snap_id if header.is_snapshot else 0,
                used * shards[vid],
                None if roots[vid] in unread else exclusive * shards[vid],
            )
    return figures


def _pack(figures: Mapping[int, VolumeSpace]) -> bytes:
    rows = {
        vid: (encode_name(one.name), one.snap_id, one.real_bytes, one.exclusive_bytes) for vid, one in figures.items()
    }
    return cbor2.dumps({"volumes": rows})


def _unpack(body: Buffer) -> dict[int, VolumeSpace]:
    rows = cbor2.loads(body)["volumes"]
    return {vid: VolumeSpace(decode_name(name), *numbers[:3]) for vid, (name, *numbers) in rows.items()}
