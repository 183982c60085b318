"""Serves volumes over a simple line protocol: ``sheep --frontend sample:HOST:PORT``.

A client sends a line with the name of a volume, and then requests: ``read OFFSET LENGTH``, or ``write OFFSET LENGTH``
followed by that many bytes. The front end answers with the line ``ok`` and the bytes that it has read. After an error
it sends a line with the reason, and disconnects. Any client that reaches the address may read and change every volume.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from functools import partial

import anyio
from anyio.abc import ObjectReceiveStream, TaskStatus
from anyio.streams.buffered import BufferedByteReceiveStream

from sheepdog.api import (
    Channel,
    ConfigError,
    FrontEnd,
    FrontEndContext,
    Receiver,
    SheepdogError,
    TransportError,
    Volume,
    Volumes,
    completed,
    hookimpl,
)

SHEEPDOG_API = (1, 0)

LINE_BYTES_MAX = 1000
REQUEST_BYTES_MAX = 1 << 20


class Client(ObjectReceiveStream[bytes]):
    """A connection: ``Receiver`` for the transport, a stream of bytes for the task that serves it.

    The channel reads on when that task wants more, so a client cannot fill the memory.
    """

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self._buffer = memoryview(bytearray(65536))
        self._put, self._get = anyio.create_memory_object_stream[bytes](10)
        self._moved = anyio.Event()

    def get_buffer(self, size_hint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, count: int) -> None:
        self.channel.pause_reading()
        self._put.send_nowait(bytes(self._buffer[:count]))

    def finished(self) -> None:
        """The client asks for nothing more, and still gets its answers."""
        self._put.close()

    def closed(self, error: Exception | None) -> None:
        self._put.close()
        self._moved.set()

    def writable(self) -> None:
        self._moved.set()

    async def receive(self) -> bytes:
        self.channel.resume_reading()
        return await self._get.receive()

    async def answer(self, *data: bytes) -> None:
        """The client gets the bytes, or is gone. Waits for one that reads slowly."""
        self._moved = anyio.Event()
        self.channel.write(data)
        if self.channel.congested:
            await self._moved.wait()

    async def aclose(self) -> None:
        self._put.close()
        self._get.close()
        self.channel.close()


async def converse(client: Client, volumes: Volumes) -> None:
    """Everything that the client asks for is answered, until it goes."""
    stream = BufferedByteReceiveStream(client)
    name = await stream.receive_until(b"\n", LINE_BYTES_MAX)
    volume = await volumes.open(name.decode(), user=f"sample {client.channel.remote}")
    try:
        volume.identify_client(client.channel.remote, client.channel.local)  # for the volume's attachments
        await client.answer(b"ok\n")
        while True:
            line = await stream.receive_until(b"\n", LINE_BYTES_MAX)
            await client.answer(b"ok\n", await perform(line, volume, stream.receive_exactly))
    finally:
        with anyio.CancelScope(shield=True):
            await volume.aclose()


async def perform(line: bytes, volume: Volume, receive: Callable[[int], Awaitable[bytes]]) -> bytes:
    """The bytes that were read; none for a write.

    :raises ValueError: the line is no request.
    """
    request = re.fullmatch(rb"(read|write) (\d{1,18}) (\d{1,18})", line)
    if request is None:
        raise ValueError("write 'read OFFSET LENGTH' or 'write OFFSET LENGTH'")
    offset, length = int(request[2]), int(request[3])
    if length > REQUEST_BYTES_MAX:
        raise ValueError(f"at most {REQUEST_BYTES_MAX} bytes at once")
    if request[1] == b"read":
        return bytes(await completed(partial(volume.read, offset, length)))
    await completed(partial(volume.write, offset, await receive(length)))
    return b""


class Lines(FrontEnd):
    """Listens on one address."""

    permits = "read and change every volume"

    def __init__(self, address: str) -> None:
        self._address = address

    async def serve(self, context: FrontEndContext, *, task_status: TaskStatus[tuple[str, ...]]) -> None:
        async def talk(client: Client) -> None:
            try:
                await converse(client, context.volumes)
            except anyio.EndOfStream, anyio.IncompleteRead:
                pass  # it has gone
            except (ValueError, anyio.DelimiterNotFound, SheepdogError) as error:
                client.channel.write([f"error: {error}\n".encode()])
            finally:
                await client.aclose()

        refused: TransportError | None = None  # raised outside of the group, which would wrap it
        async with anyio.create_task_group() as group:

            def accept(channel: Channel) -> Receiver:
                client = Client(channel)
                group.start_soon(talk, client)
                return client

            try:
                listener = await context.services.transport.listen(self._address, accept)
            except TransportError as error:
                refused = error
            else:
                try:
                    task_status.started(listener.addresses)
                    await anyio.sleep_forever()
                finally:
                    with anyio.CancelScope(shield=True):
                        await listener.aclose()
        if refused is not None:
            raise refused


@hookimpl
def sheepdog_frontend(options: str) -> FrontEnd:
    """A front end for the address ``options``.

    :raises ConfigError: it is none.
    """
    if ":" not in options:
        raise ConfigError(f"sample: {options!r}: write HOST:PORT or unix:PATH")
    return Lines(options)
