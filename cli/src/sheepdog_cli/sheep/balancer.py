"""The supervisor's part in spreading clients over the sheep of a host (``sheepdog.toolkit.net.siblings``).

The supervisor listens, and gives each new connection to any sheep that works. That sheep hands it back with a key as
soon as the client has named its volume. The connection then goes to the sheep that has others with that key, or else to
the one with the fewest keys. No request passes through here.

Any sheep can serve any volume, so a wrong choice costs no data. But locks, I/O limits and the lease on a block map
belong to one sheep, and work as on a host with a single one only if it has all connections to the volume.
"""

from __future__ import annotations

import logging
import socket
from collections import deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field

from sheepdog.errors import TransportError
from sheepdog.toolkit.net import siblings
from sheepdog.toolkit.net.siblings import Message
from sheepdog.toolkit.net.streams import split_address
from sheepdog.toolkit.net.tcp import bind_tcp, bind_unix, sockaddr_text, unlinker

logger = logging.getLogger(__name__)

SILENT_S = 3 * siblings.REPORT_S  # then a sheep counts as hung
START_S = 30.0  # for so long clients wait for a sheep that starts with its host, or the first one would get them all
KEEP_S = 15.0  # a key outlasts its connections, because a client that reconnects may still have the volume's lock
KEYS_MAX = 2 * siblings.KEYS_MAX
WAITING_MAX = 16  # connections for one sheep, beyond those that its link holds
SECRETS_MAX = 1 << 16


class Bound:
    """The listening sockets of one address."""

    def __init__(self, address: str) -> None:
        """:raises TransportError: it cannot be bound."""
        host, port, path = split_address(address)
        self.sockets = bind_tcp(host, port) if path is None else [bind_unix(path)]
        self.addresses = [sockaddr_text(one.getsockname(), address) for one in self.sockets]
        self._unlink = None if path is None else unlinker(path)

    def close(self) -> None:
        for one in self.sockets:
            one.close()
        if self._unlink is not None:
            self._unlink()


@dataclass(eq=False)
class Link:
    """One process of a sheep.

    :param starting_until_s: until then it counts as serving, unless it has served already.
    :param keys: when it last had a connection with each, the oldest first.
    """

    end: socket.socket
    starting_until_s: float
    heard_s: float = float("-inf")
    serving: bool = False
    chosen: int = 0
    addresses: set[str] = field(default_factory=set)
    keys: dict[bytes, float] = field(default_factory=dict)
    outbox: deque[tuple[Message, socket.socket | None]] = field(default_factory=deque)

    def rank(self, now_s: float) -> int:
        """0 if it can serve a client, 1 if it only responds, 2 if it does not."""
        if now_s < self.starting_until_s:
            return 0
        return 2 if now_s - self.heard_s > SILENT_S else 0 if self.serving else 1

    @property
    def has_room(self) -> bool:
        return sum(connection is not None for _, connection in self.outbox) < WAITING_MAX

    def note(self, keys: Iterable[bytes], now_s: float) -> None:
        """It has connections with these keys. Those that it has not had for a while are forgotten."""
        for key in keys:
            self.keys.pop(key, None)
            self.keys[key] = now_s
        while self.keys and (len(self.keys) > KEYS_MAX or next(iter(self.keys.values())) < now_s - KEEP_S):
            del self.keys[next(iter(self.keys))]


