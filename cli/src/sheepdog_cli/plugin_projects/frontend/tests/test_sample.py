"""The front end keeps every promise of the contract, and serves the volumes of a cluster."""

import anyio
import pytest
from anyio.streams.buffered import BufferedByteReceiveStream

from sheepdog.testing.fakes.volumes import MemoryVolumes
from sheepdog.testing.kits.frontend import FrontEndClient, FrontEndKit, connect, drained, serving
from sheepdog_frontend_sample import sheepdog_frontend


class Client(FrontEndClient):
    """Speaks the protocol, with one volume."""

    def __init__(self, stream):
        self._stream = stream
        self._answers = BufferedByteReceiveStream(stream)

    async def ask(self, request, count=0):
        await self._stream.send(request)
        assert await self._answers.receive_until(b"\n", 1000) == b"ok"
        return await self._answers.receive_exactly(count) if count else b""

    async def read(self, offset, length):
        return await self.ask(b"read %d %d\n" % (offset, length), length)

    async def write(self, offset, data):
        await self.ask(b"write %d %d\n%b" % (offset, len(data), data))

    async def aclose(self):
        await self._stream.aclose()


class TestFrontEnd(FrontEndKit):
    def make(self, options):
        return sheepdog_frontend(options)

    async def open(self, address, name):
        client = Client(await connect(address))
        await client.ask(name.encode() + b"\n")
        return client


@pytest.mark.anyio
async def test_answers_behind_the_end():
    """A client may send everything at once and end its side, as ``nc -N`` does; an error is said in words."""
    volumes = MemoryVolumes()
    volumes.create("disk", 1 << 20)
    async with serving(sheepdog_frontend("127.0.0.1:0"), volumes) as addresses:
        stream = await connect(addresses[0])
        await stream.send(b"disk\nwrite 1 2\nXXread 0 4\nnonsense 0 0\n")
        await stream.send_eof()

        assert (await drained(stream)).startswith(b"ok\nok\nok\n\0XX\0error: write 'read OFFSET LENGTH' or ")
        await stream.aclose()


def test_with_real_sheep(sheep_cluster, tmp_path):
    """What comes in here is what ``dog`` reads, and the other way round."""
    cluster = sheep_cluster(1, options=("--frontend", f"sample:unix:{tmp_path}/socket"))
    cluster.format()
    cluster.dog("vdi", "create", "disk", "8M")
    cluster.dog("vdi", "write", "disk", "0", "5", input=b"sheep")

    async def change():
        client = await TestFrontEnd().open(f"unix:{tmp_path}/socket", "disk")
        assert await client.read(0, 5) == b"sheep"
        await client.write(0, b"S")
        await client.aclose()

    anyio.run(change)
    assert cluster.dog("vdi", "read", "disk", "0", "5").stdout == b"Sheep"
