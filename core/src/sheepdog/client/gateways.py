"""Failover for a client process: it uses the sheep that was named, and then the other members of its cluster.

All connections of the process go to one sheep at a time. When it switches to another, it also abandons every older
connection. A write that was sent on one of those and is retried on a new one must not be applied after later writes
(docs/internals/consistency.md, "Fencing").
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

from sheepdog.client import admin
from sheepdog.client.connection import Connection, ConnectionLost, Response, format_address, open_socket
from sheepdog.errors import ProtocolError, RequestError, SheepdogError, TransportError
from sheepdog.wire.results import Result, error_for

PATIENCE_S = 60.0
RETRY_S = 0.2
LEARN_S = 30.0  # the interval for refreshing the list of members
SILENCE_S = 35.0  # longer than a write waits for another client's lock
CALLS_KEPT = 4  # idle connections that are kept open

# With these results the sheep cannot serve the request now, but another one may.
ELSEWHERE = frozenset(
    {
        Result.SYSTEM_ERROR, Result.STARTUP, Result.SHUTDOWN, Result.WAIT_FOR_FORMAT, Result.WAIT_FOR_JOIN,
        Result.NETWORK_ERROR, Result.KILLED, Result.CLUSTER_ERROR,
    }
)  # fmt: skip


class Gateways:
    """The sheep of a cluster, one of which is in use."""

    def __init__(
        self,
        address: str,
        *,
        connect: Callable[[str], socket.socket] = open_socket,
        calls: int = CALLS_KEPT,
        others: Sequence[str] = (),
    ) -> None:
        """Connects to nothing yet.

        :param address: the ``host:port`` of the sheep to use first.
        :param calls: how many threads usually send requests at once.
        :param others: further sheep to try, besides the members that the cluster names.
        """
        self._calls = calls
        self.patience_s = PATIENCE_S
        self.turn = 0
        """Increases each time that the client switches to another sheep."""
        self.unanswered = 0
        """Counts the requests that were sent and got no answer, and so may have been carried out."""
        self._open = connect
        self._named = [address, *others]
        self._known = list(self._named)  # the first is in use
        self._learn_at = 0.0  # when the list of members is next refreshed
        self._lock = threading.Lock()
        self._idle: list[tuple[int, Connection]] = []

    @property
    def address(self) -> str:
        """The sheep in use."""
        return self._known[0]

    @address.setter
    def address(self, address: str) -> None:
        with self._lock:
            self.turn += 1
            self._named = [address]
            self._known = [address]
            self._learn_at = 0.0

    def connect(self) -> tuple[int, Connection]:
        """A new connection to the sheep in use, and the ``turn`` that it belongs to.

        :raises TransportError: it does not answer; the next one is in use now.
        """
        turn, address = self.turn, self.address
        try:
            connection = Connection(address, connect=self._connect)
            if turn != self.turn:
                connection.close()
                raise ConnectionLost("the client has switched to another sheep")
        except TransportError:
            self.leave(turn)
            raise
        return turn, connection

    def _connect(self, address: str) -> socket.socket:
        stream = self._open(address)
        stream.settimeout(min(SILENCE_S, self.patience_s))  # the only way to detect a sheep that is alive but stuck
        return stream

    def _learn(self) -> None:
        """Refreshes the failover order: the sheep in use, then the current members, then the sheep that were named.

        :raises TransportError: the sheep does not answer, so the next one is asked.
        """
        turn = self.turn
        try:
            nodes = admin.node_list(lambda opcode, /, **fields: self._ask(opcode, fields))
        except (RequestError, ProtocolError):
            return  # keep the previous list
        finally:
            self._learn_at = time.monotonic() + LEARN_S if turn == self.turn else 0.0
        others = [format_address(node.id.host, node.id.port) for node in nodes]
        with self._lock:
            if turn == self.turn:
                self._known = list(dict.fromkeys([self._known[0], *others, *self._named]))

    def leave(self, turn: int) -> None:
        """Switches to the next sheep, unless that has already happened since ``turn``."""
        with self._lock:
            if turn == self.turn:
                self.turn += 1
                self._known.append(self._known.pop(0))

    def insist(self, attempt: Callable[[], Response]) -> Response:
        """Returns the answer of the first sheep that can give one, even if it is a refusal.

        :param attempt: is retried. It calls ``leave`` if its sheep does not answer.
        :raises TransportError: no sheep could answer for ``patience_s``.
        """
        deadline = time.monotonic() + self.patience_s
        refusing: set[str] = set()
        while True:
            turn, address = self.turn, self.address
            try:
                if time.monotonic() > self._learn_at:
                    self._learn()
                response = attempt()
                if response.result == Result.VER_MISMATCH and turn == self.turn:
                    # That is how a sheep refuses a client without a certificate, which another may still accept.
                    refusing.add(address)
                    if refusing.issuperset(self._named):
                        return response
                elif response.result not in (*ELSEWHERE, Result.VER_MISMATCH):
                    return response
                error: SheepdogError = error_for(response.result)
                self.leave(turn)
            except TransportError as caught:
                error = caught
            if time.monotonic() + RETRY_S > deadline:
                raise TransportError(f"no sheep answered for {self.patience_s:.0f} s: {error}") from error
            time.sleep(RETRY_S)

    def call(self, opcode: int, /, **fields: Any) -> Response:  # Any: those of Connection.request
        """As ``Connection.request``, through whichever sheep answers. It may be carried out twice.

        :raises TransportError: as ``insist``.
        """
        return self.insist(lambda: self._ask(opcode, fields))

    def _ask(self, opcode: int, fields: dict[str, Any]) -> Response:  # Any: as above
        turn, connection = self._rested() or self.connect()
        try:
            response = connection.request(opcode, **fields)
        except (TransportError, ProtocolError):
            connection.close()
            self.unanswered += 1
            self.leave(turn)
            raise
        if len(self._idle) < self._calls:
            self._idle.append((turn, connection))
        else:
            connection.close()
        return response

    def _rested(self) -> tuple[int, Connection] | None:
        """Takes an idle connection to the sheep in use, if there is one."""
        while True:
            try:
                turn, connection = self._idle.pop()
            except IndexError:
                return None
            if turn == self.turn:
                return turn, connection
            connection.close()

    def close(self) -> None:
        """Closes the idle connections."""
        while (rested := self._rested()) is not None:
            rested[1].close()
