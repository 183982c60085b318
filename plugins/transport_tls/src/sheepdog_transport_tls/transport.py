"""TLS over the built-in transport, and plain connections beside it at the same port.

The first byte distinguishes them: a TLS handshake begins with 0x16, and a request of the classic protocol with its
version, which is never that. Plain connections are for clients on the same host: over loopback, from the address that
they connect to, or through a Unix socket. A plain client from elsewhere is a *stranger*, which core refuses with an
error that tools of any release understand. With ``--local-access socket`` every plain TCP client is a stranger.

Unfinished handshakes and the connections of strangers are limited in number and in time.

A peer is identified by the authority and the role in its certificate, never by a host name or an address.
"""

from __future__ import annotations

import ipaddress
import logging
import ssl
from collections.abc import Callable, Sequence

from sheepdog.api import (
    Accept,
    AccessPolicy,
    Address,
    Buffer,
    Channel,
    Credentials,
    Handshakes,
    Identity,
    Listener,
    NoTls,
    NotTrusted,
    Proof,
    Receiver,
    Role,
    TcpTransport,
    TlsChannel,
    Transport,
    TransportError,
    connect_tls,
)

logger = logging.getLogger(__name__)

HANDSHAKE = 0x16  # the first byte of TLS
FIRST_BYTES = 4096  # of the first receive


class SecureTransport(Transport):
    """A transport whose peers must have a certificate or be on this host."""

    def __init__(self, credentials: Credentials, *, plain_anywhere: bool = False) -> None:
        """:param plain_anywhere: also accept and contact peers that do not use TLS.

        :raises TransportError: the certificate is not that of a sheep.
        """
        identity = credentials.identity
        if identity is None or identity.role is not Role.NODE:
            found = "names no role" if identity is None else f"is that of a {identity.role.value}"
            raise TransportError(
                f"the certificate {credentials.certificate} {found}, and a sheep needs one of a node: "
                "dog cluster certificate node FILE"
            )
        self._credentials = credentials
        self._plain_anywhere = plain_anywhere
        self._inner = TcpTransport()
        self._policy = AccessPolicy()
        self._handshakes = Handshakes()

    def enforce(self, policy: AccessPolicy) -> None:
        self._policy = policy
        policy.certificate_files[self._credentials.files] = None

    @property
    def proof(self) -> Proof:
        credentials = self._credentials
        credentials.refresh()
        return Proof(
            credentials.certificate,
            credentials.due_s,
            credentials.ends_s,
            not self._plain_anywhere,
            credentials.issuer,
            credentials.key,
            credentials.authority_file or "",
        )

    @property
    def for_front_ends(self) -> Transport:
        return self._inner

    async def connect(self, address: Address, make_receiver: Accept) -> Channel:
        if address.startswith("unix:"):
            return await self._inner.connect(address, make_receiver)

        def check(channel: Channel) -> Receiver:
            if channel.identity is None or channel.identity.role is not Role.NODE:
                raise NotTrusted(
                    f"{address} has the certificate of {channel.identity or 'an unknown identity'}, not of a node"
                )
            return make_receiver(channel)

        try:
            return await connect_tls(self._inner, address, check, self._credentials.client(), policy=self._policy)
        except NoTls:
            if not self._plain_anywhere:
                raise
        return await self._inner.connect(address, make_receiver)

    async def listen(self, address: Address, accept: Accept) -> Listener:
        if address.startswith("unix:"):
            return await self._inner.listen(address, accept)

        def connected(plain: Channel) -> Receiver:
            if not self._trusted(plain):  # a classic client on this host may connect long before its first request
                self._handshakes.begin(plain)

            def choose(first_byte: int) -> Receiver:
                return self._secure(plain, accept) if first_byte == HANDSHAKE else accept(self._served(plain))

            return _FirstByte(choose, lambda: self._handshakes.end(plain))

        return await self._inner.listen(address, connected)

    async def aclose(self) -> None:
        await self._inner.aclose()

    def _secure(self, plain: Channel, accept: Accept) -> TlsChannel:
        def check(channel: Channel) -> Receiver:
            if channel.identity is None:
                raise NotTrusted(f"the certificate of {channel.remote} names no role")
            self._handshakes.end(plain)
            return accept(channel)

        self._handshakes.begin(plain)
        context = self._credentials.server()
        return TlsChannel(plain, context, check, server_side=True, failed=_refused, policy=self._policy)

    def _trusted(self, plain: Channel) -> bool:
        """Whether the connection may do everything without TLS."""
        return not self._policy.sockets_only and (self._plain_anywhere or same_host(plain.remote, plain.local))

    def _served(self, plain: Channel) -> Channel:
        """The channel that core gets for a plain connection: itself if it is trusted, and else a stranger's."""
        if self._trusted(plain):
            self._handshakes.end(plain)
            return plain
        why = "local access is by Unix socket" if same_host(plain.remote, plain.local) else "is on another host"
        logger.warning("client=%s does not use TLS and %s: refused", plain.remote, why)
        self._handshakes.begin(plain)
        return StrangerChannel(plain)


