"""TLS between a channel and its receiver: the transport's promises hold, and strangers are refused."""

import datetime
import ipaddress
import random
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from unittest.mock import Mock

import anyio
import anyio.lowlevel
import pytest

from sheepdog.client.tls import TlsSocket
from sheepdog.errors import TransportError
from sheepdog.testing.kits.transport import ASYNCIO, UVLOOP, RecordingReceiver, Server, TransportKit, noise, until
from sheepdog.toolkit.net.tcp import TcpTransport
from sheepdog.toolkit.net.tls import RECEIVE_BYTES, RECORD_BYTES, TURN_BYTES, Switch, TlsChannel, TlsTransport


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    """A certificate for 127.0.0.1 that is its own authority: (certificate file, key file)."""
    x509 = pytest.importorskip("cryptography.x509")
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.oid.NameOID.COMMON_NAME, "127.0.0.1")])
    start = datetime.datetime(2020, 1, 1)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(start)
        .not_valid_after(datetime.datetime(2120, 1, 1))
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), True)
        .sign(key, hashes.SHA256())
    )
    directory = tmp_path_factory.mktemp("tls")
    (directory / "cert.pem").write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    (directory / "key.pem").write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    return str(directory / "cert.pem"), str(directory / "key.pem")


@pytest.fixture
def server_context(certificates):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*certificates)
    return context


@pytest.fixture
def client_context(certificates):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(certificates[0])
    return context


class TestTls(TransportKit):
    large_bytes = 1024 * 1024
    flood_bytes_max = 32 * 1024 * 1024

    @pytest.fixture
    async def transport(self, anyio_backend, client_context, server_context):
        transport = TlsTransport(TcpTransport(), client_context, server_context)
        yield transport
        await transport.aclose()

    async def test_stranger_is_refused(self, transport, listen_address, server_context):
        """A client that does not trust the certificate gets a TransportError; the server makes no receiver for it."""
        server = await self.serve(transport, listen_address)
        stranger = TlsTransport(TcpTransport(), ssl.create_default_context(), None)

        with anyio.fail_after(10), pytest.raises(TransportError, match="certificate"):
            await stranger.connect(server.address, RecordingReceiver)

        await stranger.aclose()
        await self.connect(transport, server)
        await until(lambda: server.receivers, "the good connection")
        assert len(server.receivers) == 1

    async def test_plain_client_is_refused(self, transport, listen_address):
        """A client that does not speak TLS is disconnected, and reaches no receiver."""
        server = await self.serve(transport, listen_address)
        plain = TcpTransport()
        client = await self.connect(plain, server)

        client.channel.write([b"GET / HTTP/1.0\r\n\r\n"])

        await until(lambda: client.ended, "the end")
        assert server.receivers == []
        await plain.aclose()

    async def test_records_arrive_together(self, transport, listen_address):
        """Records that have come while the receiver was busy reach it in one call, and the end comes after them."""
        server = await self.serve(transport, listen_address)
        client = await self.connect(transport, server)
        await until(lambda: server.receivers, "the connection")
        (receiver,) = server.receivers
        receiver.on_data = lambda _: receiver.channel.pause_reading()

        for part in range(5):
            client.channel.write([bytes([part]) * 1000])
        client.channel.close()
        await until(lambda: receiver.data, "the first bytes")
        await anyio.sleep(0.05)
        assert not receiver.ended, "the receiver has paused"
        receiver.on_data = None
        receiver.channel.resume_reading()
        await until(lambda: receiver.ended, "the end")

        assert receiver.data == b"".join(bytes([part]) * 1000 for part in range(5))
        assert receiver.updates <= 2 and receiver.errors == [None] and not receiver.faults

    async def test_cut_off(self, transport, listen_address, client_context):
        """An end of the stream without TLS's close_notify is reported as an error."""
        server = await self.serve(transport, listen_address)
        tcp = TcpTransport()
        receivers = []

        def accept(channel):
            receivers.append(RecordingReceiver(channel))
            return receivers[0]

        plain = await tcp.connect(
            server.address,
            lambda plain: TlsChannel(plain, client_context, accept, server_side=False, server_hostname="127.0.0.1"),
        )
        await until(lambda: receivers and server.receivers, "the handshake")
        plain.close()

        await until(lambda: server.receivers[0].ended, "the end")
        (error,) = server.receivers[0].errors
        assert isinstance(error, TransportError)
        await tcp.aclose()

    async def test_upgrade_in_mid_stream(self, anyio_backend, listen_address, client_context, server_context):
        """After some plain talk both sides switch to TLS on the same connection."""
        tcp = TcpTransport()
        upgraded = []

        def upgrade(switch, channel, context, **how):
            def accept(tls):
                upgraded.append(RecordingReceiver(tls))
                return upgraded[-1]

            switch.receiver = TlsChannel(channel, context, accept, **how)

        def accept_plain(channel):
            receiver = RecordingReceiver(channel)
            switch = Switch(receiver)

            def starttls(piece):
                channel.write([b"go ahead"])
                upgrade(switch, channel, server_context, server_side=True)

            receiver.on_data = starttls
            return switch

        def make_plain(channel):
            receiver = RecordingReceiver(channel)
            switch = Switch(receiver)

            def go(piece):
                assert piece == b"go ahead"
                upgrade(switch, channel, client_context, server_side=False, server_hostname="127.0.0.1")

            receiver.on_data = go
            return switch

        listener = await tcp.listen(listen_address, accept_plain)
        channel = await tcp.connect(listener.addresses[0], make_plain)
        channel.write([b"starttls?"])
        await until(lambda: len(upgraded) == 2, "both handshakes")

        for receiver in upgraded:
            receiver.channel.write([noise(100_000)])

        await until(lambda: all(len(receiver.data) == 100_000 for receiver in upgraded), "the data")
        assert all(receiver.data == noise(100_000) for receiver in upgraded)
        upgraded[0].channel.close()
        await until(lambda: all(receiver.ended for receiver in upgraded), "the ends")
        assert [receiver.errors for receiver in upgraded] == [[None], [None]]
        await tcp.aclose()


