"""Passes the object requests of the classic protocol from a client's connection to the gateway."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from sheepdog.contracts.store import Buffer
from sheepdog.daemon.data.objects.gateway import Gateway
from sheepdog.daemon.data.objects.reads import is_too_long
from sheepdog.daemon.data.objects.references import is_map_write
from sheepdog.daemon.data.requests import auditing, loads
from sheepdog.daemon.data.requests.connection import ClientConnection
from sheepdog.daemon.data.requests.dispatch import Dispatcher
from sheepdog.daemon.data.requests.stats import Stats
from sheepdog.daemon.data.runtime.awaiting import result_of
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.edges.classic_clients.header_writes import HeaderWrites
from sheepdog.daemon.edges.classic_clients.inode_coherence import Coherence
from sheepdog.daemon.edges.classic_clients.map_writes import ClassicMaps
from sheepdog.model.anchors import with_record
from sheepdog.model.ids import INODE_BIT, NO_OIDS, VID_MASK, VID_SHIFT, is_data, is_ledger, vid_of
from sheepdog.model.inode import SHORT_INODE_BYTES
from sheepdog.wire.header import Request, Response
from sheepdog.wire.opcodes import Flag, Op
from sheepdog.wire.payloads import RefRequest
from sheepdog.wire.results import Result


class ClientRequests:
    """Registers and serves these opcodes."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        gateway: Gateway,
        stats: Stats,
        batcher: Batcher,
        coherence: Coherence | None = None,
        header_writes: HeaderWrites | None = None,
        maps: ClassicMaps | None = None,
    ) -> None:
        """Classic clients change inodes themselves; the last three parts keep the catalogue in step with that."""
        self._state = gateway.state
        self._gateway = gateway
        self._stats = stats
        self._batcher = batcher
        self._coherence = coherence
        self._header_writes = header_writes
        self._maps = maps
        dispatcher.path(Op.READ_OBJ, self._read_obj)
        dispatcher.path(Op.WRITE_OBJ, self._write_obj)
        dispatcher.path(Op.CREATE_AND_WRITE_OBJ, self._create_obj)
        dispatcher.path(Op.FLUSH_VDI, self._flush_vdi)
        dispatcher.path(Op.REMOVE_OBJ, self._remove_obj)
        dispatcher.path(Op.DECREF_OBJ, self._decref_obj)

    def _read_obj(self, connection: ClientConnection, request: Request) -> None:
        length = request.data_length
        if is_too_long(length, self._state):
            connection.reply(request, Result.INVALID_PARMS)
            return
        stats = self._stats
        stats.gateway.began(request)

        coherence = self._coherence
        if request.flags & Flag.TGT and coherence is not None and coherence.refuses(request):
            stats.gateway.active -= 1
            connection.reply(request, Result.INODE_INVALIDATED)
            return

        def done(result: int, data: Any) -> None:  # Any: the bytes on success
            stats.gateway.active -= 1
            if result:
                connection.reply(request, result)
            else:
                connection.reply(request, 0, b"", data)

        answer = (
            done
            if stats.loads is None
            else stats.loads.timed(loads.READ, request.oid >> VID_SHIFT & VID_MASK, length, done)
        )
        submit = self._gateway.submit_read
        if length == SHORT_INODE_BYTES and coherence is not None and coherence.is_refresh(request):
            read = partial(submit, request.oid, request.offset, length, copies=request.copies, to_send=True)
            coherence.refresh(request.oid, read, answer)
        else:
            submit(request.oid, request.offset, length, answer, copies=request.copies, to_send=True)

    def _write_obj(self, connection: ClientConnection, request: Request) -> None:
        self._stats.gateway.began(request)
        answer = self._answer(connection, request)
        oid = request.oid
        if (request.flags & Flag.TGT or request.data_length != len(request.body)) and self._refused(request, answer):
            return
        if oid & INODE_BIT and self._header_writes is not None and self._header_writes.concerns(oid, request.offset):
            self._write_header(self._header_writes, connection, request, answer)
        elif oid & INODE_BIT and is_map_write(oid, request.offset, len(request.body)):
            self._write_map(connection, request, answer)
        else:
            self._submit_write(connection, request, answer)

    def _write_header(
        self, headers: HeaderWrites, connection: ClientConnection, request: Request, answer: Callable[[int, Any], None]
    ) -> None:
        async def write(data: Buffer) -> int:
            request.body = data
            return await result_of(self._batcher, lambda done: self._submit_write(connection, request, done))

        def done(result: int) -> None:
            auditing.record(connection.channel, request, Response(result))
            with self._batcher:
                answer(result, None)

        headers.submit(
            request.oid, request.offset, request.body, write, lambda: connection.open, done, connection.number
        )

    def _write_map(self, connection: ClientConnection, request: Request, answer: Callable[[int, Any], None]) -> None:
        def submit(answer: Callable[[int, Any], None]) -> None:
            # The access check saw a working volume, but a snapshot can be taken while the write waits for its turn.
            if connection.restricted and self._state.vdis.readonly(vid_of(request.oid)):
                answer(Result.READONLY, None)
            else:
                self._submit_write(connection, request, answer)

        write: Callable[[Callable[[int, Any], None]], None] = submit
        if self._maps is not None:
            write = partial(self._maps.change, request.oid, request.offset, request.body, write)
        if self._coherence is not None:
            self._coherence.map_write(request.oid, write, answer)
        else:
            write(answer)

    def _submit_write(self, connection: ClientConnection, request: Request, answer: Callable[[int, Any], None]) -> None:
        self._gateway.submit_write(
            request.oid, request.offset, self._data(request), answer, copies=request.copies,
            policy=request.copy_policy, client=connection, cacheable=bool(request.flags & Flag.CACHE),
        )  # fmt: skip

    def _data(self, request: Request) -> Buffer:
        """The request's body, corrected so that a client cannot change the anchor in an inode."""
        if not (request.oid & INODE_BIT and self._state.thin):
            return request.body
        return with_record(request.body, request.offset, self._state.anchor_record(vid_of(request.oid)))

    def _flush_vdi(self, connection: ClientConnection, request: Request) -> None:
        vid = vid_of(request.oid)
        if self._gateway.flushes.concerns(vid):
            self._stats.gateway_flushes += 1
            self._gateway.submit_flush(vid, lambda result, _: connection.reply(request, result), connection)
        else:
            connection.reply(request, Result.INVALID_PARMS)  # tells the client that there is no cache

    def _refused(self, request: Request, answer: Callable[[int, Any], None]) -> bool:
        if request.data_length != len(request.body):
            answer(Result.INVALID_PARMS, None)  # without the WRITE flag there is nothing to write
            return True
        if request.flags & Flag.TGT and self._coherence is not None and self._coherence.refuses(request):
            answer(Result.INODE_INVALIDATED, None)
            return True
        return False

    def _create_obj(self, connection: ClientConnection, request: Request) -> None:
        self._stats.gateway.began(request)
        answer = self._answer(connection, request)
        if self._refused(request, answer):
            return
        if request.oid in NO_OIDS:
            answer(Result.INVALID_PARMS, None)  # a restarted sheep would not find a file of that name
            return
        cow_oid = request.cow_oid if request.flags & Flag.COW else 0
        create = partial(self._submit_create, connection, request)
        if self._maps is not None and is_data(request.oid):
            self._maps.create(request.oid, cow_oid, create, partial(self._submit_write, connection, request), answer)
        else:
            create(cow_oid, answer)

    def _submit_create(
        self, connection: ClientConnection, request: Request, cow_oid: int, answer: Callable[[int, Any], None]
    ) -> None:
        self._gateway.submit_create(
            request.oid, request.offset, self._data(request), answer,
            cow_oid=cow_oid, copies=request.copies, policy=request.copy_policy, client=connection,
        )  # fmt: skip

    def _remove_obj(self, connection: ClientConnection, request: Request) -> None:
        self._stats.gateway.began(request)
        answer = self._answer(connection, request, loads.DISCARD)
        self._gateway.submit_remove(request.oid, lambda result: answer(result, None), client=connection)

    def _decref_obj(self, connection: ClientConnection, request: Request) -> None:
        self._stats.gateway.began(request)
        answer = self._answer(connection, request)
        ref = RefRequest.unpack(request.variant or b"")
        if not is_ledger(ref.oid):
            answer(Result.INVALID_PARMS, None)
            return
        self._gateway.submit_decref(ref.oid, ref.generation, ref.count, lambda result: answer(result, None))

    def _answer(
        self, connection: ClientConnection, request: Request, kind: int = loads.WRITE
    ) -> Callable[[int, Any], None]:
        stats = self._stats

        def done(result: int, _: Any) -> None:  # Any: changes carry no data
            stats.gateway.active -= 1
            connection.reply(request, result)

        if stats.loads is None:
            return done
        return stats.loads.timed(kind, request.oid >> VID_SHIFT & VID_MASK, len(request.body), done)
