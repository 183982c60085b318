"""The TCP transport without sockets, under damaged and arbitrary input."""

from __future__ import annotations

import logging
from struct import pack, unpack_from

import anyio
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from tests.support.nvme_host import HOST_NQN, crc32c, entry, pdu

from sheepdog.api import ChapSecret, HostSecrets
from sheepdog.testing.fakes.host_paths import MemoryHostPaths
from sheepdog.testing.fakes.volumes import MemoryVolumes
from sheepdog.testing.kits.frontend import make_context
from sheepdog_frontend_nvme.admission import Connection
from sheepdog_frontend_nvme.options import parse
from sheepdog_frontend_nvme.target import Target

FUZZ = settings(
    max_examples=120, deadline=None, derandomize=True, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
BLOCK = b"b" * 512


class Wire:
    """A connection that the test feeds, and its channel."""

    remote = "192.0.2.1:1"
    congested = ended = paused = False

    def __init__(self, target: Target, controllers: dict) -> None:
        self._sent = bytearray()
        self.queue = Connection(target, controllers, self, lambda _: None, lambda _: None).queue

    def write(self, buffers):
        self._sent += b"".join(buffers)

    def close(self):
        self.ended = True

    abort = close

    def pause_reading(self):
        self.paused = True

    def resume_reading(self):
        self.paused = False

    def is_there(self):
        return True

    def feed(self, data: bytes, piece: int = 1 << 20) -> list[bytes]:
        """Returns the PDUs that were sent since the last call."""
        view = memoryview(data)
        while view:
            room = self.queue.get_buffer(0)
            count = min(len(room), len(view), piece)
            assert count
            room[:count], view = view[:count], view[count:]
            self.queue.buffer_updated(count)
        found = []
        while self._sent:
            (length,) = unpack_from("<I", self._sent, 4)
            assert 24 <= length <= len(self._sent)
            found.append(bytes(self._sent[:length]))
            del self._sent[:length]
        return found


def ic_request(digests: bool = False, alignment: int = 0, version: int = 0) -> bytes:
    return pack("<BBBBIHBBI112x", 0, 0, 128, 0, 128, version, alignment, 3 * digests, 0)


def capsule(opcode, *dwords, cid=1, nsid=1, data=b"", length=0, digests=False) -> bytes:
    return pdu(4, entry(opcode, cid, nsid, dwords, len(data) or length, in_capsule=bool(data)), data, digests=digests)


def host_data(offset: int, data: bytes, cid: int = 1, digests: bool = False) -> bytes:
    return pdu(6, pack("<HHII4x", cid, cid, offset, len(data)), data, digests=digests)


def status(response: bytes) -> int:
    assert response[0] == 5
    return unpack_from("<H", response, 22)[0] >> 1 & 0x7FF


@pytest.fixture
def scene(caplog):
    """Runs ``play(wire, volumes)`` on a connection at some stage: new, authenticating, admin or io."""

    async def run(play, stage, digests, alignment):
        volumes = MemoryVolumes()
        volumes.create("disk", 1 << 20, object_bytes=1 << 16)
        paths, controllers = MemoryHostPaths(volumes), {}
        subsystem = paths.attach("disk", HOST_NQN)
        if stage == "authenticating":
            paths.secrets[HOST_NQN] = HostSecrets(ChapSecret(bytes(32)))

        def connect(number, controller):
            data = pack("<16xH238x256s256s256x", controller, subsystem.encode(), HOST_NQN.encode())
            wires.append(Wire(target, controllers))
            wires[-1].feed(ic_request(digests, alignment))
            assert not status(*wires[-1].feed(capsule(0x7F, number << 16, 127, data=data, digests=digests)))

        async with anyio.create_task_group() as tasks:
            target = Target(parse("0"), make_context(volumes, None), paths, tasks)
            wires = [Wire(target, controllers)]
            if stage != "new":
                connect(0, 0xFFFF)
            if stage in ("admin", "io"):
                wires[-1].feed(capsule(0x7F, 0, 0x14, 1, nsid=0, digests=digests))
                while not wires[-1].feed(b""):
                    await anyio.sleep(0)
            if stage == "io":
                connect(1, *controllers)
            try:
                play(wires[-1], volumes)
            finally:
                for wire in wires:
                    wire.queue.closed(None)
        assert (volumes.open_count, controllers, paths.paths) == (0, {}, [])
        assert not [record for record in caplog.records if record.levelno >= logging.ERROR]

    return lambda play, stage="io", digests=False, alignment=0: anyio.run(run, play, stage, digests, alignment)


def flipped(data: bytes, at: int) -> bytes:
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


def test_digest_of_the_tests():
    """The test host computes CRC-32C: this is its published check value."""
    assert crc32c(b"123456789") == 0xE3069283


@pytest.mark.parametrize(
    ("stage", "digests", "sent", "fatal"),
    [
        ("new", False, capsule(0x18), 2),
        ("new", False, ic_request(version=1), 6),
        ("new", False, ic_request(alignment=32), 1),
        ("new", False, ic_request() + pack("<BBBBI", 4, 0, 72, 72, 72 + 8193), 5),  # before its data has come
        ("io", False, ic_request(), 2),
        ("io", False, pack("<BBBBI", 5, 0, 24, 0, 24), 1),
        ("io", False, pack("<BBBBI", 4, 0, 72, 0, 8), 1),
        ("io", False, pack("<BBBBI", 4, 0, 72, 72, 0xFFFFFFFF), 5),
        ("io", False, capsule(0, digests=True), 1),
        ("io", True, capsule(0), 1),
        ("io", True, flipped(capsule(0, digests=True), 12), 3),
        ("io", False, host_data(0, BLOCK), 1),
        ("io", False, capsule(1, length=512) + host_data(4, BLOCK[4:]), 4),
        ("io", False, capsule(1, length=512) + host_data(0, 2 * BLOCK), 4),
        ("io", False, 2 * capsule(1, length=512), 2),
        ("io", False, 129 * capsule(0), 2),
    ],
    ids=range(16),
)
def test_violations_terminate(scene, stage, digests, sent, fatal):
    """A broken rule of the transport ends the connection with the right fatal status, and writes nothing."""

    def play(wire, volumes):
        last = wire.feed(sent)[-1]
        assert (last[0], last[8], wire.ended) == (3, fatal, True)
        assert "write" not in volumes.calls

    scene(play, stage, digests)


def test_damaged_data_fails_its_command(scene):
    """Data that does not match its digest is not written, the host may retry, and the connection continues."""

    def play(wire, volumes):
        assert status(*wire.feed(flipped(capsule(1, data=BLOCK, digests=True), 100))) == 0x22
        wire.feed(capsule(1, 0, 0, 1, length=1024, digests=True) + flipped(host_data(0, BLOCK, digests=True), 100))
        assert status(*wire.feed(host_data(512, BLOCK, digests=True))) == 0x22
        assert volumes.calls == []
        assert status(*wire.feed(capsule(1, data=BLOCK, digests=True))) == 0

    scene(play, digests=True)


def test_data_is_aligned_for_the_host(scene):
    """Data starts at a multiple of the alignment that the host has asked for."""

    def play(wire, _):
        data = wire.feed(capsule(1, data=BLOCK) + capsule(2, length=512))[1]
        assert (data[3], data[64:]) == (64, BLOCK)

    scene(play, alignment=15)


def test_congestion_pauses_reading(scene):
    """A host that does not take its completions is not read from until it does."""

    def play(wire, _):
        wire.congested = True
        wire.feed(capsule(0))
        assert wire.paused
        wire.queue.writable()
        assert not wire.paused

    scene(play)


@settings(FUZZ, max_examples=25)
@given(counts=st.lists(st.integers(1, 128), min_size=1, max_size=12), piece=st.integers(20, 100_000))
def test_any_split_of_the_stream(scene, counts, piece):
    """Writes arrive intact, however the network splits their bytes."""
    blocks = [bytes([number]) * 512 * count for number, count in enumerate(counts, 1)]
    sent = b"".join(capsule(1, 128 * at, 0, len(data) // 512 - 1, data=data) for at, data in enumerate(blocks))

    def play(wire, volumes):
        assert [status(response) for response in wire.feed(sent, piece)] == [0] * len(counts)
        assert volumes.content("disk").startswith(b"".join(data.ljust(1 << 16, b"\0") for data in blocks))

    scene(play)


stages = st.sampled_from(["new", "authenticating", "admin", "io"])
dwords = st.sampled_from([0, 1, 2, 3, 4, 6, 7, 0x0B, 0x0C, 0x14, 0x70, 4096, 0xE9010100]) | st.integers(0, 0xFFFFFFFF)
commands = st.builds(
    lambda opcode, nsid, words, data, length: capsule(opcode, *words, nsid=nsid, data=data, length=length),
    st.sampled_from([0, 1, 2, 6, 8, 9, 0x0A, 0x0C, 0x18, 0x7F, 0x7F]) | st.integers(0, 255),
    st.sampled_from([0, 1, 1, 4, 5, 6, 0xFFFFFFFF]),
    st.lists(dwords, max_size=6),
    st.sampled_from([b"", b"", BLOCK, bytes(1024)]) | st.binary(max_size=100),
    st.sampled_from([0, 4, 512, 4096, 0xFFFFFFFF]),
)


@FUZZ
@given(stage=stages, sent=st.lists(commands, max_size=10))
def test_any_command_is_answered(scene, stage, sent):
    """Each command in a valid PDU is answered, except an event request, or else the connection ends."""

    def play(wire, volumes):
        for command in sent:
            answers = wire.feed(command)
            enables = command[8] == 0x7F and not command[12]  # that waits for the volume
            assert answers or wire.ended or enables or command[8] == 0x0C
        assert stage == "io" or volumes.calls == []

    scene(play, stage)


@FUZZ
@given(
    stage=stages,
    sent=st.lists(
        commands | st.builds(host_data, dwords, st.binary(max_size=600)) | st.binary(max_size=200), max_size=6
    ),
    damage=st.lists(st.tuples(st.integers(0, 400), st.integers(0, 255)), max_size=3),
    piece=st.integers(1, 2000),
)
def test_noise_costs_a_connection(scene, stage, sent, damage, piece):
    """Damaged PDUs and arbitrary bytes raise nothing, leave nothing open, and get only whole PDUs as answers."""
    data = bytearray(b"".join(sent))
    for at, value in damage if data else ():
        data[at % len(data)] = value

    def play(wire, _):
        assert {answer[0] for answer in wire.feed(bytes(data), piece)} <= {1, 3, 5, 7, 9}

    scene(play, stage)
