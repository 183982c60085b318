"""The limits that every HTTP listener has before its application sees a request."""

import ssl
from contextlib import asynccontextmanager
from dataclasses import replace

import anyio
import pytest

from sheepdog.api import ServerCertificate, TcpTransport
from sheepdog.testing.certificates import Authority
from sheepdog.testing.fakes.volumes import MemoryVolumes
from sheepdog.testing.kits.frontend import connect, drained, make_context

http_server = pytest.importorskip("sheepdog.toolkit.net.http_server", reason="it needs the extra 'http'")

pytestmark = pytest.mark.anyio

GET = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"
CHUNKED = b"PUT / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"


@pytest.fixture
def anyio_backend():
    return "asyncio"


class Clock:
    """Stands still unless the test runs it, and then an hour passes with every look."""

    def __init__(self):
        self.now, self.step = 0.0, 0.0

    def monotonic(self):
        self.now += self.step
        return self.now

    def time(self):
        return 0.0


class Application:
    """Reads the body, and answers with its length. ``/wait`` never answers, ``/early`` does not read."""

    def __init__(self):
        self.waiting = anyio.Event()

    async def __call__(self, scope, receive, send):
        if scope["path"] == "/wait":
            self.waiting.set()
            await anyio.sleep_forever()
        size, more = 0, scope["path"] != "/early"
        while more:
            message = await receive()
            size, more = size + len(message.get("body", b"")), message.get("more_body")
        body = bytes(32 << 20) if scope["path"] == "/large" else b"size %d" % size
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"%d" % len(body))]})
        await send({"type": "http.response.body", "body": body})


@asynccontextmanager
async def serving(application=None, clock=None, certificate=None, **limits):
    transport = TcpTransport()
    services = replace(make_context(MemoryVolumes(), transport).services, clock=clock or Clock())
    limits = http_server.HttpLimits(idle_s=1000, **limits)
    server = http_server.HttpServer("test", application or Application(), services, limits, certificate)
    (address,) = await server.listen("127.0.0.1:0")
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(server.run)
        yield address, server
        tasks.cancel_scope.cancel()
    await transport.aclose()


async def answer(stream, size=0):
    data = b""
    while not data.endswith(b"size %d" % size):
        data += await stream.receive()
    return data


@pytest.mark.parametrize(
    ("start", "repeated"),
    [
        (b"GET /", b"a"),
        (b"GET / HTTP/1.1\r\nLong: ", b"a"),
        (b"GET / HTTP/1.1\r\n", b"a"),
        (b"GET / HTTP/1.1\r\n", b"a:\r\n"),
        (b"", b"\r\n"),
        (CHUNKED + b"1;", b"a"),
        (CHUNKED + b"0\r\nTrailer: ", b"a"),
        (b"", GET.replace(b"/ ", b"/large ")),
    ],
    ids=["path", "value", "name", "headers", "empty lines", "chunk extension", "trailer", "pipeline"],
)
async def test_endless_input(start, repeated, monkeypatch):
    """Every part of a request except its body has a size limit."""
    monkeypatch.setattr(http_server, "LINGER_S", 0.01)
    async with serving() as (address, server), await connect(address) as stream:
        await stream.send(start + repeated * (50_000 // len(repeated)))

        while not all(connection.is_closing() for connection in server._open):
            await anyio.sleep(0.01)
        await drained(stream)


async def test_bodies_do_not_count():
    """A body of any length passes, and so does the head that follows it in the same packet."""
    size = 1 << 20
    async with serving() as (address, _), await connect(address) as stream:
        await stream.send(b"PUT / HTTP/1.1\r\nContent-Length: %d\r\n\r\n" % size + bytes(size) + GET[:9])
        await answer(stream, size)
        await stream.send(GET[9:])

        assert b" 200 " in await answer(stream)


@pytest.mark.parametrize("hosts", [[], [b"example"]])
async def test_the_host_is_optional(hosts):
    """A request without a host is served, and the application sees the headers that the client has sent."""
    seen = []

    async def application(scope, receive, send):
        seen.extend(scope["headers"])
        await Application()(scope, receive, send)

    async with serving(application) as (address, _), await connect(address) as stream:
        await stream.send(b"GET / HTTP/1.1\r\nA: b\r\n%s\r\n" % b"".join(b"Host: %s\r\n" % one for one in hosts))

        assert b" 200 " in await answer(stream)
    assert seen == [(b"a", b"b"), *((b"host", one) for one in hosts)]


@pytest.mark.parametrize("hosts", [[], [b""], [b"one"], [b"one", b"two"]])
async def test_fastcgi_with_any_hosts(hosts):
    """A web server may pass no host, an empty one, or its own beside that of the client."""
    pairs = [(b"REQUEST_METHOD", b"GET"), (b"DOCUMENT_URI", b"/"), *((b"HTTP_HOST", one) for one in hosts)]
    params = b"".join(bytes([len(name), len(value)]) + name + value for name, value in pairs)
    records = [(1, b"\0\1" + bytes(6)), (4, params), (4, b""), (5, b"")]
    async with serving(fastcgi=True) as (address, _), await connect(address) as stream:
        await stream.send(b"".join(bytes([1, kind, 0, 1, 0, len(data), 0, 0]) + data for kind, data in records))

        assert b"Status: 200 " in await stream.receive()


async def test_slow_clients(monkeypatch):
    """A client that is silent, stops in the middle, or does not read loses its connection; one that waits does not."""
    monkeypatch.setattr(http_server, "SWEEP_S", 0.01)
    clock, application = Clock(), Application()
    slow = (b"", GET[:9], GET, b"PUT /early HTTP/1.1\r\nContent-Length: 9\r\n\r\nx", GET.replace(b"/ ", b"/large "))
    async with serving(application, clock) as (address, server):
        streams = [await connect(address) for _ in range(len(slow) + 1)]
        for stream, data in zip(streams, (*slow, GET.replace(b"/ ", b"/wait ")), strict=True):
            if data:
                await stream.send(data)
        await application.waiting.wait()
        clock.step = 3600
        while len(server._open) > 1:
            await anyio.sleep(0.01)

        assert [connection.remote for connection in server._open if connection.busy]
        for stream in streams:
            await stream.aclose()


async def test_full_server():
    """Unfinished requests make room for a new client. Requests in progress do not."""
    application = Application()
    async with serving(application, connections_max=1) as (address, _):
        async with await connect(address) as silent, await connect(address) as served:
            await served.send(GET)
            assert b" 200 " in await answer(served)
            assert await drained(silent) == b""
            await served.send(GET.replace(b"/ ", b"/wait "))
            await application.waiting.wait()
            async with await connect(address) as refused:
                assert await drained(refused) == b""


async def test_certificate_is_reloaded(tmp_path, caplog):
    """New connections get the certificate that is in the files now, or the former one while the files are broken."""
    old, new = Authority(tmp_path / "old"), Authority(tmp_path / "new")
    certificate, key = old.issue("server")

    async def ask(authority):
        context = ssl.create_default_context(cafile=authority.ca)
        host, _, port = address.rpartition(":")
        async with await anyio.connect_tcp(host, int(port), ssl_context=context, tls_standard_compatible=False) as tls:
            await tls.send(GET)
            return await answer(tls)

    async with serving(certificate=ServerCertificate(str(certificate), str(key))) as (address, _):
        new_certificate, new_key = new.issue("server")
        new_certificate.replace(certificate)
        assert b" 200 " in await ask(old)
        assert "keeping the previous certificate" in caplog.text
        new_key.replace(key)
        assert b" 200 " in await ask(new)
