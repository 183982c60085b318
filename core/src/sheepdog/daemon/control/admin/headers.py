"""Returns the headers of many volumes in one response, with the number of objects of each.

A client that lists volumes needs a few hundred bytes of each, and would otherwise read every inode separately. Instead,
its gateway asks each other sheep once for the inodes whose primary that sheep is, because the primary's replica has all
acknowledged writes. A volume that no sheep reports is left out, and the client reads its inode itself. That happens if
the primary lacks the inode.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Mapping, Sequence
from functools import partial

import anyio
from anyio.lowlevel import checkpoint

from sheepdog.contracts.store import Buffer, ObjectStore, ShardKey
from sheepdog.daemon.control.catalog.interface import ListedVdi
from sheepdog.daemon.interfaces import Backend, PeerCaller
from sheepdog.daemon.state import SheepState
from sheepdog.errors import InvalidParameters, ProtocolError, StoreError, TransportError
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import FIELDS_BYTES, MAP_ENTRIES, MAP_ENTRY_BYTES, MAP_OFFSET, InodeHeader
from sheepdog.model.node import NodeId
from sheepdog.model.overlays import count_objects
from sheepdog.toolkit.held import held
from sheepdog.wire.codec import BODY_BYTES_MAX
from sheepdog.wire.extensions import COUNTS_UNKNOWN, VID_RANGE, VOLUME_HEADER, VOLUME_HEADERS_HERE
from sheepdog.wire.header import Request, Response
from sheepdog.wire.results import Result

FIRST_BYTES = 8 << 10  # of an inode: the header, and the map of 3.5 GB
SHORT_BYTES = 64 << 10  # up to here it costs more to look for holes than to read them
_ZEROS = bytes(SHORT_BYTES)
AT_ONCE = 64  # volumes that are placed, or read by a worker, without a break


class VolumeHeaders:
    """Serves both requests on one sheep."""

    def __init__(self, state: SheepState, backend: Backend, peers: PeerCaller) -> None:
        self._state = state
        self._backend = backend
        self._peers = peers

    async def serve(self, request: Request) -> Response:
        """VOLUME_HEADERS: the headers that the members report for a range of vids, in any order.

        :raises InvalidParameters: there is no range.
        """
        if len(request.variant or b"") < VID_RANGE.size:
            raise InvalidParameters("no range of volumes is named")
        vids = list(self._state.vdis.existing().within(*VID_RANGE.unpack_from(request.variant or b"")))
        if len(vids) * VOLUME_HEADER.size > min(request.data_length, BODY_BYTES_MAX):
            return Response(Result.BUFFER_SMALL)
        return Response(body=b"".join(await self._collect(vids)))

    async def read(self, vids: Sequence[int]) -> dict[int, ListedVdi]:
        """The headers that the members report for these volumes."""
        found: dict[int, ListedVdi] = {}
        for body in await self._collect(vids):
            for own, shared, first, fields in VOLUME_HEADER.iter_unpack(body):
                header = InodeHeader.unpack(fields)
                counted = (None, None, None) if own == COUNTS_UNKNOWN else (own, shared, first)
                found[header.vdi_id] = ListedVdi(header.vdi_id, header, *counted)
                if len(found) % AT_ONCE == 0:
                    await checkpoint()  # lets other tasks run
        return found

    async def _collect(self, vids: Sequence[int]) -> list[Buffer]:
        """The packed entries of the response. Each buffer may have several."""
        found: list[Buffer] = []

        async def ask(node: NodeId, some: list[int]) -> None:
            question = Request(VOLUME_HEADERS_HERE, body=array("I", some).tobytes())
            try:
                response = await self._peers.call(node, question)
            except TransportError:
                return
            if not response.result:
                found.append(response.body)

        async with anyio.create_task_group() as tasks:
            for node, some in (await self._by_primary(vids)).items():
                if node != self._state.me.id:
                    tasks.start_soon(ask, node, some)
                else:
                    found += await self._here(some)
        return found

    async def serve_here(self, request: Request) -> Response:
        """VOLUME_HEADERS_HERE: the headers of the listed volumes, from the local replicas of their inodes.

        :raises InvalidParameters: there is no list.
        """
        if len(request.body) % 4:
            raise InvalidParameters(f"{len(request.body)} bytes are not a valid list of vids")
        return Response(body=b"".join(await self._here(memoryview(bytes(request.body)).cast("I").tolist())))

    async def _by_primary(self, vids: Sequence[int]) -> dict[NodeId, list[int]]:
        """The vids, grouped by the primary of their inode."""
        state = self._state
        found: dict[NodeId, list[int]] = {}
        for number, vid in enumerate(vids):
            if number % AT_ONCE == AT_ONCE - 1:
                await checkpoint()  # lets other tasks run
            copies = (state.vdis.scheme_of(vid) or (0,))[0] or state.copies
            for primary in state.vdis.placing.nodes_of(state.ring, inode_oid(vid), copies)[:1]:
                found.setdefault(primary.id, []).append(vid)
        return found

    async def _here(self, vids: Sequence[int]) -> list[bytes]:
        backend = self._backend
        # The live inodes cannot be trusted until recovery has checked which of them have missed changes.
        recovery = backend.recovery.status()
        if backend.store is None or (recovery.in_recovery and not recovery.phase):
            return []
        found: list[bytes] = []
        for start in range(0, len(vids), AT_ONCE):
            inherited = self._state.vdis.inherited if self._state.thin else lambda _: set()
            some = {vid: inherited(vid) for vid in vids[start : start + AT_ONCE]}
            found += await backend.use(partial(_read_all, some))
        return found


def _read_all(vids: Mapping[int, set[int]], store: ObjectStore) -> list[bytes]:
    """:param vids: each with the deleted ancestors whose objects count as its own."""
    found = []
    for vid, ancestors in vids.items():
        try:
            entry = _read(vid, ancestors, store)
        except (StoreError, ProtocolError):
            continue  # the client reads this inode itself, and gets the error
        if entry is not None:
            found.append(entry)
    return found


def _read(vid: int, ancestors: set[int], store: ObjectStore) -> bytes | None:
    """The entry of one volume, ``None`` if it was deleted."""
    key = ShardKey(inode_oid(vid))
    begin = memoryview(bytearray(FIRST_BYTES))
    store.read_into(key, begin, offset_bytes=0)
    header = InodeHeader.unpack(begin)
    if header.is_deleted:
        return None
    own = shared = first = COUNTS_UNKNOWN
    if not header.is_hypervolume:
        own = shared = 0
        first = int.from_bytes(begin[MAP_OFFSET : MAP_OFFSET + MAP_ENTRY_BYTES], "little")
        end = MAP_OFFSET + min(header.objects, MAP_ENTRIES) * MAP_ENTRY_BYTES
        for part in _parts(key, begin, end, store):
            if bytes(part) != _ZEROS[: len(part)]:
                made, inherited = count_objects(vid, part.cast("I"), ancestors)
                own, shared = own + made, shared + inherited
    return VOLUME_HEADER.pack(own, shared, first, bytes(begin[:FIELDS_BYTES]))


def _parts(key: ShardKey, begin: memoryview, end: int, store: ObjectStore) -> Iterator[memoryview]:
    """The map up to ``end``, maybe without stretches of zeros; ``begin`` was read already."""
    yield begin[MAP_OFFSET:end]
    if len(begin) < end <= SHORT_BYTES:
        rest = memoryview(bytearray(end - len(begin)))
        store.read_into(key, rest, offset_bytes=len(begin))
        yield rest
    elif len(begin) < end:
        for offset, data in held(store, key, offset=len(begin)):
            if offset >= end:
                return
            yield data[: end - offset]