LARGE = noise(3 * TURN_BYTES)


@pytest.mark.anyio
class TestTurns:
    """Large writes, which another thread encrypts and sends."""

    @pytest.fixture(params=[ASYNCIO, UVLOOP])
    def anyio_backend(self, request):
        return request.param

    @pytest.fixture
    async def pair(self, anyio_backend, client_context, server_context):
        """The receivers at both ends of a connection."""
        transport, server, clients = TlsTransport(TcpTransport(), client_context, server_context), Server(), Server()
        server.listener = await transport.listen("127.0.0.1:0", server.accept)
        await transport.connect(server.address, clients.accept)
        await until(lambda: server.receivers, "the connection")
        yield clients.receivers[0], server.receivers[0]
        await transport.aclose()
        assert all(len(one.errors) == 1 and not one.faults for one in (*clients.receivers, *server.receivers))

    @pytest.fixture
    def gate(self, pair, monkeypatch):
        """Turns wait until it is set."""
        gate, turn = threading.Event(), TlsChannel._turn
        monkeypatch.setattr(TlsChannel, "_turn", lambda *arguments: gate.wait() and turn(*arguments))
        yield gate
        gate.set()

    async def test_events_wait_for_the_turn(self, pair, gate):
        """Nothing uses the session meanwhile. Later writes and the close follow in order."""
        ours, theirs = pair
        ours.channel.write([LARGE])
        ours.channel.write([b"small"])
        theirs.channel.write([b"answer"])
        await until(lambda: ours.channel._later, "the answer")
        assert ours.channel.congested and not ours.data

        gate.set()
        await until(lambda: ours.data, "the end of the turn")
        ours.channel.close()
        await until(lambda: theirs.ended, "the end")

        assert (ours.data, theirs.data == LARGE + b"small", theirs.errors) == (b"answer", True, [None])

    async def test_close_sends_everything(self, pair, gate):
        """A close during a turn comes after the bytes that still wait."""
        ours, theirs = pair
        ours.channel.write([LARGE])
        ours.channel.close()
        gate.set()
        await until(lambda: theirs.ended, "the end")

        assert (theirs.data == LARGE, theirs.errors) == (True, [None])

    async def test_end_waits_for_the_thread(self, pair, gate):
        """The caller may reuse its buffers after ``closed``, so the thread must have finished with them."""
        ours, theirs = pair
        ours.channel.write([LARGE])
        ours.channel.abort()
        await until(lambda: ours.channel._later, "the end of the plain channel")
        assert not ours.ended

        gate.set()
        await until(lambda: ours.ended and theirs.ended, "both ends")

        assert not theirs.data

    async def test_flood_during_a_turn_is_bounded(self, pair, gate):
        """The channel stops reading until the turn has ended."""
        ours, theirs = pair
        ours.channel.write([LARGE])
        for _ in range(30):
            theirs.channel.write([LARGE[:100_000]])
            await until(lambda: ours.channel._later, "the first bytes")
        await until(lambda: ours.channel._plain.paused, "the pause")
        assert ours.channel._later_bytes <= RECORD_BYTES + RECEIVE_BYTES

        gate.set()
        await until(lambda: len(ours.data) == 3_000_000, "the rest")

        assert ours.data == 30 * LARGE[:100_000]

    async def test_failed_turn_ends_the_connection(self, pair, monkeypatch):
        """A gap in the stream must not be followed by more data."""
        ours, theirs = pair
        monkeypatch.setattr(ours.channel, "_records", Mock(side_effect=MemoryError))
        ours.channel.write([LARGE])
        await until(lambda: ours.ended and theirs.ended, "both ends")

        assert isinstance(ours.errors[0], TransportError) and not theirs.data

    async def test_without_threads(self, pair, monkeypatch):
        """The event loop makes the turns if the process can start no thread."""
        ours, theirs = pair
        monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError))
        ours.channel.write([LARGE])
        await until(lambda: len(theirs.data) == len(LARGE), "the data")

        assert theirs.data == LARGE

    @pytest.mark.parametrize("seed", range(4))
    async def test_any_mix(self, pair, seed):
        """Both sides write, answer from inside their callbacks and pause. Each gets all bytes in order."""
        chance, sent = random.Random(seed), {one: bytearray() for one in pair}

        def write(end):
            starts = [chance.randrange(1000) for _ in range(chance.randrange(1, 4))]
            buffers = [LARGE[at : at + chance.choice((0, 48, 5000, 70_000, 300_000, 1_200_000))] for at in starts]
            sent[end] += b"".join(buffers)
            end.channel.write(buffers)

        def react(end, _):
            if len(sent[end]) < 8 << 20 and chance.random() < 0.1:
                write(end)
            if chance.random() < 0.1:
                end.channel.pause_reading()

        for end in pair:
            end.on_data = partial(react, end)
        for _ in range(200):
            chance.choice(pair).channel.resume_reading()
            if chance.random() < 0.05:
                write(chance.choice(pair))
            await anyio.lowlevel.checkpoint()
        for end in pair:
            end.on_data = None
            end.channel.resume_reading()
        await until(lambda: all(len(sent[one]) == len(other.data) for one, other in (pair, pair[::-1])), "all bytes")

        assert all(sent[one] == other.data for one, other in (pair, pair[::-1]))
        await until(lambda: not any(end.channel.congested for end in pair), "the end of the congestion")


@pytest.mark.parametrize("call", ["sendall", "recv_into"])
def test_a_broken_blocking_socket_leaves_another_alone(certificates, call):
    """OpenSSL keeps its errors for each thread, and not for each connection."""
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context(cafile=certificates[0])
    server.load_cert_chain(*certificates)
    client.verify_flags, client.sslsocket_class = ssl.VERIFY_DEFAULT, TlsSocket

    def connect():
        near, far = socket.socketpair()
        accepting = threads.submit(server.wrap_socket, far, server_side=True)
        ends = client.wrap_socket(near, server_hostname="127.0.0.1"), accepting.result()
        ends[1].sendall(b"1")
        assert ends[0].recv(1) == b"1"
        return map(stack.enter_context, ends)

    with ThreadPoolExecutor() as threads, ExitStack() as stack:
        (broken, gone), (healthy, _) = connect(), connect()
        gone.close()
        with suppress(OSError):
            getattr(broken, call)(bytearray(1))
        healthy.setblocking(False)

        with pytest.raises(ssl.SSLWantReadError):
            healthy.recv(1)
