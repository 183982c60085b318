"""Traces a sample of requests across sheep, for front ends that export traces (``contracts.traces``).

The other sheep must learn which trace a request belongs to, and the header has no field for that. So the trace is
encoded in the request's id, which the sender chooses and the receiver only returns. Ordinary requests between sheep
have ids below ``TRACED``. Higher ids contain the number of a trace and that of a hop in it. From these, both sides
derive the same ids for the trace and for the sender's span.

``PeerPool.trace`` is set while a traced request is handled, and while the responses from other sheep are. All requests
that are sent meanwhile belong to the trace. A change that waits in a queue or is retried loses its trace, which then
ends with the span that waited.

While tracing is off, each request costs one test of an attribute for ``None``, and so does each one to another sheep.
"""

from __future__ import annotations

import random
from collections.abc import Container, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from hashlib import blake2b
from struct import Struct
from typing import Final, TypeAlias

from sheepdog.contracts.services import Clock
from sheepdog.contracts.traces import Span, Told
from sheepdog.daemon.data.requests.connection import ClientConnection
from sheepdog.daemon.data.requests.dispatch import PathHandler
from sheepdog.daemon.data.requests.peers import TRACED, Answer, PeerPool
from sheepdog.daemon.state import SheepState
from sheepdog.model.node import NodeId
from sheepdog.wire.header import Request, Response
from sheepdog.wire.opcodes import op_name
from sheepdog.wire.results import describe

# An id has TRACED, 4 bits of the minute in which the trace began, 23 random bits, and 4 for the hop.
HOPS: Final = 16
CHANCE: Final = 1 << 23
MINUTES: Final = 16
OPEN_MAX: Final = 4096  # requests that are followed at once

_TRACE = Struct("<QQI")
_HOP = Struct("<16sBB")

Attributes: TypeAlias = Mapping[str, str | int]


class Traced:
    """The span of a traced request on this sheep. It is the parent of the requests that this one causes."""

    __slots__ = ("_attributes", "_began", "_name", "_number", "_parent", "_spans", "span_id", "trace_id")

    def __init__(
        self, spans: Spans, number: int, trace_id: int, parent: int, name: str, attributes: Attributes
    ) -> None:
        self._spans = spans
        self._number = number
        self._parent = parent
        self._name = name
        self._attributes = attributes
        self._began = spans.now()
        self.trace_id = trace_id
        self.span_id = spans.new_id()

    def ended(self, failure: str) -> None:
        """Ends the span, because the request has been answered.

        :param failure: what went wrong, in a word; empty if nothing did.
        """
        self._spans.tell(
            self.trace_id, self.span_id, self._parent, self._name, True, self._began, failure, self._attributes
        )

    def hop(self, node: NodeId, opcode: int, taken: Container[int], done: Answer) -> tuple[int, Answer] | None:
        """See ``peers.Trace``."""
        spans = self._spans
        hop = spans.next_hop(self._number)
        id_ = TRACED | self._number << 4 | hop
        if hop == HOPS or id_ in taken:
            return None
        began = spans.now()
        name = op_name(opcode)

        def answered(response: Response) -> None:
            failure = describe(response.result) if response.result else ""
            span_id = hop_id(self.trace_id, spans.me, node, opcode, hop)
            attributes = {"peer": node.text}
            spans.tell(self.trace_id, span_id, self.span_id, name, False, began, failure, attributes)
            with spans.within(self):
                done(response)

        return id_, answered


def hop_id(trace_id: int, sender: NodeId, receiver: NodeId, opcode: int, hop: int) -> int:
    """The id of the span in which ``sender`` waits for ``receiver``. Both compute the same value."""
    data = _HOP.pack(trace_id.to_bytes(16, "little"), opcode, hop) + f"{sender.text} {receiver.text}".encode()
    return int.from_bytes(blake2b(data, digest_size=8).digest(), "little") or 1


