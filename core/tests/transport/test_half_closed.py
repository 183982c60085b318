"""The other side sends nothing more and still listens: a receiver that can answer then gets the time to do it."""

import socket
import ssl

import anyio
import pytest

from sheepdog.testing.certificates import Authority
from sheepdog.testing.kits.transport import ASYNCIO, TRIO, UVLOOP, RecordingReceiver, until
from sheepdog.toolkit.net.streams import StreamTransport
from sheepdog.toolkit.net.tcp import TcpTransport, _connect_stream, _listen_streams
from sheepdog.toolkit.net.tls import TlsTransport

pytestmark = pytest.mark.anyio


class Answering(RecordingReceiver):
    """A receiver that answers after the end."""

    ends = 0

    def finished(self):
        self._check("finished")
        self.ends += 1


@pytest.fixture(params=[ASYNCIO, UVLOOP, TRIO])
def anyio_backend(request):
    return request.param


@pytest.fixture(params=["tcp", "unix", "streams"])
async def listening(request, anyio_backend, tmp_path):
    """(receivers, how to connect a plain socket)."""
    transport = StreamTransport(_connect_stream, _listen_streams) if request.param == "streams" else TcpTransport()
    receivers = []

    def accept(channel):
        receivers.append(Answering(channel))
        return receivers[-1]

    address = f"unix:{tmp_path}/sock" if request.param == "unix" else "127.0.0.1:0"
    listener = await transport.listen(address, accept)
    yield receivers, lambda: connected(listener.addresses[0])
    await transport.aclose()


def connected(address):
    if address.startswith("unix:"):
        stream = socket.socket(socket.AF_UNIX)
        stream.connect(address.removeprefix("unix:"))
        return stream
    host, _, port = address.rpartition(":")
    return socket.create_connection((host, int(port)))


def rest(stream):
    """Everything up to the other side's end."""
    stream.settimeout(10)
    return b"".join(iter(lambda: stream.recv(65536), b""))


async def test_answers_after_the_end(listening):
    """The receiver is told once, after the last byte, and what it writes then arrives before the connection closes."""
    receivers, connect = listening
    with connect() as stream:
        await until(lambda: receivers, "the connection")
        (receiver,) = receivers
        receiver.channel.pause_reading()
        stream.sendall(b"question")
        stream.shutdown(socket.SHUT_WR)
        await anyio.sleep(0.01)
        assert not receiver.ends or receiver.data == b"question"  # a pause may come too late for one receive
        receiver.channel.resume_reading()
        await until(lambda: receiver.ends, "the end of what comes in")
        assert (receiver.data, receiver.ended) == (b"question", False)

        receiver.channel.pause_reading()  # harmless, and no second end
        receiver.channel.resume_reading()
        await anyio.sleep(0.01)
        receiver.channel.write([b"late ", b"answer"])
        receiver.channel.close()

        assert await anyio.to_thread.run_sync(rest, stream) == b"late answer"
    await until(lambda: receiver.ended, "the end")
    assert (receiver.ends, receiver.errors, receiver.faults) == (1, [None], [])


async def test_answers_after_the_end_of_tls(anyio_backend, tmp_path):
    """TLS's farewell says the same thing: answers follow it, then comes our own farewell."""
    authority = Authority(tmp_path)
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context(cafile=authority.ca)
    server.load_cert_chain(*authority.issue("server"))
    transport = TlsTransport(TcpTransport(), None, server)
    receivers = []

    def accept(channel):
        receivers.append(Answering(channel))
        return receivers[-1]

    listener = await transport.listen("127.0.0.1:0", accept)

    def talk():
        """Says something and its farewell, then reads on."""
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        tls = client.wrap_bio(incoming, outgoing, server_hostname="127.0.0.1")
        with connected(listener.addresses[0]) as stream:
            stream.settimeout(10)

            def step(action):
                while True:
                    try:
                        return action()
                    except ssl.SSLWantReadError:
                        stream.sendall(outgoing.read())
                        incoming.write(stream.recv(65536))

            step(tls.do_handshake)
            tls.write(b"question")
            with pytest.raises(ssl.SSLWantReadError):
                tls.unwrap()
            stream.sendall(outgoing.read())
            return step(lambda: tls.read(100))

    def answer():
        (receiver,) = receivers
        receiver.channel.write([b"late answer"])
        receiver.channel.close()

    async with anyio.create_task_group() as tasks:
        answers = []

        async def ask():
            answers.append(await anyio.to_thread.run_sync(talk))

        tasks.start_soon(ask)
        await until(lambda: receivers and receivers[0].ends, "the farewell")
        assert receivers[0].data == b"question"
        answer()
    assert answers == [b"late answer"]
    await until(lambda: receivers[0].ended, "the end")
    assert (receivers[0].errors, receivers[0].faults) == ([None], [])
    await transport.aclose()
