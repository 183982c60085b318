"""The adapter to pysyncobj: the only module that imports it or touches its private parts.

The driver changes how the library stores its log, elects a leader and changes its members, and the library has no
public interface for that. The classes here give each private attribute a name, and each private method that the driver
overrides a hook. They hold no rules of their own. The version is pinned, and ``tests/test_raft_library.py`` fails when
a private name that is used here disappears or takes other arguments.

The library's ``monotonic`` is the raw clock of the hardware. NTP corrects ``time.monotonic``, so the two are
minutes apart after some months, and code that reads or sets the library's times must not use that one.

``Any`` stands for the library's nodes, connections and messages, which are not typed.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable, Collection, Sequence
from typing import Any, Protocol

import pysyncobj.journal
import pysyncobj.syncobj
from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated
from pysyncobj.config import SERIALIZER_STATE
from pysyncobj.encryptor import getEncryptor
from pysyncobj.journal import MemoryJournal
from pysyncobj.monotonic import monotonic
from pysyncobj.node import TCPNode
from pysyncobj.poller import POLL_EVENT_TYPE
from pysyncobj.tcp_connection import CONNECTION_STATE
from pysyncobj.tcp_server import SERVER_STATE, TcpServer
from pysyncobj.transport import TCPTransport
from pysyncobj.utility import TcpUtility, UtilityException

from sheepdog_cluster_raft.names import HostAddress

__all__ = [
    "FAIL_REASON",
    "Entry",
    "Journal",
    "LibraryServer",
    "LibraryTransport",
    "MemoryJournal",
    "TCPNode",
    "check_reads",
    "execute",
    "getEncryptor",
    "monotonic",
    "replicated",
]

type Entry = tuple[bytes, int, int]  # command, index, term; in the library's order

SNAPSHOT_CHUNK_BYTES = 64 * 1024

pysyncobj.syncobj.createJournal = lambda journal: MemoryJournal() if journal is None else journal
"""The driver passes a journal where the library expects the name of a file."""


class Journal(pysyncobj.journal.Journal):  # type: ignore[misc]  # the library is not typed
    """The base of a log that the library can use."""

    def close(self) -> None:
        """Called when the server is destroyed."""

    def _destroy(self) -> None:
        self.close()


class Snapshots(Protocol):
    """Makes, keeps and applies the snapshots of a server."""

    def stored_snapshot(self) -> bytes | None:
        """The newest snapshot, if there is one."""

    def make_snapshot(self, before: Entry, last: Entry) -> bool:
        """Stores a snapshot of the state after ``last``. Returns False if it cannot be stored."""

    def accept_snapshot(self, snapshot: bytes) -> bool:
        """Stores a leader's snapshot, which then replaces the log. Returns False if it must not or cannot."""

    def restore_snapshot(self) -> tuple[Entry, Entry]:
        """Loads the state from the stored snapshot. Returns ``before`` and ``last`` of that snapshot."""