@dataclass(eq=False, repr=False)
class Spans:
    """The spans of one sheep. While tracing is on, it runs between the dispatcher and its handlers.

    :param _senders: the node at the other end of each connection from another sheep.
    """

    _state: SheepState
    _peers: PeerPool
    _clock: Clock
    _random: random.Random
    _senders: Mapping[ClientConnection, NodeId]

    def __post_init__(self) -> None:
        self._told: Told | None = None
        self._every = 1
        self._left = 0  # client requests to skip before the next traced one
        self._open: dict[int, tuple[Request, Traced]] = {}  # by id(request)
        self._hops: dict[int, int] = {}  # the number of hops from this sheep, for each recent trace

    def follow(self, every: int, told: Told | None) -> None:
        """See ``contracts.traces.Trace``."""
        self._told, self._every, self._left = told, max(1, every), 0
        self._open.clear()

    @property
    def me(self) -> NodeId:
        return self._state.me.id

    @property
    def wanted(self) -> bool:
        return self._told is not None

    # ---- time and numbers

    def now(self) -> float:
        """Seconds since 1970."""
        return self._clock.time()

    def new_id(self) -> int:
        """A new span id."""
        return self._random.getrandbits(64) or 1

    def next_hop(self, number: int) -> int:
        """The number of this sheep's next hop in that trace, or ``HOPS`` if the numbers are used up."""
        hop = self._hops.get(number, 0)
        if hop < HOPS:
            self._hops[number] = hop + 1
            if len(self._hops) > OPEN_MAX:
                del self._hops[next(iter(self._hops))]
        return hop

    def _trace_id(self, minute: int, chance: int) -> int:
        data = _TRACE.pack(self._state.ctime, minute, chance)
        return int.from_bytes(blake2b(data, digest_size=16).digest(), "little")

    # ---- starting traces

    def due(self) -> bool:
        """Whether the request that a client has just made should be traced (``begin``)."""
        if self._left > 0 or self._told is None:
            self._left -= 1
            return False
        self._left = self._random.randrange(2 * self._every - 1)  # random, so that it misses a guest's rhythms
        return True

    def begin(self, name: str, attributes: Attributes) -> Traced:
        """Starts the trace of a client's request."""
        minute, chance = int(self.now() // 60), self._random.randrange(CHANCE)
        number = minute % MINUTES * CHANCE | chance
        return Traced(self, number, self._trace_id(minute, chance), 0, name, attributes)

    def _caused(self, connection: ClientConnection, request: Request) -> Traced:
        """The span of a request that another sheep has sent as part of its trace."""
        number, hop = (request.id & ~TRACED) >> 4, request.id % HOPS
        now = int(self.now() // 60)
        minute = now + (number // CHANCE - now + MINUTES // 2) % MINUTES - MINUTES // 2
        trace_id = self._trace_id(minute, number % CHANCE)
        sender = self._senders.get(connection, self.me)
        parent = hop_id(trace_id, sender, self.me, request.opcode, hop)
        return Traced(self, number, trace_id, parent, op_name(request.opcode), _attributes(request))

    @contextmanager
    def within(self, traced: Traced) -> Iterator[None]:
        """Makes the requests that the block sends to other sheep part of this trace."""
        before, self._peers.trace = self._peers.trace, traced
        try:
            yield
        finally:
            self._peers.trace = before

    # ---- requests over the wire

    def run(self, handler: PathHandler, connection: ClientConnection, request: Request) -> None:
        """Calls ``handler(connection, request)``, and traces it if it is sampled or part of another sheep's trace."""
        by_client = request.opcode < 0x80
        if not (self.due() if by_client else request.id >= TRACED) or len(self._open) >= OPEN_MAX:
            handler(connection, request)
            return
        traced = (
            self.begin(op_name(request.opcode), _attributes(request))
            if by_client
            else self._caused(connection, request)
        )
        self._open[id(request)] = request, traced
        with self.within(traced):
            handler(connection, request)

    def replied(self, request: Request, result: int) -> None:
        """Ends the span of a request that has been answered."""
        found = self._open.pop(id(request), None)
        if found is not None:
            found[1].ended(describe(result) if result else "")

    # ---- reporting spans

    def tell(
        self,
        trace_id: int,
        span_id: int,
        parent: int,
        name: str,
        server: bool,
        began: float,
        failure: str,
        attributes: Attributes,
    ) -> None:
        if self._told is not None:
            words = {**attributes, "failure": failure} if failure else attributes
            began_ns, ended_ns = int(began * 1e9), int(self.now() * 1e9)
            me = self._state.me.id.text
            self._told(Span(trace_id, span_id, parent, me, name, server, began_ns, ended_ns, bool(failure), words))


def _attributes(request: Request) -> Attributes:
    return {"oid": f"{request.oid:016x}", "offset": request.offset, "bytes": request.data_length}
