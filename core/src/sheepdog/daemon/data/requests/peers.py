"""Connections to the other sheep: one per node, multiplexed by request id.

A request takes a callback: ``done(response)`` is called exactly once, with result NETWORK_ERROR when no response came.
Requests to one node arrive in the order in which they were made, which keeps the replicas of an object identical (see
``objects.primary``). A connection is made when it is first needed, and stays while it is idle. Nothing is sent over a
new connection before the other side knows the sender and has closed its older connections (see ``fencing``).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Container, Sequence
from functools import partial
from typing import Protocol, TypeAlias

import anyio

from sheepdog.contracts.services import Clock
from sheepdog.contracts.transport import Buffer, Channel, Transport
from sheepdog.daemon.data.requests.latencies import SMALL_BYTES, WRITE, Latencies
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.errors import ProtocolError, TransportError
from sheepdog.model.node import NodeId
from sheepdog.model.ring import Ring
from sheepdog.toolkit.net.splicing import SPLICED_BYTES_MIN, Spliced
from sheepdog.toolkit.net.tcp import JOIN_BYTES, TcpChannel
from sheepdog.wire.codec import response_decoder
from sheepdog.wire.header import FLAG_WRITE, HEADER_BYTES, Request, Response, response_fields
from sheepdog.wire.opcodes import SHEEP_PROTO_VER
from sheepdog.wire.peer_messages import Message
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

CONNECT_S = 5.0
SECOND_CONNECT_S = 2.0  # for the second network, before falling back to the main address
FOR_EVER = float("inf")  # as the start of a wait: it never times out
ANSWER_S = 30.0  # a peer that answers nothing for so long loses the connection
TRACED = 0x80000000  # ids from here on say to which trace a request belongs (``spans``)
COMMON = 0x40000000  # ids from here on are of requests that several nodes get alike
ID_MAX = COMMON - 1  # of other requests, whose ids then wrap
RETRY_S = 0.2  # between attempts to reach a node that refused

_RESPONSE = response_fields("id", "data_length", "result")

Answer: TypeAlias = Callable[[Response], None]


class Trace(Protocol):
    """A request that is followed over several sheep."""

    def hop(self, node: NodeId, opcode: int, taken: Container[int], done: Answer) -> tuple[int, Answer] | None:
        """The id and the callback for a request to another sheep that this one causes.

        :param taken: ids that are in use.
        """


# Given in place of an answer, compared by identity: the connection broke, and the request may have been carried out.
LOST = Response(Result.NETWORK_ERROR)
SUCCEEDED = Response()  # stands for each successful response to a message that is ``result_only``


class PeerLink:
    """The connection to one node."""

    __slots__ = (
        "_attempt", "_channel", "_connecting", "_failed_at", "_forgotten", "_held", "_in_ring", "_into", "_next_id",
        "_output", "_pending", "_pool", "_ready", "_ring", "decoder", "get_buffer", "node", "silent_since", "told",
        "told_at_tick",
    )  # fmt: skip

    def __init__(self, pool: PeerPool, node: NodeId) -> None:
        self.node = node
        self._pool = pool
        self.decoder = response_decoder(larger=pool.object_bytes_max, place=self._place)
        self.get_buffer = self.decoder.get_buffer
        self._channel: Channel | None = None
        self._connecting = False
        self._attempt: anyio.CancelScope | None = None  # to connect
        self._forgotten = False
        self._failed_at = -RETRY_S
        self._ring: Ring | None = None  # the ring for which ``_in_ring`` is valid
        self._in_ring = True
        self._next_id = 1
        self._ready = False  # the other side has answered our hello
        self._held: list[tuple[int, bytes, Buffer, Callable[[], bool] | None]] = []  # until then
        self._output: list[Buffer] = []
        self._pending: dict[int, tuple[Answer, float, bool]] = {}  # callback, since when, result only
        self._into: dict[int, memoryview] = {}  # where the body of an answer goes
        self.told = 0
        """The low-water mark that the node heard last; 0 as long as it has had no numbered change from us."""
        self.told_at_tick = 0
        self.silent_since = FOR_EVER
        """Since this tick, requests have been waiting or failing and nothing has come from the node."""

    # ---- requests

    def request(
        self,
        message: Message,
        epoch: int,
        done: Answer,
        *,
        wanted: Callable[[], bool] | None = None,
        into: memoryview | None = None,
        patient: bool = False,
    ) -> None:
        """Sends an object request.

        A node that has left the ring is not asked: if it still runs, it holds the request for an epoch that it never
        sees.

        :param wanted: if the request has to wait for a connection, whether it is still to be sent then.
        :param into: a large response is received there, and its body is a part of this buffer.
        :param patient: the request may take as long as the other sheep is a member.
        """
        if self._has_left():
            done(Response(Result.NETWORK_ERROR))
            return
        id_ = self._begin(message.opcode, done, patient, message.result_only)
        if id_ is None:
            return
        if into is not None:
            self._into[id_] = into
        if message.numbered:
            self.told = message.low_water
        self._queue(id_, message.header(epoch, id_), message.data, wanted)

    def send(self, request: Request, done: Answer) -> None:
        """Sends any other request. It gets its id and its version here, and the flag and length of its body.

        One that names an object and an epoch is refused as in ``request``.
        """
        if request.oid and request.epoch and self._has_left():
            done(Response(Result.NETWORK_ERROR))
            return
        id_ = self._begin(request.opcode, done)
        if id_ is None:
            return
        request.id = id_
        request.proto = SHEEP_PROTO_VER
        if len(request.body):
            request.flags |= FLAG_WRITE
            request.data_length = len(request.body)
        self._queue(id_, request.pack(), request.body)

    def _has_left(self) -> bool:
        ring = self._pool.ring()
        if ring is not self._ring:
            self._ring = ring
            self._in_ring = ring is None or any(node.id == self.node for node in ring.nodes)
        return not self._in_ring

    def _queue(self, id_: int, header: bytes, body: Buffer, wanted: Callable[[], bool] | None = None) -> None:
        if not self._ready:
            self._held.append((id_, header, body, wanted))
            return
        output = self._output
        first = not output
        output.append(header)
        if len(body) >= SPLICED_BYTES_MIN and type(self._channel) is TcpChannel:
            self._output = []
            spliced = self._channel.splice(output, body)
            if spliced is not None:
                done, since, result_only = self._pending[id_]
                self._pending[id_] = (partial(_after_splice, spliced, done), since, result_only)
            return
        if len(body):
            output.append(body)
        if first:
            self._pool.batcher.defer(self._flush)

    def _begin(self, opcode: int, done: Answer, patient: bool = False, result_only: bool = False) -> int | None:
        pool = self._pool
        if self._channel is None and not self._connecting:
            if pool.clock.monotonic() - self._failed_at < RETRY_S:
                done(Response(Result.NETWORK_ERROR))
                return None
            self._connecting = True
            pool.spawn(self._connect)
        id_ = self._next_id
        self._next_id = id_ + 1 if id_ < ID_MAX else 1
        if pool.trace is not None:
            id_, done = pool.trace.hop(self.node, opcode, self._pending, done) or (id_, done)
        self._pending[id_] = (done, FOR_EVER if patient else pool.now, result_only)
        return id_

    def _flush(self) -> None:
        if self._channel is not None and self._output:
            output, self._output = self._output, []
            self._channel.write(output)

    async def _connect(self) -> None:
        try:
            with anyio.CancelScope() as self._attempt:
                if not self._forgotten and await self._try_addresses() and self._channel is not None:
                    return
        finally:
            self._connecting, self._attempt = False, None
        # Last, because a callback may start the next attempt at once.
        self._failed_at = self._pool.clock.monotonic()
        self._lost(Response(Result.NETWORK_ERROR))

    async def _try_addresses(self) -> bool:
        """Whether the node has accepted a connection."""
        addresses = [self.node.text]
        if self.node.io_port:
            addresses.insert(0, NodeId(self.node.io_address, self.node.io_port).text)
        for address in addresses:
            try:
                with anyio.fail_after(CONNECT_S if address is addresses[-1] else SECOND_CONNECT_S):
                    await self._pool.transport.connect(address, self._opened)
                return True
            except (TransportError, TimeoutError) as error:
                if address is not addresses[-1]:
                    logger.warning("fallback to main address of node=%s: %s", self.node.text, error)
                else:
                    logger.debug("node=%s is not reachable: %s", self.node.text, error)
        return False

    def _opened(self, channel: Channel) -> PeerLink:
        self._channel = channel
        self.decoder = response_decoder(larger=self._pool.object_bytes_max, place=self._place)
        self.get_buffer = self.decoder.get_buffer
        if self._forgotten:
            channel.abort()
        elif self._pool.hello is not None:
            channel.write([self._pool.hello()])
        else:
            self._greeted()
        return self

    def _greeted(self) -> None:
        """Sends the requests that waited for the response to HELLO."""
        self._ready = True
        held, self._held = self._held, []
        with self._pool.batcher:
            for id_, header, body, wanted in held:
                if wanted is None or wanted():
                    self._queue(id_, header, body)
                else:
                    self._pending.pop(id_)[0](Response(Result.NETWORK_ERROR))

    # ---- receiver

    def _place(self, response: Response) -> memoryview | None:
        return self._into.get(response.id)

    def buffer_updated(self, count: int) -> None:
        self.silent_since = FOR_EVER
        batcher = self._pool.batcher
        batcher.begin()
        try:
            try:
                responses = self.decoder.received(count, self._take_successes)
            except ProtocolError as error:
                logger.error("node=%s sent an invalid response: %s", self.node.text, error)
                self.abort()
                return
            pending, into = self._pending, self._into
            for response in responses:
                entry = pending.pop(response.id, None)
                if into:
                    into.pop(response.id, None)
                if entry is not None:
                    entry[0](response)
                elif not self._ready:
                    self._greeted()  # any response will do: a release without HELLO needs none
        finally:
            batcher.end()

    def _take_successes(self, view: memoryview, start: int, end: int) -> int:
        """Most responses only say that a change succeeded, and need no object each (see ``wire.codec.First``)."""
        pending = self._pending
        while end - start >= HEADER_BYTES:
            id_, length, result = _RESPONSE.unpack_from(view, start)
            entry = pending.get(id_)
            if result or length or entry is None or not entry[2]:
                break
            del pending[id_]
            entry[0](SUCCEEDED)
            start += HEADER_BYTES
        return start

    def writable(self) -> None:
        """Nothing waits for this: what may be in flight is bounded by the clients' own limits."""

    def closed(self, error: Exception | None) -> None:
        self._channel = None
        self._ready = False
        self._lost(LOST)

    def _lost(self, response: Response) -> None:
        pending, self._pending = self._pending, {}
        if pending:
            self.silent_since = min(self.silent_since, self._pool.clock.monotonic())
        self._into = {}
        self._output = []
        self._held = []
        with self._pool.batcher:
            for done, _, _ in pending.values():
                done(response)

    def forget(self) -> None:
        """Drops a node that is no longer a member. Its requests fail, even those that wait for a connection."""
        self._forgotten = True
        if self._attempt is not None:
            self._attempt.cancel()
        self.abort()

    def abort(self) -> None:
        """Closes the connection now. Its pending requests end with NETWORK_ERROR."""
        if self._channel is not None:
            self._channel.abort()

    def excuse(self) -> None:
        """Does not count the silence so far against the node."""
        self.silent_since = FOR_EVER

    def longest_wait_s(self, now: float) -> float:
        """How long the oldest request has waited, of those that are not patient."""
        return now - next((since for _, since, _ in self._pending.values() if since is not FOR_EVER), now)

    def check(self, now: float) -> None:
        """Notes silence, and gives the connection up when its oldest request has waited too long."""
        if not self._pending:
            return
        self.silent_since = min(self.silent_since, now)
        if self._channel is not None and (waited_s := self.longest_wait_s(now)) > ANSWER_S:
            logger.warning("node=%s has not answered for %.0f s, closing the connection", self.node.text, waited_s)
            self.abort()

    @property
    def idle(self) -> bool:
        return not self._pending


