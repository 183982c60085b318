"""Who may ask for what: every operation is decided on. The whole table is tried in the integration tests."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from tests.support.simulation.cluster import simulate

from sheepdog.daemon.data.requests.access import LEAST, STRANGER_REQUESTS_MAX, Gate
from sheepdog.model.identity import Identity, Role
from sheepdog.wire import extensions as own
from sheepdog.wire.codec import request_decoder
from sheepdog.wire.header import HEADER_BYTES, Request
from sheepdog.wire.opcodes import Flag, Op
from sheepdog.wire.results import Result


def test_every_operation_is_decided():
    """What a sheep serves has a row in the table, and the table has nothing else."""

    async def served(simulation):
        await simulation.start(1)
        dispatcher = simulation.nodes[0].sheep.dispatcher
        return {opcode for opcode, handler in enumerate(dispatcher._handlers) if handler is not None}

    assert simulate(1, served) == set(LEAST)


class Connection:
    def __init__(self):
        self.channel = SimpleNamespace(remote="10.0.0.9:5", close=self.close)
        self.answers, self.closed = [], False

    def close(self):
        self.closed = True

    def reply(self, request, result):
        self.answers.append(result)


def test_stranger():
    """A stranger is refused in words that old tools have, and only so often. The connection of a sheep ends at once,
    so that it tries again instead of telling its clients."""
    for opcode, count in ((Op.READ_VDIS, STRANGER_REQUESTS_MAX), (own.HELLO, 1)):
        connection = Connection()
        gate = Gate(Identity(Role.STRANGER), None, None, lambda *_: pytest.fail("served"))

        while not connection.closed:
            gate.handle(connection, Request(opcode))

        assert connection.answers == [Result.VER_MISMATCH] * count


@pytest.mark.parametrize("piece", [1, 47, 1000, 1 << 17])
def test_refused_bodies_are_not_stored(piece):
    """A refused request comes out of the decoder with its header, and the next request follows its discarded body."""
    gate = Gate(Identity(Role.ADMINISTRATOR), None, None, None)
    decoder = request_decoder(wanted=gate.wants, place=lambda _: pytest.fail("a body is stored"))
    data = Request(Op.WRITE_PEER, flags=Flag.WRITE, data_length=70_000).pack() + bytes(70_000)
    data += Request(Op.WRITE_OBJ, flags=Flag.WRITE, data_length=2).pack() + b"ok"
    requests = []

    for at in range(0, len(data), piece):
        part = data[at : at + piece]
        decoder.get_buffer()[: len(part)] = part
        requests += decoder.received(len(part))
        assert requests or at + piece < HEADER_BYTES

    assert [(request.opcode, request.body) for request in requests] == [(Op.WRITE_PEER, b""), (Op.WRITE_OBJ, b"ok")]
