"""The transport contract: callbacks in, buffers out.

A transport moves bytes between two processes and knows nothing of frames. The receiver (core's codec) supplies the
buffer for the next bytes, so a 4 MiB body is received where it is needed. Everything here is called on the event loop's
thread; nothing here blocks.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol, TypeAlias

from sheepdog.contracts.access import AccessPolicy
from sheepdog.model.identity import Identity

Buffer: TypeAlias = bytes | bytearray | memoryview
"""Borrowed bytes. A memoryview is C-contiguous."""

Address: TypeAlias = str
"""``host:port`` or ``[v6]:port``, or ``unix:/path`` for a Unix socket."""


class Receiver(Protocol):
    """The handler that core gives a transport for each connection. Calls never overlap.

    A receiver may also have a method ``finished()``, to support half-closed connections. A transport that can detect
    the end of input calls it once, after all bytes, and keeps the connection open until the receiver closes the
    channel. Otherwise the end of input closes the connection.
    """

    def get_buffer(self, size_hint: int) -> memoryview:
        """A writable, non-empty buffer for the next bytes. Valid until the next ``buffer_updated``."""

    def buffer_updated(self, count: int) -> None:
        """Reports ``count`` (>= 1) new bytes in the buffer that ``get_buffer`` returned last. Never raises."""

    def closed(self, error: Exception | None) -> None:
        """Reports the end of the connection. It is the last call, and is made once. ``None`` means a clean close."""

    def writable(self) -> None:
        """Reports that a congested channel has drained below its low-water mark."""


class Channel(ABC):
    """One connection, as core sees it."""

    @abstractmethod
    def write(self, buffers: Sequence[Buffer]) -> None:
        """Queues the buffers in order, as if concatenated. Never blocks or raises, and does nothing once closed.

        The channel owns each buffer until it is sent, so the caller must not change them.
        """

    @property
    @abstractmethod
    def congested(self) -> bool:
        """Whether the queue is above its high-water mark. Core then stops reading the requests that fill it."""

    @abstractmethod
    def pause_reading(self) -> None:
        """Suspends ``buffer_updated`` until ``resume_reading``. Repeating it is harmless."""

    @abstractmethod
    def resume_reading(self) -> None:
        """Resumes delivery, starting with the bytes that arrived meanwhile. Harmless if not paused."""

    @abstractmethod
    def close(self) -> None:
        """Closes after all queued data is sent. ``closed(None)`` follows later, not from inside this call."""

    @abstractmethod
    def abort(self) -> None:
        """Closes at once, and drops the queued data. ``closed(...)`` follows later, not from inside this call."""

    @property
    @abstractmethod
    def remote(self) -> Address:
        """The other side, for logs."""

    @property
    @abstractmethod
    def local(self) -> Address:
        """This side, for logs."""

    def is_there(self) -> bool:
        """Whether the peer was certainly alive within the last few seconds.

        If that is unknown, the transport probes the peer's host, which confirms or resets the connection. Ask again
        soon.
        """
        return True

    @property
    def identity(self) -> Identity | None:
        """The authenticated identity of the peer, which decides what it may do.

        ``None`` means that the transport does not authenticate, and the peer may do everything. It never changes.
        """
        return None


Accept: TypeAlias = Callable[[Channel], Receiver]
"""Makes the receiver of a new connection. Called once for each, on the event loop."""


class Listener(ABC):
    """A listening socket. Connections already accepted outlive it."""

    @property
    @abstractmethod
    def addresses(self) -> tuple[Address, ...]:
        """Where it listens, with the real port when port 0 was asked for."""

    @abstractmethod
    async def aclose(self) -> None:
        """Stops accepting."""


@dataclass(frozen=True, slots=True)
class Proof:
    """The credentials with which a transport authenticates its connections.

    :param certificate: the path of this node's certificate.
    :param due_s: when it should be renewed, in seconds since 1970.
    :param ends_s: when it expires.
    :param needed: whether clients on other hosts must present a certificate.
    :param issuer: the name of the issuing authority.
    :param key: the entry that would revoke it in a revocation list.
    :param authority: the path of the authority with which the node renews it; empty if it does not.
    """

    certificate: str
    due_s: float
    ends_s: float
    needed: bool = True
    issuer: str = ""
    key: str = ""
    authority: str = ""


class Transport(ABC):
    """Makes connections. Used inside one running event loop."""

    @property
    def proof(self) -> Proof | None:
        """The transport's current credentials, or ``None`` if it uses none."""
        return None

    @property
    def for_front_ends(self) -> Transport:
        """The transport for front ends, which bring their own protocols and encryption."""
        return self

    def enforce(self, policy: AccessPolicy) -> None:
        """Makes the transport apply the node's policy. Called once, before any connection."""

    def sharing_ports(self) -> Transport:
        """Returns a transport that shares its ports with other processes; the kernel distributes connections.

        Close it separately. One that cannot share ports returns itself, and a second process then fails to bind.
        """
        return self

    @abstractmethod
    async def connect(self, address: Address, make_receiver: Accept) -> Channel:
        """Opens a connection, and calls ``make_receiver(channel)`` for the receiver of its bytes.

        The caller sets the deadline. A cancelled call leaves nothing open.

        :raises TransportError: refused, unreachable or not understood.
        """

    @abstractmethod
    async def listen(self, address: Address, accept: Accept) -> Listener:
        """Listens, and calls ``accept(channel)`` for the receiver of each new connection.

        :raises TransportError: the address is in use or cannot be bound.
        """

    async def aclose(self) -> None:
        """Closes everything that this transport opened. Called once, at the end."""
