"""The built-in transport on every event loop, TCP and Unix sockets."""

import os
import socket
import struct
from contextlib import suppress
from unittest.mock import Mock

import anyio
import pytest

from sheepdog.builtin.tcp import sheepdog_transport
from sheepdog.contracts.transport import Channel
from sheepdog.errors import TransportError
from sheepdog.testing.kits.transport import ASYNCIO, UVLOOP, RecordingReceiver, TransportKit, until
from sheepdog.toolkit.net import streams, tcp
from sheepdog.toolkit.net.streams import tune_socket
from sheepdog.toolkit.net.tcp import HIGH_WATER_BYTES, TcpTransport

TCP_REPAIR = 19  # of Linux; the socket module does not have it


class TestTcp(TransportKit):
    @pytest.fixture
    async def transport(self, anyio_backend):
        transport = sheepdog_transport()
        yield transport
        await transport.aclose()

    async def test_all_interfaces(self, transport):
        """Without a host it listens on every interface, on one port."""
        server = await self.serve(transport, ":0")
        ports = {address.rpartition(":")[2] for address in server.listener.addresses}
        (port,) = ports

        await transport.connect(f"127.0.0.1:{port}", RecordingReceiver)

        await until(lambda: server.receivers, "the connection")

    async def test_silent_host(self, transport, listen_address, monkeypatch):
        """Both sides use TCP keep-alive, and the connecting side also has a short timeout for acknowledgements."""
        made = []

        def recording(sock, *, outgoing):
            tune_socket(sock, outgoing=outgoing)
            alive = sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            made.append((outgoing, alive, sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)))

        for module in (streams, tcp):
            monkeypatch.setattr(module, "tune_socket", recording)
        server = await self.serve(transport, listen_address)

        await transport.connect(server.address, RecordingReceiver)
        await until(lambda: server.receivers, "the connection")

        assert sorted(made) == [(False, 1, 0), (True, 1, 10_000)]

    @pytest.mark.parametrize(
        ("default", "round_trip_us", "allowed", "chosen"),
        [
            (b"bbr", 100, (b"cubic", b"reno"), [b"cubic"]),
            (b"bbr", 100, (b"reno",), [b"reno"]),
            (b"bbr", 100, (), []),
            (b"bbr", 30_000, (b"cubic", b"reno"), []),
            (b"dctcp", 100, (b"cubic", b"reno"), []),
        ],
    )
    def test_no_bbr_within_a_site(self, default, round_trip_us, allowed, chosen):
        """Any other choice of congestion control stays, and so does BBR on a long path."""
        answers = {socket.TCP_CONGESTION: default.ljust(16, b"\0"), socket.TCP_INFO: struct.pack("68xI", round_trip_us)}
        made = []

        def setsockopt(level, option, value):
            if (level, option) == (socket.IPPROTO_TCP, socket.TCP_CONGESTION):
                if value not in allowed:
                    raise PermissionError
                made.append(value)

        tune_socket(Mock(getsockopt=lambda _, option, __: answers[option], setsockopt=setsockopt), outgoing=False)

        assert made == chosen

    def test_a_real_connection_leaves_bbr(self):
        """The kernel knows the round trip from the handshake, at both ends."""
        with (
            socket.create_server(("127.0.0.1", 0)) as listener,
            socket.create_connection(listener.getsockname()) as out,
            listener.accept()[0] as accepted,
        ):
            for sock in (out, accepted):
                try:
                    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
                except OSError:
                    pytest.skip("no BBR here")
                tune_socket(sock, outgoing=sock is out)
                assert not sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).startswith(b"bbr")

    async def test_v6(self, transport):
        """IPv6 addresses are written with brackets, both ways."""
        try:
            with socket.socket(socket.AF_INET6) as probe:
                probe.bind(("::1", 0))
        except OSError:
            pytest.skip("no IPv6 loopback here")

        client, _ = await self.pair(transport, "[::1]:0")

        assert client.channel.remote.startswith("[::1]:")

    async def test_peer_process_dies(self, transport, listen_address):
        """A reset (a peer that died with unread data) is told with a TransportError, once."""
        server = await self.serve(transport, listen_address)
        host, _, port = server.address.rpartition(":")
        with socket.create_connection((host, int(port))) as raw:
            await until(lambda: server.receivers, "the connection")
            raw.sendall(b"half a")
            await until(lambda: server.receivers[0].data == b"half a", "the data")
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\x01\0\0\0\0\0\0\0")

        await until(lambda: server.receivers[0].ended, "the end")
        (error,) = server.receivers[0].errors
        assert isinstance(error, TransportError)

    @pytest.mark.parametrize("anyio_backend", [ASYNCIO, UVLOOP])
    async def test_reset_while_paused(self, transport, listen_address):
        """Nothing reads a paused connection, so the question whether its peer is there must find the reset."""
        server = await self.serve(transport, listen_address)
        host, _, port = server.address.rpartition(":")
        with socket.create_connection((host, int(port))) as raw:
            await until(lambda: server.receivers, "the connection")
            (receiver,) = server.receivers
            receiver.channel.pause_reading()
            assert receiver.channel.is_there()
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\x01\0\0\0\0\0\0\0")

        await until(lambda: not receiver.channel.is_there(), "the doubt")
        await until(lambda: receiver.ended, "the end")

    @pytest.mark.parametrize("anyio_backend", [ASYNCIO, UVLOOP])
    async def test_closed_while_paused(self, transport, listen_address, monkeypatch):
        """The host of a killed program answers the probes, which must not keep its connection open."""
        monkeypatch.setattr(streams, "HEARD_MS", 1500)
        server = await self.serve(transport, listen_address)
        host, _, port = server.address.rpartition(":")
        with socket.create_connection((host, int(port))):
            await until(lambda: server.receivers, "the connection")
            (receiver,) = server.receivers
            receiver.channel.pause_reading()

        await until(lambda: not receiver.channel.is_there() and receiver.ended, "the end")

    async def test_gone_unseen(self, transport, listen_address, monkeypatch):
        """A connection whose other end vanished without a word is doubted after a while, and then ended by its host."""
        monkeypatch.setattr(streams, "HEARD_MS", 60_000)
        server = await self.serve(transport, listen_address)
        host, _, port = server.address.rpartition(":")
        with socket.create_connection((host, int(port))), socket.create_connection((host, int(port))) as vanishing:
            await until(lambda: len(server.receivers) == 2, "the connections")
            staying, gone = (receiver.channel for receiver in server.receivers)
            assert staying.is_there() and gone.is_there()
            try:
                vanishing.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)  # closed so, it sends nothing
            except PermissionError:
                pytest.skip("only root can close a connection without telling the other side")
            vanishing.close()
            monkeypatch.setattr(streams, "HEARD_MS", 1500)
            await anyio.sleep(1.6)
            assert not staying.is_there() and not gone.is_there()

            await until(staying.is_there, "its host to confirm")
            await until(lambda: server.receivers[1].ended, "the end")
        assert not server.receivers[0].errors


