"""The listening side, which creates a connection for each accepted channel and keeps track of them."""

from __future__ import annotations

from collections.abc import Callable

from sheepdog.contracts.transport import Channel
from sheepdog.daemon.data.requests.client_access import Inodes
from sheepdog.daemon.data.requests.connection import AppliedLog, ClientConnection
from sheepdog.daemon.data.requests.dispatch import Dispatcher
from sheepdog.daemon.data.runtime.batcher import Batcher

WIDE_MAX = 64  # clients with a wide receive buffer, of 1 MiB each


class Server:
    """The connections of one sheep."""

    def __init__(
        self, dispatcher: Dispatcher, batcher: Batcher, abandoned: Callable[[AppliedLog], None], inodes: Inodes
    ) -> None:
        """
        :param abandoned: gets the log of applied changes when another sheep's connection breaks.
        :param inodes: for the access check, which looks at the inodes of a client's volumes.
        """
        self.inodes = inodes
        self._abandoned = abandoned
        self.gone: list[Callable[[ClientConnection], None]] = []  # told when a connection has ended
        self.dispatcher = dispatcher
        self.batcher = batcher
        self.state = dispatcher.state
        self.connections: dict[ClientConnection, None] = {}  # a stop closes them in this order, as a seed needs
        self._wide: set[ClientConnection] = set()
        self.accepted = 0  # connections so far

    def accept(self, channel: Channel) -> ClientConnection:
        """The receiver for a new connection."""
        self.accepted += 1
        connection = ClientConnection(self, channel)
        self.connections[connection] = None
        return connection

    def widen(self, connection: ClientConnection) -> None:
        """Gives a client's connection a larger receive buffer, unless too many have one."""
        if len(self._wide) < WIDE_MAX:
            self._wide.add(connection)
            connection.decoder.widen()

    def closed(self, connection: ClientConnection) -> None:
        """Forgets a connection that has closed, and tells the listeners."""
        with self.batcher:
            self.connections.pop(connection, None)
            self._wide.discard(connection)
            for tell in self.gone:
                tell(connection)
            if connection.applied:
                self._abandoned(connection.applied)

    def close(self) -> None:
        """Closes every connection after it has sent its queued output."""
        for connection in list(self.connections):
            connection.channel.close()