def _after_splice(spliced: Spliced, done: Answer, response: Response) -> None:
    """Ends the splice before calling ``done``, which may change or free the body."""
    if response.result == Result.NETWORK_ERROR:
        spliced.abandon()
    else:
        spliced.arrived()
    done(response)


class PeerPool:
    """All peer connections of one sheep."""

    def __init__(
        self,
        transport: Transport,
        batcher: Batcher,
        clock: Clock,
        spawn: Callable[..., None],
        object_bytes_max: Callable[[], int] | None = None,
        ring: Callable[[], Ring | None] = lambda: None,
        hello: Callable[[], bytes] | None = None,
    ) -> None:
        """
        :param object_bytes_max: the size of the largest object that an answer may hold at this moment.
        :param ring: of the present epoch; only its members get object requests.
        :param hello: makes the first request of each connection, with id 0.
        """
        self.ring = ring
        self.transport = transport
        self.object_bytes_max = object_bytes_max
        self.batcher = batcher
        self.clock = clock
        self.spawn = spawn
        self.hello = hello
        self.now = clock.monotonic()  # of the last tick: exact enough for deadlines
        self.trace: Trace | None = None
        """The trace to which the requests that are sent now belong."""
        self._links: dict[NodeId, PeerLink] = {}
        self._next_common = COMMON
        self.latencies = Latencies(clock.monotonic)

    def link(self, node: NodeId) -> PeerLink:
        """The connection to ``node``, made when first used."""
        link = self._links.get(node)
        if link is None:
            link = self._links[node] = PeerLink(self, node)
        return link

    def links(self) -> list[PeerLink]:
        """All connections that were used."""
        return list(self._links.values())

    def broadcast(
        self, links: Sequence[PeerLink], epoch: int, batch: Sequence[tuple[Message, Answer]], *, at_once: bool = False
    ) -> None:
        """As ``PeerLink.request`` for each link and each message, in order. The messages are numbered changes.

        Over open connections a batch of small messages is encoded once, with ids that are valid on all of them.

        :param at_once: a node without pending requests gets the batch before the end of the pass.
        """
        id_ = self._next_common if self._next_common + len(batch) <= TRACED else COMMON
        pending: dict[int, tuple[Answer, float, bool]] = {}
        buffers: list[Buffer] = []
        now = self.now
        for message, done in batch:
            pending[id_] = (done, now, True)
            buffers += (message.header(epoch, id_), message.data)
            id_ += 1
        size_bytes = sum(map(len, buffers))
        shared = self.trace is None and size_bytes < SPLICED_BYTES_MIN
        for link in links:
            shared = shared and link._ready
        if not shared:
            for message, done in batch:
                for link in links:
                    link.request(message, epoch, done)
            return
        self._next_common = id_
        if size_bytes <= JOIN_BYTES:
            buffers = [b"".join(buffers)]
        timed = self.latencies.write_due and size_bytes <= SMALL_BYTES
        if timed:
            self.latencies.write_due = False
        for link in links:
            idle, channel = not link._pending, link._channel
            link.told = message.low_water
            link._pending.update(pending)
            if timed:
                link._pending[id_ - 1] = (self.latencies.timed(WRITE, link.node, done), now, True)
            if at_once and idle and len(buffers) == 1 and type(channel) is TcpChannel:
                channel.write_now(buffers[0])
                continue
            link._output += buffers
            if at_once and idle:
                link._flush()
            else:
                self.batcher.defer(link._flush)

    async def call(self, node: NodeId, request: Request) -> Response:
        """The answer to one request, awaited.

        :raises TransportError: no answer; the request may or may not have been carried out.
        """
        response = await self.answer_to(lambda done: self.link(node).send(request, done))
        if response.result == Result.NETWORK_ERROR:
            raise TransportError(f"node {node.text} does not answer")
        return response

    async def answer_to(self, send: Callable[[Answer], None]) -> Response:
        """Awaits the response to the request that ``send(done)`` makes. It is NETWORK_ERROR if none came."""
        event = anyio.Event()
        answers: list[Response] = []

        def done(response: Response) -> None:
            answers.append(response)
            event.set()

        with self.batcher:
            send(done)
        await event.wait()
        return answers[0]

    def tick(self) -> None:
        """Checks the deadlines of all links, and updates the latencies."""
        self.now = self.clock.monotonic()
        for link in list(self._links.values()):
            link.check(self.now)
        self.latencies.tick(self.now)

    @property
    def waiting(self) -> bool:
        """Whether some node is silent."""
        return any(link.silent_since != FOR_EVER for link in self._links.values())

    def longest_wait_s(self) -> float:
        """How long the oldest request to any node has waited."""
        return max((link.longest_wait_s(self.now) for link in self._links.values()), default=0.0)

    def forget(self, members: set[NodeId]) -> None:
        """Drops the connections to nodes that are no longer members, and fails their requests."""
        for node in [node for node in self._links if node not in members]:
            self._links.pop(node).forget()
        self.latencies.keep(members)

    def close(self) -> None:
        """All connections end at once."""
        for link in self._links.values():
            link.abort()