class _Serializer:
    """Takes the place of the library's serializer, which creates a new file for each snapshot and never flushes it."""

    def __init__(self, snapshots: Snapshots) -> None:
        self._snapshots = snapshots
        self._made_at: int | None = None  # the entry where the log may begin, until the library has asked for it
        self._sent_bytes: dict[Any, int] = {}  # by the node that receives the snapshot
        self._incoming: bytearray | None = None

    def serialize(self, data: tuple[Any, Entry, Entry, Any], id: int) -> None:  # noqa: A002  the library's name
        _, last, before, _ = data
        if self._snapshots.make_snapshot(before, last):
            self._made_at = id
            self._sent_bytes.clear()

    def checkSerializing(self) -> tuple[int, int | None]:
        made_at, self._made_at = self._made_at, None
        return SERIALIZER_STATE.NOT_SERIALIZING if made_at is None else SERIALIZER_STATE.SUCCESS, made_at

    def deserialize(self) -> tuple[None, Entry, Entry, tuple[()]]:
        before, last = self._snapshots.restore_snapshot()
        return None, last, before, ()

    def getTransmissionData(self, transmissionID: Any) -> tuple[bytes, bool, bool] | None:
        """The next chunk, and whether it is the first and the last one. The last one is empty."""
        snapshot = self._snapshots.stored_snapshot()
        if snapshot is None or self._made_at is not None:  # the log does not match the new snapshot yet
            return None
        offset = self._sent_bytes.pop(transmissionID, 0)
        chunk = snapshot[offset : offset + SNAPSHOT_CHUNK_BYTES]
        if chunk:
            self._sent_bytes[transmissionID] = offset + len(chunk)
        return chunk, offset == 0, not chunk

    def setTransmissionData(self, data: tuple[bytes, bool, bool]) -> bool:
        """Returns True when a whole snapshot has arrived and is stored."""
        chunk, is_first, is_last = data
        if is_first:
            self._incoming = bytearray()
        if self._incoming is None:
            return False
        self._incoming += chunk
        if not is_last:
            return False
        snapshot, self._incoming = bytes(self._incoming), None
        self._sent_bytes.clear()
        return self._snapshots.accept_snapshot(snapshot)

    def cancelTransmisstion(self, id: Any) -> None:  # noqa: A002  the library's name and spelling
        self._sent_bytes.pop(id, None)


