"""Finds out whether the data path to another sheep works.

A probe is one request that any sheep answers at once, in any status. Probes overlap, each over a new connection, so
that one lost packet or one connection in TCP backoff decides nothing. They are larger than a jumbo frame, so a path
that passes only small packets counts as broken.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from struct import Struct
from typing import NamedTuple

import anyio

from sheepdog.daemon.data.requests.connection import ClientConnection
from sheepdog.daemon.data.requests.dispatch import Dispatcher
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.state import SheepState
from sheepdog.errors import TransportError
from sheepdog.model.node import NODE_ID_BYTES, NodeId
from sheepdog.wire.extensions import PROBE, PROBE_BACK
from sheepdog.wire.header import Request, Response
from sheepdog.wire.results import Result

AGAIN_S = 0.5  # between the starts of two probes
BACK_S = 2.0  # for the probes that a sheep sends on request
PADDING = bytes(16 << 10)
_ANSWER = Struct("<4xQQ")  # the work so far


class Contact(NamedTuple):
    """The response of a sheep that was asked to probe this one.

    ``reaches_us``: its probe arrived. ``members``: of the cluster in which it serves; none if it does not serve.
    ``excluded``: as in ``SheepState``.
    """

    reaches_us: bool
    members: tuple[NodeId, ...] = ()
    excluded: bool = False


class Probes:
    """Sends the probes of one sheep, and answers those of others."""

    def __init__(
        self,
        state: SheepState,
        peers: PeerPool,
        dispatcher: Dispatcher,
        flush: Callable[[], Awaitable[str]] | None = None,
        work: Callable[[], tuple[int, int]] = lambda: (0, 0),
    ) -> None:
        """
        :param flush: flushes each disk, and returns the one that has taken longest.
        :param work: returns the number of requests that this sheep has served, and the bytes of its own guests.
        """
        self._flush = flush
        self._work = work
        self._state = state
        self._peers = peers
        dispatcher.path(PROBE, self._answer, force=True)
        dispatcher.task(PROBE_BACK, self._probe_back, force=True, unlimited=True)

    async def reaches(self, node: NodeId, within_s: float, *, member: bool = True) -> bool:
        """Whether the node answers in time.

        :param member: both sheep are members, so the first probe takes the connection that they have anyway.
        """
        answered = False

        async def probe(usual: bool) -> None:
            nonlocal answered
            request = Request(PROBE, body=PADDING)
            try:
                await (self._peers.call(node, request) if usual else self._call_afresh(node, request))
            except TransportError:
                return
            answered = True
            tasks.cancel_scope.cancel()

        async with anyio.create_task_group() as tasks:
            # Counted in rounds: if this process is paused, the pause must not count against the other one.
            for number in range(round(within_s / AGAIN_S)):
                tasks.start_soon(probe, member and not number)
                await anyio.sleep(AGAIN_S)
            tasks.cancel_scope.cancel()
        return answered

    async def timed(self, node: NodeId, *, flush: bool) -> tuple[str, int, int]:
        """One probe over the usual connection. Returns the node's slowest disk, and its ``work``.

        :param flush: the node flushes its disks first.
        :raises TransportError: no answer.
        """
        if node == self._state.me.id:
            return await self._flush() if flush and self._flush else "", *self._work()
        response = await self._peers.call(node, Request(PROBE, body=PADDING, variant=bytes([flush])))
        requests, guest_bytes = _ANSWER.unpack_from(response.variant.ljust(_ANSWER.size, b"\0"))
        return os.fsdecode(bytes(response.body)), requests, guest_bytes

    async def contact(self, node: NodeId) -> Contact | None:
        """Tests the path to the node in both directions. ``None``: it does not answer."""
        request = Request(PROBE_BACK, body=self._state.me.id.pack())
        with anyio.move_on_after(2 * BACK_S):
            try:
                response = await self._call_afresh(node, request)
            except TransportError:
                return None
            body = bytes(response.body)
            members = (NodeId.unpack(body[at : at + NODE_ID_BYTES]) for at in range(0, len(body), NODE_ID_BYTES))
            return Contact(not response.result, tuple(members), bool(response.variant[0]))
        return None

    def _answer(self, connection: ClientConnection, request: Request) -> None:
        def reply(disk: str = "") -> None:
            connection.reply(request, 0, _ANSWER.pack(*self._work()), os.fsencode(disk))

        async def reply_after(flush: Callable[[], Awaitable[str]]) -> None:
            disk = await flush()
            with self._peers.batcher:
                reply(disk)

        if self._flush is not None and request.variant and request.variant[0]:
            self._peers.spawn(reply_after, self._flush)
        else:
            reply()

    async def _probe_back(self, request: Request) -> Response:
        if len(request.body) < NODE_ID_BYTES:
            return Response(Result.INVALID_PARMS)
        asker = NodeId.unpack(bytes(request.body[:NODE_ID_BYTES]))
        if not await self.reaches(asker, BACK_S, member=False):
            return Response(Result.AGAIN)
        members = self._state.members if self._state.serving else ()
        return Response(variant=bytes([self._state.excluded]), body=b"".join(node.id.pack() for node in members))

    async def _call_afresh(self, node: NodeId, request: Request) -> Response:
        """Over a connection of its own to the main address. It sends no HELLO, which would end the usual connection.

        :raises TransportError: no answer.
        """
        peers = self._peers
        pool = PeerPool(peers.transport, peers.batcher, peers.clock, peers.spawn)
        try:
            return await pool.call(NodeId(node.address, node.port), request)
        finally:
            pool.forget(set())