class TestUnix(TransportKit):
    @pytest.fixture
    async def transport(self, anyio_backend):
        transport = TcpTransport()
        yield transport
        await transport.aclose()

    @pytest.fixture
    def listen_address(self, tmp_path):
        return f"unix:{tmp_path}/sock"

    @pytest.fixture
    def dead_address(self, tmp_path):
        return f"unix:{tmp_path}/nobody"

    async def pair(self, transport, address):
        if os.path.exists(address.removeprefix("unix:")):
            address += "-second"
        return await super().pair(transport, address)

    async def test_stale_socket(self, transport, tmp_path):
        """A socket file left behind by a process that died is replaced."""
        path = str(tmp_path / "stale")
        with socket.socket(socket.AF_UNIX) as dead:
            dead.bind(path)

        server = await self.serve(transport, f"unix:{path}")

        await self.connect(transport, server)
        await until(lambda: server.receivers, "the connection")

    async def test_long_path(self, transport, tmp_path):
        """A path longer than a socket address can hold works like any other."""
        directory = tmp_path / ("d" * 100) / ("e" * 100)
        directory.mkdir(parents=True)

        server = await self.serve(transport, f"unix:{directory}/sock")

        await self.connect(transport, server)
        await until(lambda: server.receivers, "the connection")

    async def test_other_files_are_kept(self, transport, tmp_path):
        """A file that is no socket is not removed."""
        path = tmp_path / "precious"
        path.write_text("data")

        with pytest.raises(TransportError):
            await transport.listen(f"unix:{path}", RecordingReceiver)

        assert path.read_text() == "data"

    async def test_socket_file_goes(self, transport, listen_address, tmp_path):
        """Closing the listener removes its socket file."""
        server = await self.serve(transport, listen_address)
        assert (tmp_path / "sock").exists()

        await server.listener.aclose()

        assert not (tmp_path / "sock").exists()


