"""The transport contract: callbacks in, buffers out.

A transport moves bytes between two processes and knows nothing of frames. The receiver (core's codec) hands out the
buffer that the next bytes land in, so a 4 MiB body is received where it is needed. Everything here is called on the
event loop's thread; nothing here blocks.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol, TypeAlias

from sheepdog.contracts.access import AccessPolicy
from sheepdog.model.identity import Identity

Buffer: TypeAlias = bytes | bytearray | memoryview
"""Bytes that are lent; a memoryview is C-contiguous."""

Address: TypeAlias = str
"""``host:port`` or ``[v6]:port``, or ``unix:/path`` for a Unix socket."""


class Receiver(Protocol):
    """What core gives a transport for each connection. Calls never overlap.

    One that has a method ``finished()`` besides can still answer when the other side sends nothing more: a transport
    that can tell this calls it once, after all bytes, and keeps the connection until the receiver closes the channel.
    Without that method, or with a transport that cannot tell, the end of what comes in ends the connection.
    """

    def get_buffer(self, size_hint: int) -> memoryview:
        """A writable, non-empty buffer for the next bytes. Valid until the next ``buffer_updated``."""

    def buffer_updated(self, count: int) -> None:
        """``count`` (>= 1) bytes are in the buffer that ``get_buffer`` returned last. Never raises."""

    def closed(self, error: Exception | None) -> None:
        """The connection is gone, exactly once, and nothing else follows. ``None`` means an orderly end."""

    def writable(self) -> None:
        """A channel that was congested has drained below its low-water mark."""


class Channel(ABC):
    """One connection, as core sees it."""

    @abstractmethod
    def write(self, buffers: Sequence[Buffer]) -> None:
        """Queue the buffers in order, as if joined. Never blocks, never raises; ignored after the end.

        The channel owns every buffer until it was sent: the caller must not change them any more.
        """

    @property
    @abstractmethod
    def congested(self) -> bool:
        """More than the high-water mark is queued. Core then stops reading from whoever causes the writes."""

    @abstractmethod
    def pause_reading(self) -> None:
        """No more ``buffer_updated`` until ``resume_reading``. Repeating it is harmless."""

    @abstractmethod
    def resume_reading(self) -> None:
        """What came meanwhile follows. Harmless for a channel that is not paused."""

    @abstractmethod
    def close(self) -> None:
        """End after everything queued was sent. ``closed(None)`` follows later, not from inside this call."""

    @abstractmethod
    def abort(self) -> None:
        """End now; what is queued is lost. ``closed(...)`` follows later, not from inside this call."""

    @property
    @abstractmethod
    def remote(self) -> Address:
        """The other side, for logs."""

    @property
    @abstractmethod
    def local(self) -> Address:
        """This side, for logs."""

    def is_there(self) -> bool:
        """Whether the other side was certainly there within the last few seconds (since API 1.1).

        Where that cannot be said, its host is asked, which either confirms the connection or ends it: ask again soon.
        """
        return True

    @property
    def identity(self) -> Identity | None:
        """Who the other side has proved to be, and so what it may do (since API 1.1).

        ``None``: the transport does not ask, and whoever is there may do everything. It never changes.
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
    """How a transport's connections prove who is at their ends (since API 1.1).

    :param certificate: path of the file with our own.
    :param due_s: from when on it should be renewed, in seconds since 1970.
    :param ends_s: when it runs out.
    :param needed: nobody from another host is served without one.
    :param issuer: the name of the authority that issued it (since API 1.2, as what follows).
    :param key: the entry of a revocation list that refuses it.
    :param authority: path of the authority with which the sheep renews it; empty if it does not.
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
        """What it asks for besides an address, as it is now; ``None`` if nothing (since API 1.1)."""
        return None

    @property
    def for_front_ends(self) -> Transport:
        """What front ends listen with: they have protocols of their own, also for encryption (since API 1.1)."""
        return self

    def enforce(self, policy: AccessPolicy) -> None:
        """From now on the transport goes by the sheep's policy. Called once, before any connection (since API 1.2)."""

    def sharing_ports(self) -> Transport:
        """One that listens where other processes of this host do, too: the kernel deals connections out among them.

        It is closed on its own. Where there is none this transport is returned, which refuses a second process (since
        API 1.1).
        """
        return self

    @abstractmethod
    async def connect(self, address: Address, make_receiver: Accept) -> Channel:
        """A connection is open; ``make_receiver(channel)`` was called and receives its bytes.

        The caller puts a deadline around it; cancelled, it leaves nothing open.

        :raises TransportError: refused, unreachable or not understood.
        """

    @abstractmethod
    async def listen(self, address: Address, accept: Accept) -> Listener:
        """``accept(channel)`` is called for each new connection and returns its receiver.

        :raises TransportError: the address is in use or cannot be bound.
        """

    async def aclose(self) -> None:
        """Everything this transport opened is closed. Called once, at the end."""
