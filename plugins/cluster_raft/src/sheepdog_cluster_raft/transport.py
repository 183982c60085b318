"""The library's connections, with two additional rules.

* The server sends no vote or acknowledgement before its journal is on disk, so what other servers rely on survives
  power loss. If the flush fails, the message is dropped as if the connection were broken. The rule is enforced here
  because every message passes through here. Messages that promise nothing do not wait, so one flush covers all commands
  that arrived in the meantime.
* A peer that has not proved that it knows the secret can use only little memory, on incoming and outgoing connections
  alike. The library decrypts and verifies a message before it unpickles it. But it buffers as many bytes as an
  unidentified peer (a *stranger*) announces, and accepts any number of strangers.

A follower also listens, for sheep that join through it. It only answers their question of who votes.
"""

from __future__ import annotations

import ipaddress
import logging
import socket
import struct
from collections.abc import Callable
from typing import Any

from sheepdog_cluster_raft.library import LibraryTransport, check_reads, monotonic

logger = logging.getLogger(__name__)

WHO_VOTES = "sheepdog_voters"  # the message that a member answers with the voters that it knows
LISTEN_AGAIN_S = 1.0
FIRST_BYTES_MAX = 4096  # the largest message from a peer that is not identified yet
BYTES_MAX = 64 << 20  # of any other message; our batches are a few MiB
STRANGERS_MAX = 64  # connections whose peers have not identified themselves
STRANGER_S = 5.0  # the time that a peer has to identify itself

WHICH_VOTERS, THESE_VOTERS = "which_voters", "these_voters"  # between servers (``voting``); others ignore them
UNREACHED = "unreached"  # a voter tells the leader that a follower cannot reach it
KEEPALIVE = "keepalive"  # ignored by all servers
KEEPALIVE_S = 1.0
CONNECTING_S = 2.0
# Messages that need no flush: forwarded commands and their replies, questions about voters, and keepalives.
NO_PROMISES = ("apply_command", "apply_command_response", WHICH_VOTERS, THESE_VOTERS, UNREACHED, KEEPALIVE)

LENGTH = struct.Struct("=i")


def bound(conn: Any, known: Callable[[], bool]) -> None:  # Any: a connection of the library
    """Closes the connection when the peer exceeds the message size limit, which is lower until it is ``known``."""

    def acceptable(unparsed: bytes) -> bool:
        length = LENGTH.unpack_from(unparsed)[0] if len(unparsed) >= LENGTH.size else 0
        if known():
            return 0 <= length <= BYTES_MAX
        # A legitimate stranger sends one message at a time, so the buffer never holds more than two.
        return 0 <= length <= FIRST_BYTES_MAX and len(unparsed) <= 2 * FIRST_BYTES_MAX

    check_reads(conn, acceptable)


def bind_address(address: str) -> str:
    """Where the server of ``HOST:PORT`` listens: only there if HOST is an IP address of this machine.

    Behind a name or NAT it listens on all addresses. A host's own name often resolves to loopback on the host itself.
    """
    host, _, port = address.rpartition(":")
    try:
        ipaddress.ip_address(host)
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.bind((host, 0))
    except ValueError, OSError:
        return f"{'::' if ':' in host else '0.0.0.0'}:{port}"
    return address


class GuardedTransport(LibraryTransport):
    """The library's transport, which sends a vote or an acknowledgement only after ``sync`` has returned True."""

    def __init__(self, syncObj: Any, selfNode: Any, otherNodes: Any) -> None:
        self.sync: Callable[[], bool] = lambda: True
        self._since_s: dict[Any, float] = {}  # strangers, oldest first; Any: not typed
        self._answers_at = ""  # for messages
        self._tried_s = float("-inf")  # the time of the last failed attempt to listen
        self._tended_s = 0.0
        super().__init__(syncObj, selfNode, otherNodes)
        if selfNode is not None:
            self._answers_at = selfNode.address

    def listen(self, address: str) -> None:
        """Makes a follower listen at this address as soon as it can. A voter always listens."""
        self._answers_at = address
        host, _, port = bind_address(address).rpartition(":")
        self.create_listener(host, port)

    def _keep_listening(self) -> None:
        """Reopens the listener, which the library closes when it cannot accept a connection.

        A follower whose port is in use works anyway, and starts to listen when the port is free.
        """
        if not self.listener_is_closed:
            return
        now_s = monotonic()
        if now_s - self._tried_s < LISTEN_AGAIN_S:
            return
        try:
            self.bind_listener()
        except OSError as error:
            if self._tried_s == float("-inf"):
                logger.warning("cannot listen at %s: %s; retrying", self._answers_at, error.strerror)
            self._tried_s = now_s
        else:
            self._tried_s = float("-inf")

    def addNode(self, node: Any) -> None:
        if node in self.nodes:
            return  # a guest, whose connection stays
        super().addNode(node)
        connection = self.connection_to(node)
        if connection is not None:
            bound(connection, lambda: connection.sendRandKey is not None)

    def receive_from_stranger(self, conn: Any, message: Any) -> None:
        introduced = bool(conn.sendRandKey)
        if self.is_follower and introduced and message[:1] != [WHO_VOTES]:
            conn.disconnect()
            return
        super().receive_from_stranger(conn, message)

    def send(self, node: Any, message: Any) -> bool:  # Any: not typed
        if message["type"] not in NO_PROMISES and not self.sync():
            return False
        if message["type"] == "next_node_idx":
            message["term"] = self.term  # identifies the leader that the answer is meant for
        sent: bool = super().send(node, message)
        return sent

    def accepted(self, conn: Any) -> None:
        super().accepted(conn)
        bound(conn, lambda: not self.is_stranger(conn))
        self._since_s[conn] = monotonic()
        self._dismiss()

    def _dismiss(self) -> None:
        """Disconnects the strangers that have timed out, and the oldest ones if there are too many."""
        self._since_s = {conn: since for conn, since in self._since_s.items() if self.is_stranger(conn)}
        now_s = monotonic()
        for number, (conn, since_s) in enumerate(list(self._since_s.items())):
            if now_s - since_s > STRANGER_S or len(self._since_s) - number > STRANGERS_MAX:
                conn.disconnect()

    def tick(self) -> None:
        super().tick()
        self._keep_listening()
        if self._since_s:
            self._dismiss()
        if monotonic() - self._tended_s >= KEEPALIVE_S:
            self._tend()

    def _tend(self) -> None:
        """Keeps the connections to the voters ready for an election.

        The library closes a connection that was idle for some seconds when it next sends over it, which loses the first
        request for a vote. And it leaves an attempt to connect to the kernel, whose pauses grow to half a minute.
        """
        now_s = self._tended_s = monotonic()
        for node in self.nodes:
            since_s = self.connecting_since_s(node)
            if since_s is None:
                self.send(node, {"type": KEEPALIVE})
            elif now_s - since_s > CONNECTING_S:
                self.connection_to(node).disconnect()