def _refused(error: Exception) -> None:
    if isinstance(error, NotTrusted) or isinstance(error.__cause__, ssl.SSLError):
        logger.warning("connection refused: %s", error)
    else:  # such as a probe that was given up while the network was down
        logger.debug("a connection ended during its handshake: %s", error)


def same_host(remote: Address, local: Address) -> bool:
    """Whether both ends of a TCP connection are on this host.

    A packet that comes from outside with an address of this host is dropped by its kernel.
    """
    there, here = (
        ipaddress.ip_address(address.rpartition(":")[0].strip("[]").partition("%")[0]) for address in (remote, local)
    )
    mapped = there.ipv4_mapped if isinstance(there, ipaddress.IPv6Address) else None
    return there == here or there.is_loopback or (mapped is not None and mapped.is_loopback)


class _FirstByte:
    """Receives the first byte of a new connection, chooses the real receiver by it, and then forwards to that."""

    def __init__(self, choose: Callable[[int], Receiver], ended: Callable[[], None]) -> None:
        self._choose = choose
        self._ended = ended
        self._first = memoryview(bytearray(FIRST_BYTES))
        self._receiver: Receiver | None = None

    def get_buffer(self, size_hint: int) -> memoryview:
        return self._first if self._receiver is None else self._receiver.get_buffer(size_hint)

    def buffer_updated(self, count: int) -> None:
        if self._receiver is not None:
            self._receiver.buffer_updated(count)
            return
        data, self._first = self._first[:count], memoryview(b"")
        receiver = self._receiver = self._choose(data[0])
        while data:
            target = receiver.get_buffer(len(data))
            taken = min(len(target), len(data))
            target[:taken] = data[:taken]
            receiver.buffer_updated(taken)
            data = data[taken:]

    @property
    def finished(self) -> Callable[[], None]:
        """Exists only if the real receiver has it, as the contract requires."""
        finished: Callable[[], None] = getattr(self._receiver, "finished")  # noqa: B009  not in the protocol
        return finished

    def closed(self, error: Exception | None) -> None:
        self._ended()
        if self._receiver is not None:
            self._receiver.closed(error)

    def writable(self) -> None:
        if self._receiver is not None:
            self._receiver.writable()


class StrangerChannel(Channel):
    """A plain connection whose peer has no permissions."""

    def __init__(self, plain: Channel) -> None:
        self._plain = plain

    @property
    def identity(self) -> Identity:
        return Identity(Role.STRANGER)

    def write(self, buffers: Sequence[Buffer]) -> None:
        self._plain.write(buffers)

    @property
    def congested(self) -> bool:
        return self._plain.congested

    def is_there(self) -> bool:
        return self._plain.is_there()

    def pause_reading(self) -> None:
        self._plain.pause_reading()

    def resume_reading(self) -> None:
        self._plain.resume_reading()

    def close(self) -> None:
        self._plain.close()

    def abort(self) -> None:
        self._plain.abort()

    @property
    def remote(self) -> Address:
        return self._plain.remote

    @property
    def local(self) -> Address:
        return self._plain.local