@pytest.mark.anyio
class TestCork:
    @pytest.fixture(params=[ASYNCIO, UVLOOP])
    def anyio_backend(self, request):
        return request.param

    async def test_replies_of_one_receive_leave_together(self):
        """What is written while one receive is handled reaches the asyncio transport in one call for each channel."""
        transport = TcpTransport()
        kit = TransportKit()
        server = await kit.serve(transport, "127.0.0.1:0")
        client = await kit.connect(transport, server)
        await until(lambda: server.receivers, "the connection")
        receiver = server.receivers[0]
        calls = []

        class Spy:
            def __init__(self, inner):
                self.inner = inner

            def __getattr__(self, name):
                if name in ("write", "writelines"):
                    calls.append(name)
                return getattr(self.inner, name)

        receiver.channel._transport = Spy(receiver.channel._transport)

        def reply(piece):
            for _ in range(10):
                receiver.channel.write([b"x" * 48, b"y" * 100])

        receiver.on_data = reply
        client.channel.write([b"go"])

        await until(lambda: len(client.data) == 1480, "the replies")
        assert calls == ["write"]
        await transport.aclose()

    async def test_large_writes_do_not_wait(self):
        """A channel that is written more than the high-water mark inside one turn is congested at once."""
        transport = TcpTransport()
        kit = TransportKit()
        server = await kit.serve(transport, "127.0.0.1:0")
        client = await kit.connect(transport, server)
        await until(lambda: server.receivers, "the connection")
        server.receivers[0].channel.pause_reading()

        for _ in range(64):
            client.channel.write([bytes(HIGH_WATER_BYTES)])

        assert client.channel.congested
        await transport.aclose()

    async def test_failing_acceptor(self):
        """An acceptor that raises costs its connection only."""
        transport = TcpTransport()
        accepted = []

        def accept(channel: Channel):
            accepted.append(channel)
            if len(accepted) == 1:
                raise ValueError("not today")
            return RecordingReceiver(channel)

        listener = await transport.listen("127.0.0.1:0", accept)
        receivers = []

        def make(channel):
            receivers.append(RecordingReceiver(channel))
            return receivers[-1]

        with anyio.fail_after(10):
            await transport.connect(listener.addresses[0], make)
            await until(lambda: receivers[0].ended, "the end of the first")
            await transport.connect(listener.addresses[0], make)
            await until(lambda: len(accepted) == 2, "the second")

        assert not receivers[1].ended
        await transport.aclose()

    @pytest.mark.parametrize("turns", range(5))
    async def test_closed_while_it_accepts(self, turns):
        """A connection that the loop is just accepting ends with the transport, and not when garbage is collected."""
        transport = TcpTransport()
        listener = await transport.listen("127.0.0.1:0", RecordingReceiver)
        with socket.create_connection(("127.0.0.1", int(listener.addresses[0].rpartition(":")[2])), 10) as client:
            for _ in range(turns):
                await anyio.lowlevel.checkpoint()

            await transport.aclose()
            await anyio.wait_all_tasks_blocked()

            with suppress(ConnectionResetError):
                assert client.recv(1) == b""
