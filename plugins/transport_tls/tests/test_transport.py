"""The contract of transports, and who is told apart from whom."""

from __future__ import annotations

import anyio
import pytest

from sheepdog.api import Identity, Role, TcpTransport, TransportError
from sheepdog.plugins import make_transport
from sheepdog.testing.kits.transport import RecordingReceiver, TransportKit, until
from sheepdog_transport_tls.transport import SecureTransport, same_host

from .conftest import CLIENT, NODE, Certificates


class TestKit(TransportKit):
    """On the loop of a real sheep. The tests of core run the kit on TLS channels with each loop."""

    large_bytes = 1024 * 1024
    flood_bytes_max = 32 * 1024 * 1024

    @pytest.fixture
    def anyio_backend(self):
        return "asyncio", {"use_uvloop": True}

    @pytest.fixture
    async def transport(self, anyio_backend, certificates):
        transport = SecureTransport(certificates.credentials(NODE))
        yield transport
        await transport.aclose()


class TestWho:
    """On one event loop: what differs is in the transport below."""

    @pytest.fixture
    def anyio_backend(self):
        return "asyncio", {"use_uvloop": True}

    @pytest.fixture
    async def transport(self, anyio_backend, certificates):
        transport = make_transport(f"tls:cert={certificates.issue(NODE)}")
        yield transport
        await transport.aclose()

    async def _listen(self, transport):
        receivers = []

        def accept(channel):
            receivers.append(RecordingReceiver(channel))
            return receivers[-1]

        listener = await transport.listen("127.0.0.1:0", accept)
        return listener.addresses[0], receivers

    @pytest.mark.anyio
    async def test_both_know_each_other(self, transport):
        """Each end of a connection between sheep is told the other's role and name."""
        address, receivers = await self._listen(transport)

        with anyio.fail_after(10):
            channel = await transport.connect(address, RecordingReceiver)
            await until(lambda: receivers, "the connection")

        assert channel.identity == receivers[0].channel.identity == NODE

    @pytest.mark.anyio
    async def test_plain_from_here(self, transport):
        """A classic client on the same host is served at the same port, and nothing is asked of him."""
        address, receivers = await self._listen(transport)
        plain = TcpTransport()

        channel = await plain.connect(address, RecordingReceiver)
        channel.write([b"\x02 and more"])
        await until(lambda: receivers and receivers[0].data == b"\x02 and more", "the first bytes")

        assert receivers[0].channel.identity is None
        await plain.aclose()

    @pytest.mark.anyio
    async def test_plain_from_elsewhere(self, transport, monkeypatch):
        """A plain connection from another host reaches core as that of a stranger."""
        monkeypatch.setattr("sheepdog_transport_tls.transport.same_host", lambda remote, local: False)
        address, receivers = await self._listen(transport)
        plain = TcpTransport()

        channel = await plain.connect(address, RecordingReceiver)
        channel.write([b"\x02"])
        await until(lambda: receivers, "the connection")

        assert receivers[0].channel.identity == Identity(Role.STRANGER)
        await plain.aclose()

    @pytest.mark.anyio
    async def test_foreign_authority(self, transport, tmp_path):
        """Sheep of two clusters do not talk, whichever calls: the caller is told why."""
        address, receivers = await self._listen(transport)
        (tmp_path / "foreign").mkdir()
        other = SecureTransport(Certificates(tmp_path / "foreign").credentials(NODE))

        with (
            anyio.fail_after(10),
            pytest.raises(TransportError, match="not issued by the authority that is trusted here"),
        ):
            await other.connect(address, RecordingReceiver)

        assert receivers == []
        await other.aclose()

    @pytest.mark.anyio
    async def test_only_nodes_are_served_from(self, transport, certificates):
        """A certificate of a client does not make a sheep."""
        with pytest.raises(TransportError, match=r"is that of a client.*dog cluster certificate node"):
            SecureTransport(certificates.credentials(CLIENT))

    @pytest.mark.anyio
    async def test_tcp_sheep(self, certificates):
        """With plain=anywhere a sheep without TLS is spoken to as it wants it, and without that not at all."""
        tcp = TcpTransport()
        tried = []

        class Classic(RecordingReceiver):
            def buffer_updated(self, count):
                if bytes(self._buffer[:1]) == b"\x16":  # no length that a request can have
                    tried.append(count)
                    self.channel.abort()
                super().buffer_updated(count)

        listener = await tcp.listen("127.0.0.1:0", Classic)
        strict = SecureTransport(certificates.credentials(NODE))
        changing = SecureTransport(certificates.credentials(NODE), plain_anywhere=True)

        with anyio.fail_after(10), pytest.raises(TransportError):
            await strict.connect(listener.addresses[0], RecordingReceiver)
        with anyio.fail_after(10):
            channel = await changing.connect(listener.addresses[0], RecordingReceiver)

        assert channel.identity is None
        assert len(tried) == 2
        for transport in (strict, changing, tcp):
            await transport.aclose()

    @pytest.mark.anyio
    async def test_renewed(self, transport, certificates):
        """A new certificate is used for the next connection, and existing connections stay open."""
        address, receivers = await self._listen(transport)
        former = await transport.connect(address, RecordingReceiver)
        await until(lambda: receivers, "the first connection")
        ends_s = transport.proof.ends_s

        certificates.issue(Identity(Role.NODE, "renewed"), name="node", days=500)
        await transport.connect(address, RecordingReceiver)
        await until(lambda: len(receivers) == 2, "the second connection")
        former.write([b"still here"])
        await until(lambda: receivers[0].data == b"still here", "data of the first connection")

        assert receivers[1].channel.identity.name == "renewed"
        assert transport.proof.ends_s > ends_s


@pytest.mark.parametrize(
    ("remote", "local", "same"),
    [
        ("127.0.0.1:5", "127.0.0.1:7000", True),
        ("10.0.0.1:5", "10.0.0.1:7000", True),
        ("10.0.0.2:5", "10.0.0.1:7000", False),
        ("[::1]:5", "[::1]:7000", True),
        ("[::ffff:127.0.0.1]:5", "[::ffff:127.0.0.1]:7000", True),
        ("[fe80::2%eth0]:5", "[fe80::1%eth0]:7000", False),
    ],
)
def test_same_host(remote, local, same):
    """Both ends are here if the other one is loopback, or our own address."""
    assert same_host(remote, local) is same
