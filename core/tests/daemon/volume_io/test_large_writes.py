"""A volume's large writes leave room for the small requests of other volumes."""

import anyio
import pytest

from sheepdog.contracts.services import completed
from sheepdog.daemon.data.volume_io import large_writes
from sheepdog.errors import TransportError
from sheepdog.wire.results import Result

MiB = 1 << 20


class Stream:
    """The volume ``loud``, whose writes stay in flight until the test answers them, beside ``quiet``."""

    async def open(self, make_cluster, monkeypatch):
        cluster, volumes = make_cluster()
        for name in ("loud", "quiet"):
            cluster.create_vdi(name, 4 * MiB)
        self.loud, self.quiet = await volumes.open("loud"), await volumes.open("quiet")
        await completed(lambda done: self.loud.write(0, bytes(MiB), done))
        self.in_flight, self.errors, self.now = [], [], 100.0
        monkeypatch.setattr(cluster, "submit_write", lambda oid, offset, data, done, **_: self.in_flight.append(done))
        monkeypatch.setattr(self.loud.shared.device, "now", lambda: self.now)
        return self

    def write(self, *lengths):
        for length in lengths:
            self.loud.write(0, bytes(length), lambda error, _: self.errors.append(error))

    def answer(self, result=0):
        self.in_flight.pop(0)(result, None)


@pytest.fixture
async def stream(make_cluster, monkeypatch):
    return await Stream().open(make_cluster, monkeypatch)


async def read(volume):
    await completed(lambda done: volume.read(0, 512, done))


async def test_no_window_without_neighbours(stream):
    """The volume's own small requests do not count."""
    await read(stream.loud)
    stream.write(*[MiB] * 8)

    assert len(stream.in_flight) == 8


async def test_window_beside_small_requests(stream):
    """Each large write that ends, also with an error, starts the next. Small writes pass, and a long one runs alone."""
    await read(stream.quiet)
    stream.write(MiB, MiB, MiB, 3 * MiB)
    assert len(stream.in_flight) == 2
    stream.write(4096)
    stream.in_flight.pop()(0, None)

    counts = []
    for result in (Result.NO_SPACE, 0, 0, 0):
        stream.answer(result)
        counts.append(len(stream.in_flight))

    assert counts == [2, 1, 1, 0]
    assert [error is None for error in stream.errors] == [True, False, True, True, True]


async def test_window_ends_when_the_neighbour_is_quiet(stream):
    """All waiting writes start then."""
    await read(stream.quiet)
    stream.write(*[MiB] * 8)

    stream.now += large_writes.QUIET_S
    stream.answer()

    assert len(stream.in_flight) == 7


async def test_late_writes_need_their_client(stream):
    """A client that has gone may have repeated them through another sheep."""
    await read(stream.quiet)
    stream.write(2 * MiB, MiB)
    stream.loud.stop_waiting()

    stream.now += 60
    stream.answer()
    await anyio.wait_all_tasks_blocked()

    assert not stream.in_flight and {type(error) for error in stream.errors} == {type(None), TransportError}