class Balancer:
    """Never blocks. Its owner waits for ``readers`` and ``writers``, and then calls ``serve``."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._links: list[Link] = []
        self._bound: dict[str, Bound] = {}
        self._secrets: dict[bytes, bytes] = {}
        self._choices = 0

    def add(self, *, with_host: bool) -> socket.socket:
        """The other end of a new link. The link ends when that is closed.

        :param with_host: the sheep starts together with all others.
        """
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        ours.setblocking(False)
        link = Link(ours, self._now() + START_S if with_host else float("-inf"))
        link.outbox.extend(((siblings.SECRET, *pair), None) for pair in self._secrets.items())
        self._links.append(link)
        return theirs

    def close(self) -> None:
        """Nothing listens any more."""
        for link in tuple(self._links):
            self._remove(link)

    def readers(self) -> list[socket.socket]:
        listening = [bound for address, bound in self._bound.items() if self._takers(address)]
        return [link.end for link in self._links] + [one for bound in listening for one in bound.sockets]

    def writers(self) -> list[socket.socket]:
        return [link.end for link in self._links if link.outbox]

    def serve(self, readable: Collection[object]) -> None:
        """Does what can be done now. All links are read first, so that a choice uses whatever the sheep have said."""
        returned = [arrival for link in tuple(self._links) if link.end in readable for arrival in self._read(link)]
        for message, connection in returned:
            self._pass(message, connection, [link for link in self._links if link.has_room])
        for address, bound in self._bound.items():
            for listener, local in zip(bound.sockets, bound.addresses, strict=True):
                if listener in readable and (takers := self._takers(address)):
                    try:
                        connection, _ = listener.accept()
                    except OSError:
                        continue  # the client has gone
                    self._pass((siblings.CONNECTION, address, b"", local, b""), connection, takers)
        for link in self._links:
            self._write(link)

    def _takers(self, address: str) -> list[Link]:
        return [link for link in self._links if address in link.addresses and link.has_room]

    def _read(self, link: Link) -> list[tuple[Message, socket.socket]]:
        """Returns the connections that the sheep has handed back."""
        returned: list[tuple[Message, socket.socket]] = []
        while len(returned) < WAITING_MAX:
            try:
                message, connection = siblings.receive(link.end)
            except BlockingIOError:
                break
            if not message:
                self._remove(link)
                break
            link.heard_s = self._now()
            if connection is not None:
                returned.append((message, connection))
            else:
                self._hear(link, message)
        return returned

    def _hear(self, link: Link, message: Message) -> None:
        kind, *fields = message
        if kind == siblings.REPORT:
            link.serving, keys = fields
            link.note(keys, link.heard_s)
            if link.serving:
                link.starting_until_s = float("-inf")
        elif kind == siblings.LISTEN:
            self._listen(link, *fields)
        elif kind == siblings.CLOSE:
            self._unlisten(link, *fields)
        elif kind == siblings.SECRET:
            name, secret = fields
            self._secrets.pop(name, None)
            if secret and len(self._secrets) < SECRETS_MAX:
                self._secrets[name] = secret
            for other in self._links:  # also its sender, so that all end with the same after concurrent changes
                other.outbox.append((message, None))

    def _listen(self, link: Link, address: str) -> None:
        try:
            if address not in self._bound:
                self._bound[address] = Bound(address)
        except TransportError as error:
            link.outbox.append(((siblings.LISTENING, address, (), str(error)), None))
        else:
            link.addresses.add(address)
            link.outbox.append(((siblings.LISTENING, address, self._bound[address].addresses, ""), None))

    def _unlisten(self, link: Link, address: str) -> None:
        link.addresses.discard(address)
        if address in self._bound and not any(address in other.addresses for other in self._links):
            self._bound.pop(address).close()

    def _remove(self, link: Link) -> None:
        self._links.remove(link)
        for address in tuple(link.addresses):
            self._unlisten(link, address)
        for _, connection in link.outbox:
            if connection is not None:
                connection.close()
        link.end.close()

    def _pass(self, message: Message, connection: socket.socket, links: list[Link]) -> None:
        if not links:
            logger.warning("a client is disconnected, because no sheep takes its connection")
            connection.close()
            return
        now_s, key = self._now(), message[2]
        if key:
            link = min(links, key=lambda one: (one.rank(now_s), -one.keys.get(key, -1e18), len(one.keys), one.chosen))
            if key not in link.keys:
                link.chosen = self._choices = self._choices + 1
            link.note([key], now_s)
        else:
            link = min(links, key=lambda one: (one.rank(now_s), -one.heard_s))
        link.outbox.append((message, connection))
        self._write(link)

    def _write(self, link: Link) -> None:
        while link.outbox:
            message, connection = link.outbox[0]
            try:
                siblings.send(link.end, message, None if connection is None else connection.fileno())
            except BlockingIOError:
                return
            except OSError as error:
                if not isinstance(error, ConnectionError):  # else the sheep has ended, which the next read tells
                    logger.warning("a message to a sheep is lost: %s", error.strerror)
            link.outbox.popleft()
            if connection is not None:
                connection.close()
