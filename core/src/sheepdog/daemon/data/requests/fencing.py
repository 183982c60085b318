"""Keeps the delayed requests of a disconnected client from being applied after its later ones.

A guest whose gateway does not respond gives up and continues through another sheep. What it had sent to the first
gateway may or may not be applied, but never after the second has acknowledged a later change. The first gateway drops
the waiting requests as soon as it sees that the client has gone. But the network can delay those that it has already
forwarded for any time, even within one epoch. Only the primary can make sure that they are never applied, because it
decides when it stops reading from a connection:

* A sheep identifies itself with the first request on each connection to another sheep (HELLO), and sends nothing else
  until it has the response. The receiver then closes the older connections of the same sheep. So nothing from an older
  connection can be applied after a request on the new one.
* Before the gateway sends a client's first change to a primary, it has that primary make a *fence*. The primary asks
  every connected sheep to send a *mark* over its connection. What arrives before the mark is already in its object's
  queue, and is applied before the new client's changes. A connection that is silent for ``FENCE_S`` is closed instead,
  so that its delayed requests never arrive. One that still delivers data gets up to ``FENCE_S_MAX``: on a slow link the
  mark waits behind large writes, which would otherwise start again for each fence.

That orders the changes of one object. A discard also frees objects through the block map, whose primary may be another
sheep. ``Gateway.submit_fence`` orders such a change before the later writes to the object.

A fence costs one round trip and holds for the life of the client's connection. Fences that are requested together share
a round. Usually no connection is closed, and no timeout matters.

A gateway retries a refused change only if the client's host has confirmed the connection within the last seconds
(``Channel.is_there``). While a gateway is cut off, its client may leave unnoticed.

Limit: a client that has connections to two gateways at the same time must not send the same range over both.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from struct import Struct
from typing import TypeAlias

from sheepdog.contracts.services import Clock
from sheepdog.daemon.data.requests.client import Client
from sheepdog.daemon.data.requests.connection import ClientConnection
from sheepdog.daemon.data.requests.dispatch import Dispatcher
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.state import SheepState
from sheepdog.model.node import NodeId
from sheepdog.wire.extensions import FENCE, FENCE_ASK, FENCE_MARK, HELLO
from sheepdog.wire.header import Request, Response
from sheepdog.wire.opcodes import SHEEP_PROTO_VER
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

FENCE_S = 2.0  # until a silent connection is closed
FENCE_S_MAX = 20.0  # until one without a mark is closed; less than a gateway waits (``peers.ANSWER_S``)
FENCES_MAX = 0xFFFFFFFF
_NODE = Struct("<16sHxxI")  # the sender's address and port; the number of the fence

Done: TypeAlias = Callable[[int], None]


def hello_request(state: SheepState) -> bytes:
    """The request by which this sheep names itself on a new connection."""
    me = state.me.id
    return Request(HELLO, proto=SHEEP_PROTO_VER, variant=_NODE.pack(me.address, me.port, 0)).pack()


@dataclass(slots=True)
class _Awaited:
    """The mark of one connection in the present round."""

    deadline: float
    latest: float  # how far arriving data may move the deadline
    asked: bool = False


class Fences:
    """The fences of one sheep: those it asks for as a gateway, and those it makes as a primary."""

    def __init__(self, state: SheepState, peers: PeerPool, dispatcher: Dispatcher, clock: Clock) -> None:
        self._state = state
        self._peers = peers
        self._clock = clock
        self._waiting: dict[tuple[Client, NodeId], list[Done]] = {}  # changes that wait for a fence
        self.incoming: dict[ClientConnection, NodeId] = {}
        """The connections of other sheep, and who made them."""
        self._number = 0  # of the round under way, or of the last one
        self._left: dict[ClientConnection, _Awaited] = {}  # those without a mark in this round
        self._callers: list[Done] = []  # of this round
        self._next: list[Done] = []  # of the next one
        dispatcher.path(HELLO, self._hello, force=True)
        dispatcher.path(FENCE, lambda connection, request: self.make(partial(connection.reply, request)))
        dispatcher.path(FENCE_ASK, self._mark_asked, force=True)

    # ---- as a gateway

    def ask(self, client: Client, primary: NodeId, done: Done) -> None:
        """Calls ``done(0)`` once no earlier request to ``primary`` can be applied after what ``client`` sends now.

        ``client.fenced`` has the primary then. Any other result can be retried.
        """
        key = (client, primary)
        waiting = self._waiting.get(key)
        if waiting is not None:
            waiting.append(done)
            return
        self._waiting[key] = [done]
        if primary == self._state.me.id:
            self.make(partial(self._made, client, primary))
        else:
            request = Request(FENCE, epoch=self._state.epoch)
            self._peers.link(primary).send(request, lambda response: self._made(client, primary, response.result))

    def _made(self, client: Client, primary: NodeId, result: int) -> None:
        if not result:
            client.fenced.add(primary)
        for done in self._waiting.pop((client, primary)):
            done(result)

    # ---- who is connected

    def _hello(self, connection: ClientConnection, request: Request) -> None:
        address, port, _ = _NODE.unpack_from(request.variant or b"")
        node = NodeId(address, port)
        for older in [other for other, known in self.incoming.items() if known == node and other is not connection]:
            self._end(older)
        self.incoming[connection] = node
        connection.reply(request, 0)
        self._advance()

    def sender(self, connection: ClientConnection) -> NodeId | None:
        """The member at the other end, if it is one."""
        node = self.incoming.get(connection)
        return None if node is None else self._member(node)

    def closed(self, connection: ClientConnection) -> None:
        """Forgets a connection that has closed."""
        if self.incoming.pop(connection, None) is not None:
            self._left.pop(connection, None)
            self._advance()

    def _end(self, connection: ClientConnection) -> None:
        connection.end()
        self.incoming.pop(connection, None)
        self._left.pop(connection, None)

    # ---- as a primary

    def make(self, done: Done) -> None:
        """Calls ``done(0)`` once all requests that other sheep have sent here so far have arrived, or never will."""
        self._next.append(done)
        if not self._callers:
            self._begin()

    def _begin(self) -> None:
        self._callers, self._next = self._next, []
        self._number = self._number % FENCES_MAX + 1
        now = self._clock.monotonic()
        self._left = {connection: _Awaited(now + FENCE_S, now + FENCE_S_MAX) for connection in self.incoming}
        for connection in self._left:
            connection.heard = False
        self._ask_marks()
        self._advance()

    def _ask_marks(self) -> None:
        me = self._state.me.id
        variant = _NODE.pack(me.address, me.port, self._number)
        for connection in [connection for connection, mark in self._left.items() if not mark.asked]:
            member = self._member(self.incoming[connection])
            if member is None:
                self._end(connection)  # it would be refused anyhow
                continue
            self._left[connection].asked = True
            request = Request(FENCE_ASK, epoch=self._state.epoch, variant=variant)
            self._peers.link(member).send(request, partial(self._asked, self._number, connection))

    def _member(self, node: NodeId) -> NodeId | None:
        """The member, with its second network, if it is one."""
        return next((known.id for known in (*self._state.members, *self._state.ring.nodes) if known.id == node), None)

    def _asked(self, number: int, connection: ClientConnection, response: Response) -> None:
        if response.result and number == self._number and (mark := self._left.get(connection)):
            mark.asked = False  # the request has failed, so the next tick repeats it
            mark.latest = mark.deadline  # arriving data no longer extends the deadline

    def _mark_asked(self, connection: ClientConnection, request: Request) -> None:
        """Sends the mark that a primary asks for, over the connection that carries this sheep's changes."""
        address, port, number = _NODE.unpack_from(request.variant or b"")
        member = self._member(NodeId(address, port))
        if member is None:
            connection.reply(request, Result.WAIT_FOR_JOIN)
            return
        mark = Request(FENCE_MARK, epoch=self._state.epoch, variant=_NODE.pack(address, port, number))
        self._peers.link(member).send(mark, _ignore)
        connection.reply(request, 0)

    def marked(self, connection: ClientConnection, request: Request) -> None:
        """Records a mark. All earlier requests on this connection have been served or refused."""
        _, _, number = _NODE.unpack_from(request.variant or b"")
        connection.reply(request, 0)
        if number == self._number:
            self._left.pop(connection, None)
            self._advance()

    def _advance(self) -> None:
        while self._callers and not self._left:
            callers, self._callers = self._callers, []
            for done in callers:
                done(0)
            if self._next and not self._callers:
                self._begin()

    @property
    def busy(self) -> bool:
        """Whether a mark is still awaited."""
        return bool(self._left)

    def tick(self, now: float) -> None:
        """Ends the connections over which no mark came in time."""
        if not self._left:
            return
        for connection, mark in list(self._left.items()):
            if connection.heard:
                connection.heard = False
                mark.deadline = min(now + FENCE_S, mark.latest)
            if now >= mark.deadline and (node := self.incoming.get(connection)) is not None:
                logger.warning("node=%s does not answer; not waiting for its earlier requests", node.text)
                self._end(connection)
        self._ask_marks()
        self._advance()


def _ignore(_: object) -> None:
    """Ignores the response, because the primary itself sees whether the mark has arrived."""