class LibraryServer(SyncObj):  # type: ignore[misc]  # the library is not typed
    """The library's Raft server. Its constructor reads every property, including those of subclasses.

    :param address: None for a server without a vote.
    :param settings: of ``SyncObjConf``.
    """

    keeps_tail = False
    """While set, a leader's message does not truncate the log after the index at which the message begins."""

    def __init__(
        self,
        address: str | None,
        others: Sequence[str],
        journal: Journal | MemoryJournal,
        snapshots: Snapshots,
        transport: type[LibraryTransport],
        **settings: object,
    ) -> None:
        super().__init__(address, others, SyncObjConf(journalFile=journal, **settings), transportClass=transport)
        self._SyncObj__serializer = _Serializer(snapshots)
        if snapshots.stored_snapshot() is not None:
            self._SyncObj__loadDumpFile(clearJournal=False)
            # A new leader counts up from its commit index, which would otherwise be 1 however old the log is.
            self._SyncObj__raftCommitIndex = self.raftLastApplied
        self.bell, self.bell_push = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        self._poller.subscribe(self.bell.fileno(), lambda *_: self.bell.recv(4096), POLL_EVENT_TYPE.READ)

    def wake(self) -> None:
        """Ends the wait of the present tick, or of the next one. Callable from any thread."""
        with contextlib.suppress(OSError):  # it has been woken already, or destroyed
            self.bell_push.send(b"\0")

    def destroy(self) -> None:
        self.bell_push.close()
        self.bell.close()
        super().destroy()

    # -- state --------------------------------------------------------------------------------------------------

    @property
    def entries(self) -> Sequence[Entry]:
        entries: Sequence[Entry] = self._SyncObj__raftLog
        return entries

    @property
    def transport(self) -> Any:
        return self._SyncObj__transport

    @property
    def is_leader(self) -> bool:
        return bool(self._isLeader())

    @property
    def leader(self) -> Any:
        """The node that leads, or None."""
        return self._getLeader()

    @property
    def leader_commit_index(self) -> int | None:
        """What the leader last reported as committed; None until a leader was heard."""
        index: int | None = self._SyncObj__leaderCommitIndex
        return index

    @property
    def term_start_index(self) -> int | None:
        """The first entry that this server appended as the leader."""
        index: int | None = self._SyncObj__noopIDx
        return index

    @property
    def election_deadline_s(self) -> float:
        """When this server becomes a candidate, by ``monotonic``."""
        return float(self._SyncObj__raftElectionDeadline)

    @election_deadline_s.setter
    def election_deadline_s(self, deadline_s: float) -> None:
        self._SyncObj__raftElectionDeadline = deadline_s

    @property
    def is_taking_over(self) -> bool:
        """The leader has asked this server to succeed it."""
        return bool(self._SyncObj__transferInProgress)

    def has_waiting_commands(self) -> bool:
        """Whether the next tick will append or forward a command."""
        return bool(self._SyncObj__commandsQueue._FastQueue__queue)

    def has_unsent_entries(self) -> bool:
        """Whether the leader has entries that it has not sent to every connected server."""
        last = self.entries[-1][1]
        return any(self._SyncObj__raftNextIndex.get(node, 0) <= last for node in self._SyncObj__connectedNodes)

    def reset_commit_index(self, index: int) -> None:
        """Only the entries up to ``index`` count as committed, and those that are applied."""
        self._SyncObj__raftCommitIndex = max(index, self.raftLastApplied)

    # -- members ------------------------------------------------------------------------------------------------

    def add_voter(self, address: str) -> None:
        self._SyncObj__doChangeCluster(["add", address])

    def remove_voter(self, address: str) -> None:
        self._SyncObj__doChangeCluster(["rem", address])

    def serve_without_vote(self, node: Any) -> None:
        """The node counts for no majority, but keeps its connection and receives the log as followers do."""
        self.transport.make_follower(node)
        self._SyncObj__otherNodes.discard(node)
        self._SyncObj__readonlyNodes.add(node)

    # -- hooks: each does what the library does, until a subclass overrides it ----------------------------------

    def tick(self, wait_s: float) -> None:
        super()._onTick(wait_s)

    def receive(self, node: Any, message: dict[str, Any]) -> None:
        super()._SyncObj__onMessageReceived(node, message)

    def disconnected(self, node: Any) -> None:
        super()._SyncObj__onNodeDisconnected(node)

    def send_entries(self) -> None:
        """Called by a leader on every tick."""
        super()._SyncObj__sendAppendEntries()

    def append_commands(self) -> None:
        """A leader appends the commands that wait; another server forwards them."""
        super()._checkCommandsToApply()

    def change_in(self, command: bytes) -> Any:
        """The change of members that a command asks for, or None."""
        return super()._SyncObj__parseChangeClusterRequest(command)

    def allows_change(self, change: Any) -> bool:
        """Whether the leader may append a command for which ``change_in`` returned ``change``."""
        return bool(super()._SyncObj__changeCluster(change))

    # -- the library's private methods, which call the hooks ----------------------------------------------------

    def _onTick(self, timeToWait: float = 0.0) -> None:
        self.tick(timeToWait)

    def _SyncObj__onMessageReceived(self, node: Any, message: dict[str, Any]) -> None:
        self.receive(node, message)

    def _SyncObj__onNodeDisconnected(self, node: Any) -> None:
        self.disconnected(node)

    def _SyncObj__sendAppendEntries(self) -> None:
        self.send_entries()

    def _checkCommandsToApply(self) -> None:
        self.append_commands()

    def _SyncObj__parseChangeClusterRequest(self, command: bytes) -> Any:
        return self.change_in(command)

    def _SyncObj__changeCluster(self, request: Any) -> bool:
        return self.allows_change(request)

    def _SyncObj__getEntries(self, fromIDx: int, count: int | None = None, maxSizeBytes: int | None = None) -> Any:
        # The library removes the entries that this call finds after the first entry of a message.
        if self.keeps_tail and count is None and maxSizeBytes is None:
            count = 1
        return super()._SyncObj__getEntries(fromIDx, count, maxSizeBytes)


class _ResolvedNode(TCPNode):  # type: ignore[misc]  # the library is not typed
    """Equals the library's node with that address, but its ``ip`` does not wait for a name server."""

    def __init__(self, address: str) -> None:
        super().__init__(address)
        self.host_address = HostAddress(self.host, lambda: TCPNode(address).ip)  # the library caches its answers

    @property
    def ip(self) -> str | None:
        return self.host_address.get()


class LibraryTransport(TCPTransport):  # type: ignore[misc]  # the library is not typed
    """The library's connections between servers."""

    def __init__(self, syncObj: Any, selfNode: Any, otherNodes: Any) -> None:
        self.resolved_nodes: dict[str, _ResolvedNode] = {}  # by address
        super().__init__(syncObj, selfNode, otherNodes)

    @property
    def term(self) -> int:
        return int(self._syncObj.raftCurrentTerm)

    @property
    def is_follower(self) -> bool:
        return bool(self._selfIsReadonlyNode)

    @property
    def nodes(self) -> Collection[Any]:
        """The servers to which a connection is kept."""
        return frozenset(self._nodes)

    def connection_to(self, node: Any) -> Any:
        return self._connections.get(node)

    def connecting_since_s(self, node: Any) -> float | None:
        """When the attempt to connect began, by ``monotonic``; None if none is under way."""
        connection = self.connection_to(node)
        if connection is None or connection.state != CONNECTION_STATE.CONNECTING:
            return None
        return float(self._lastConnectAttempt.get(node, float("inf")))

    def is_stranger(self, connection: Any) -> bool:
        """Whether the peer of an incoming connection has not identified itself yet."""
        return connection in self._unknownConnections

    def make_follower(self, node: Any) -> None:
        self._nodes.discard(node)
        self._nodeAddrToNode.pop(node.address, None)
        self._readonlyNodes.add(node)

    def create_listener(self, host: str, port: str) -> None:
        """Gives a follower a listener, which the library creates only for voters. ``bind_listener`` opens it."""
        conf = self._syncObj.conf
        self._server = TcpServer(
            self._syncObj._poller,
            host,
            port,
            onNewConnection=self._onNewIncomingConnection,
            sendBufferSize=conf.sendBufferSize,
            recvBufferSize=conf.recvBufferSize,
            connectionTimeout=conf.connectionTimeout,
        )

    @property
    def listener_is_closed(self) -> bool:
        return bool(self.ready and self._server is not None and self._server._TcpServer__state != SERVER_STATE.BINDED)

    def bind_listener(self) -> None:
        """:raises OSError: the port cannot be opened."""
        try:
            self._server.bind()
        except OSError:
            self._server.unbind()
            raise

    # -- hooks: each does what the library does, until a subclass overrides it ----------------------------------

    def tick(self) -> None:
        super()._onTick()

    def accepted(self, connection: Any) -> None:
        super()._onNewIncomingConnection(connection)

    def receive_from_stranger(self, connection: Any, message: Any) -> None:
        super()._onIncomingMessageReceived(connection, message)

    # -- the library's private methods, which call the hooks ----------------------------------------------------

    def _onTick(self) -> None:
        self.tick()

    def _onNewIncomingConnection(self, conn: Any) -> None:
        self.accepted(conn)

    def _onIncomingMessageReceived(self, conn: Any, message: Any) -> None:
        self.receive_from_stranger(conn, message)

    def _connectIfNecessarySingle(self, node: Any) -> bool:
        connection = self._connections.get(node)
        if connection is not None and connection.state == CONNECTION_STATE.DISCONNECTED and self._shouldConnect(node):
            if node.address not in self.resolved_nodes:
                self.resolved_nodes[node.address] = _ResolvedNode(node.address)
            node = self.resolved_nodes[node.address]
            if node.ip is None:
                return False
        return bool(super()._connectIfNecessarySingle(node))


def check_reads(connection: Any, acceptable: Callable[[bytes], bool]) -> None:
    """After each read, the connection is closed unless the bytes that it holds unparsed are ``acceptable``."""
    read = connection._TcpConnection__processRead

    def checked() -> bool:
        continues: bool = read()
        if acceptable(connection._TcpConnection__readBuffer):
            return continues
        connection.disconnect()
        return False

    connection._TcpConnection__processRead = checked


def execute(address: str, words: list[str], timeout_s: float, prepare: Callable[[Any], None]) -> Any:
    """The answer of the server at ``address`` to a command; None if there is none.

    :param prepare: is given the connection before it is used.
    """
    utility = TcpUtility(timeout=timeout_s)
    prepare(utility._TcpUtility__connection)
    with contextlib.suppress(UtilityException, OSError):
        return utility.executeCommand(address, words)
    return None
