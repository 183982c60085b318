"""Which shard is right, and that nothing else is ever copied: judged by values, and by real data planes."""

import hashlib
import random
from contextlib import suppress
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import anyio
import pytest
from tests.support.fakes.local_stores import checksummed
from tests.support.fakes.store import MemoryMedium, MemoryStore

from sheepdog.builtin.copies import CopiesFactory
from sheepdog.contracts.store import REPLICA, ShardKey, StoreOptions
from sheepdog.daemon.config import ScrubConfig
from sheepdog.daemon.data.objects.verdicts import Inspection, Outcome, Verdict, best_of, judge_shards
from sheepdog.daemon.edges.object_store.checksum_files import ChecksumFiles
from sheepdog.daemon.repair.scrub.damage import DamageWatch
from sheepdog.daemon.repair.scrub.inspector import Inspector
from sheepdog.daemon.repair.scrub.notes import ScrubNotes
from sheepdog.daemon.repair.scrub.repair import Repairs
from sheepdog.daemon.repair.scrub.scrub import Scrubber
from sheepdog.errors import ShardCorrupt, SheepdogError, TransportError
from sheepdog.model.ids import inode_oid
from sheepdog.testing.kits.transport import until
from sheepdog.toolkit.filestore.io import nonzero_runs

from ..data_plane import random_bytes
from ..recovery_world import OBJECT, world

pytestmark = pytest.mark.timeout(60)

MISSING, UNKNOWN, RIGHT, CORRUPT = Verdict.MISSING, Verdict.UNKNOWN, Verdict.RIGHT, Verdict.CORRUPT
A, B, C = (bytes([number]) * 20 for number in (1, 2, 3))


@pytest.mark.parametrize(
    ("looks", "best"),
    [
        ([(RIGHT, A), (RIGHT, A), (RIGHT, A)], A),
        ([(RIGHT, A), (CORRUPT, B), (CORRUPT, B)], A),
        ([(RIGHT, A), (UNKNOWN, B), (UNKNOWN, B)], A),
        ([(RIGHT, A), (RIGHT, B), (UNKNOWN, B)], B),
        ([(RIGHT, A), (RIGHT, B), (MISSING, b"")], None),
        ([(UNKNOWN, A), (UNKNOWN, A), (UNKNOWN, B)], A),
        ([(UNKNOWN, A), (UNKNOWN, B), (UNKNOWN, C)], None),
        ([(UNKNOWN, A), (UNKNOWN, B), (CORRUPT, C)], None),
        ([(UNKNOWN, A), (CORRUPT, B), (CORRUPT, C)], A),
        ([(UNKNOWN, A), (UNKNOWN, B), (CORRUPT, A)], B),
        ([(UNKNOWN, A), (CORRUPT, A), (CORRUPT, A)], None),
        ([(CORRUPT, A), (CORRUPT, A), (CORRUPT, A)], None),
        ([(CORRUPT, A)], None),
        ([(UNKNOWN, A), (MISSING, b""), (MISSING, b"")], A),
        ([(MISSING, b""), (MISSING, b"")], None),
    ],
)
def test_best_of(looks, best):
    """A checksum decides, then the majority; what a checksum calls wrong is not right only because two have it."""
    found = {number: Inspection(verdict, digest) for number, (verdict, digest) in enumerate(looks)}

    assert best_of(found) == best


@pytest.mark.parametrize(
    ("looks", "best"),
    [
        ([(RIGHT, A), (RIGHT, A), (UNKNOWN, B)], A),
        ([(RIGHT, A), (UNKNOWN, B), (UNKNOWN, B)], B),
        ([(RIGHT, A), (RIGHT, A), *[(UNKNOWN, B)] * 4, (UNKNOWN, C)], B),
        ([(RIGHT, A), (CORRUPT, B), (CORRUPT, B)], A),
        ([(RIGHT, A), (UNKNOWN, B), (CORRUPT, B)], A),
        ([(RIGHT, A), (UNKNOWN, B), (UNKNOWN, C)], A),
        ([(UNKNOWN, A), (UNKNOWN, B)], None),
    ],
)
def test_best_of_by_majority(looks, best):
    """For ``vdi check``, the majority wins over checksums, unless its content is known to be corrupt."""
    found = {number: Inspection(verdict, digest) for number, (verdict, digest) in enumerate(looks)}

    assert best_of(found, by_majority=True) == best


def test_outcome_travels():
    """What a comparison came to arrives as it was sent."""
    for outcome in (Outcome(), Outcome(2, 1, True), Outcome(31, 31, False)):
        assert Outcome.unpack(outcome.pack()) == outcome


def strips_of(scheme, seed):
    data = random.Random(seed).randbytes(512 * 8)
    return {write.index: bytes(write.data) for write in scheme.split(data, offset_bytes=0)}


def spoilt(strip, at=100):
    return strip[:at] + bytes([strip[at] ^ 1]) + strip[at + 1 :]


@pytest.fixture(params=[(0x11, 3), (0x22, 6)], ids=["2:1", "4:2"])
def scheme(request):
    ec = pytest.importorskip("sheepdog_redundancy_ec")
    return ec.sheepdog_redundancy().scheme(*request.param)


def test_strips_that_fit(scheme):
    """Shards that fit together are right, with and without checksums, and a missing one is computed."""
    whole = strips_of(scheme, 1)

    assert judge_shards(scheme, whole, set(), range(scheme.shards)) == {}
    assert judge_shards(scheme, whole, set(whole), range(scheme.shards)) == {}
    rest = {index: strip for index, strip in whole.items() if index != 1}
    assert {
        index: bytes(strip) for index, strip in judge_shards(scheme, rest, set(), range(scheme.shards)).items()
    } == {1: whole[1]}


def test_strips_by_checksum(scheme):
    """Verified shards determine the content of all other ones."""
    whole = strips_of(scheme, 2)
    right = set(range(1, scheme.shards_to_read + 1))
    parts = {**whole, 0: spoilt(whole[0])}

    wrong = judge_shards(scheme, parts, right, range(scheme.shards))

    assert {index: bytes(strip) for index, strip in wrong.items()} == {0: whole[0]}


def test_strips_that_nothing_tells(scheme):
    """Too few shards, or verified ones from different writes, are left alone."""
    whole = strips_of(scheme, 3)
    few = {index: whole[index] for index in range(scheme.shards_to_read - 1)}

    assert judge_shards(scheme, few, set(), range(scheme.shards)) is None
    assert judge_shards(scheme, {**whole, 0: strips_of(scheme, 4)[0]}, set(whole), range(scheme.shards)) is None


def test_strips_by_parity(scheme):
    """Without checksums, one wrong shard is found if there is parity to spare. Otherwise nothing is changed."""
    whole = strips_of(scheme, 5)
    for bad in whole:
        wrong = judge_shards(scheme, {**whole, bad: spoilt(whole[bad])}, set(), range(scheme.shards))
        if scheme.shards - scheme.shards_to_read < 2:
            assert wrong is None
        else:
            assert {index: bytes(strip) for index, strip in wrong.items()} == {bad: whole[bad]}


# ---- data planes


@pytest.fixture
def anyio_backend():
    return "asyncio"


class Scene:
    """Sheep with checksums and a scrub each, whose media the test can spoil."""

    def __init__(self, sheep, found):
        self.world = sheep
        self.found = found
        self.scrubbers = [plane.scrubber for plane in sheep.sheep]

    def plane(self, number):
        return self.world.sheep[number]

    def spoil(self, number, oid, at=5000, index=REPLICA):
        inner = self.plane(number).store.engine
        byte = bytearray(1)
        inner.read_into(ShardKey(oid, index), memoryview(byte), offset_bytes=at)
        inner.write(ShardKey(oid, index), bytes([byte[0] ^ 1]), offset_bytes=at, durable=False)

    def forget(self, *numbers):
        """As after kill -9 of these, or before they ever kept checksums."""
        for number in numbers:
            store = self.plane(number).store
            with store.checked._table.lock:
                for key in list(store.checked._states):
                    store.checked._files.drop(key)
                    store.checked._table.forget(key)

    def stored(self, number, oid, index=REPLICA):
        inner = self.plane(number).store.engine
        content = bytearray(inner.size(ShardKey(oid, index)))
        inner.read_into(ShardKey(oid, index), memoryview(content), offset_bytes=0)
        return bytes(content)

    def known(self, number, oid):
        store = self.plane(number).store
        return store.verify(ShardKey(oid), offset_bytes=0, length_bytes=OBJECT).complete

    async def scrub(self):
        for scrubber in self.scrubbers:
            scrubber.start(1 << 40)
        with anyio.fail_after(20):
            await anyio.sleep(0.02)
            while any(s.status()["running"] or s.status()["repairing"] for s in self.scrubbers):
                await anyio.sleep(0.01)
        return [scrubber.status() for scrubber in self.scrubbers]


@pytest.fixture
async def scene(tmp_path):
    found = []

    def make_store(zone):
        base = tmp_path / str(zone)
        base.mkdir()
        inner = MemoryStore(StoreOptions((str(base),)), MemoryMedium())
        return checksummed(inner, ChecksumFiles(str(base), durable=True, boot_id="b"))

    async with world(4, make_store, copies=3, factories=(CopiesFactory(),)) as made, anyio.create_task_group() as tasks:
        for number, plane in enumerate(made.sheep):
            inspector = Inspector(plane.state, plane.shards, plane.peers, plane.executor)
            plane.recovery.resyncer._inspect_all = inspector.inspect_all
            repairs = Repairs(
                plane.state, plane.primary, plane.shards, plane.placer, plane.peers, plane.executor, plane.batcher,
                plane.dispatcher, plane.recovery, plane.gateway.striped, inspector,
            )  # fmt: skip
            plane.repairs = repairs
            plane.scrubber = Scrubber(
                ScrubConfig(0), ScrubNotes(), plane.state, plane.shards, plane.placer, repairs, plane.recovery,
                plane.executor, plane.clock, random.Random(number), plane.stats,
                lambda oid, index, reason, number=number: found.append((number, oid, index)),
                DamageWatch(plane.state, plane.shards, plane.placer, plane.recovery, None, plane.executor, plane.clock),
            )  # fmt: skip
            tasks.start_soon(plane.scrubber.run)
        yield Scene(made, found)
        tasks.cancel_scope.cancel()


def content_of(seed):
    return random_bytes(seed, OBJECT)


@pytest.mark.anyio
async def test_last_pass_lies_in_the_future(scene):
    """A clock that was years ahead during the last pass does not put off the next one for years."""
    notes, now = ScrubNotes(), scene.plane(0).clock.time()
    notes.state.started = notes.state.finished = now + 1e8
    scrubber = replace(scene.scrubbers[0], _config=ScrubConfig(86400), _notes=notes)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(scrubber.run)
        await until(lambda: scrubber.status()["next"] > now, "a time for the next pass")
        tasks.cancel_scope.cancel()

    assert now < scrubber.status()["next"] < now + 2 * 86400


@pytest.mark.anyio
async def test_repair_continues_after_a_restart(scene, tmp_path):
    """A node that could not repair a corrupt replica before it stopped does so without another read or pass."""
    oid, plane = scene.world.object_on(0, 1, 2, copies=3), scene.plane(1)
    await plane.objects.create(oid, 0, content_of(1))
    scene.spoil(1, oid)

    async def run(scrubber, condition):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(scrubber.run)
            await until(condition, "the scrub")
            tasks.cancel_scope.cancel()

    refusing = SimpleNamespace(compare=AsyncMock(side_effect=TransportError("no answer")))
    plane.scrubber = before = replace(plane.scrubber, _notes=ScrubNotes(str(tmp_path)), _repairs=refusing)
    await plane.objects.read(oid, 4096, 4096)
    await run(before, lambda: refusing.compare.called)
    plane.scrubber = after = replace(plane.scrubber, _notes=ScrubNotes(str(tmp_path)), _repairs=plane.repairs)
    await run(after, lambda: after.status()["repaired"])

    assert scene.world.content(1, oid) == content_of(1)


@pytest.mark.anyio
async def test_corrupt_copies_are_announced_and_repaired(scene):
    """A read of a corrupt replica returns the data of another one, notifies observers, and starts a repair."""
    oid = scene.world.object_on(0, 1, 2, copies=3)
    good = content_of(1)
    await scene.plane(0).objects.create(oid, 0, good)
    scene.spoil(0, oid)
    scene.spoil(1, oid)

    for number in range(4):
        assert await scene.plane(number).objects.read(oid, 4096, 4096) == good[4096:8192]
    with anyio.fail_after(10):
        while not all(scene.stored(number, oid) == good for number in (0, 1, 2)):
            await anyio.sleep(0.01)

    assert sorted(set(scene.found)) == [(0, oid, -1), (1, oid, -1)]


@pytest.mark.anyio
async def test_copy_of_an_unknown_copy(scene):
    """What recovery takes from a copy without checksums gets none by that: copies that have them are believed."""
    oid = scene.world.object_on(0, 1, 2, copies=3)
    good = content_of(3)
    await scene.plane(0).objects.create(oid, 0, good)
    scene.forget(0)
    scene.spoil(0, oid)

    await scene.world.change(0, 1, 3)
    await scene.world.recovered()
    assert scene.stored(3, oid) == scene.stored(0, oid) != good, "the first holder was the source"
    assert not scene.known(3, oid)
    await scene.scrub()

    for number in (0, 1, 3):
        assert scene.stored(number, oid) == good and scene.known(number, oid)


@pytest.mark.anyio
async def test_copy_of_a_known_copy(scene):
    """What recovery takes from a copy with checksums has them at once."""
    oid = scene.world.object_on(0, 1, 2, copies=3)
    await scene.plane(0).objects.create(oid, 0, content_of(4))

    await scene.world.change(0, 1, 3)
    await scene.world.recovered()

    assert scene.stored(3, oid) == content_of(4) and scene.known(3, oid)


@pytest.mark.anyio
async def test_unknown_copies_are_compared(scene):
    """Copies without checksums get them when they agree; one that differs becomes as the others."""
    oid = scene.world.object_on(0, 1, 2, copies=3)
    other = scene.world.object_on(1, 2, 0, copies=3)
    for number, each in enumerate((oid, other)):
        await scene.plane(0).objects.create(each, 0, content_of(number))
    scene.forget(0, 1, 2)
    scene.spoil(0, oid)
    assert not scene.known(1, oid)

    states = await scene.scrub()

    for number in (0, 1, 2):
        assert scene.stored(number, oid) == content_of(0)
        assert scene.stored(number, other) == content_of(1)
        assert scene.known(number, oid) and scene.known(number, other)
    assert not any(state["unrepairable"] for state in states)
    assert sum(state["repaired"] for state in states) == 1


@pytest.mark.anyio
async def test_unknown_copies_are_compared_after_the_start(scene):
    """After its start, a node compares the shards without checksums by itself, and reads no others."""
    oid = scene.world.object_on(0, 1, 2, copies=3)
    known = scene.world.object_on(1, 2, 0, copies=3)
    for number, each in enumerate((oid, known)):
        await scene.plane(0).objects.create(each, 0, content_of(number))
    for number in (0, 1, 2):
        scene.plane(number).store.upkeep()
        scene.plane(number).store.upkeep()
        store = scene.plane(number).store
        store.checked._files.drop(ShardKey(oid))
        with store.checked._table.lock:
            for key in list(store.checked._states):
                store.checked._table.forget(key)
    scene.spoil(0, oid)
    scene.spoil(1, known)

    async with anyio.create_task_group() as tasks:
        for plane in scene.world.sheep:
            plane.scrubber._config = ScrubConfig(interval_s=1)
            tasks.start_soon(plane.scrubber._catch_up)

    for number in (0, 1, 2):
        assert scene.stored(number, oid) == content_of(0) and scene.known(number, oid)
    assert scene.stored(1, known) != content_of(1), "that is for a read or a pass to find"
    assert [scrubber.status()["unknown"] for scrubber in scene.scrubbers] == [0] * 4


@pytest.mark.anyio
async def test_checksum_outweighs_the_majority(scene):
    """Two equal copies without checksums do not replace one that is known to be right."""
    oid = scene.world.object_on(0, 1, 2, copies=3)
    good = content_of(2)
    await scene.plane(0).objects.create(oid, 0, good)
    scene.forget(0, 1)
    for number in (0, 1):
        scene.spoil(number, oid)

    await scene.scrub()

    assert [scene.stored(number, oid) == good for number in (0, 1, 2)] == [True] * 3


@pytest.mark.anyio
async def test_repair_of_one_copy_touches_no_other(scene):
    """What ``vdi check`` asks for is done to that copy alone; nothing is brought in line with the primary's later."""
    oid = scene.world.object_on(0, 1, 2, copies=3)
    good = content_of(7)
    await scene.plane(0).objects.create(oid, 0, good)
    scene.forget(0, 1, 2)
    scene.spoil(0, oid)
    scene.spoil(2, oid, at=9000)
    scene.plane(1).store.accept(ShardKey(oid), hashlib.sha1(good).digest())
    before = scene.stored(0, oid)

    await scene.plane(2).repairs.repair(oid)
    await anyio.sleep(1.0)  # longer than an object waits for its resync

    assert scene.stored(2, oid) == good
    assert scene.stored(0, oid) == before
    assert oid not in scene.plane(0).divergent.oids


@pytest.mark.anyio
@pytest.mark.parametrize("known", [False, True])
async def test_settling_prefers_what_is_right(scene, known):
    """A resync does not copy the primary's data over replicas that are known to be right."""
    oid = scene.world.object_on(0, 1, 2, copies=3)
    good = content_of(6)
    await scene.plane(0).objects.create(oid, 0, good)
    if not known:
        scene.forget(0)
    scene.spoil(0, oid)
    plane = scene.plane(0)
    plane.divergent.oids[oid] = None
    ended = anyio.Event()
    results = []

    def done(result):
        results.append(result)
        ended.set()

    with plane.batcher:
        plane.primary.resync_here(oid, done)
    with anyio.fail_after(10):
        await ended.wait()

    assert results == [0]
    assert [scene.stored(number, oid) == good for number in (0, 1, 2)] == [True] * 3


@pytest.mark.anyio
@pytest.mark.parametrize("by_scrub", [True, False])
async def test_a_former_primary_does_not_repair_itself(scene, monkeypatch, by_scrub):
    """The good replica arrives late, after the primary of the next epoch has acknowledged a write."""
    made, plane = scene.world, scene.plane(0)
    oid = made.object_on(3, 0, 1, 2, copies=4)
    await made.change(0, 1, 2)
    await made.recovered()
    await plane.objects.create(oid, 0, content_of(8))
    scene.forget(0)
    scene.spoil(0, oid)
    resyncer, ended = plane.recovery.resyncer, anyio.Event()
    read_copy = resyncer.read_copy

    async def late(*what):
        answer = await read_copy(*what)
        await made.change(0, 1, 2, 3)
        await scene.plane(3).objects.write(oid, 0, b"n" * 512)
        return answer

    monkeypatch.setattr(resyncer, "read_copy", late)
    if by_scrub:
        with suppress(SheepdogError):
            await plane.repairs.compare(oid)
    else:
        plane.gateway.primary.queues.enter(oid, partial(resyncer.resync, oid), lambda _: ended.set())
        await ended.wait()

    assert scene.stored(0, oid)[:512].count(b"n") == 512


@pytest.mark.anyio
async def test_nothing_good_is_left(scene):
    """Corrupt replicas are kept as they are and listed, and are repaired when an intact one turns up."""
    oid = scene.world.object_on(0, 1, 2, copies=3)
    good = content_of(3)
    await scene.plane(0).objects.create(oid, 0, good)
    for number in (0, 1, 2):
        scene.spoil(number, oid)
    before = [scene.stored(number, oid) for number in (0, 1, 2)]

    with pytest.raises(SheepdogError):
        await scene.plane(3).objects.read(oid, 0, 8192)
    states = await scene.scrub()
    assert [len(state["unrepairable"]) for state in states] == [1, 1, 1, 0]
    assert states[0]["unrepairable"][0][:2] == [f"{oid:016x}", -1]
    assert [scene.stored(number, oid) for number in (0, 1, 2)] == before
    scene.spoil(2, oid)  # back to what it was
    states = await scene.scrub()

    assert not any(state["unrepairable"] for state in states)
    assert [scene.stored(number, oid) == good for number in (0, 1, 2)] == [True] * 3


@pytest.mark.anyio
async def test_writes_beside_comparisons(scene):
    """Comparing an object that is written to all the time finds nothing, and loses nothing."""
    oid = scene.world.object_on(0, 1, 2, copies=3)
    expected = bytearray(content_of(4))
    await scene.plane(0).objects.create(oid, 0, bytes(expected))
    done = False

    async def compare():
        while not done:
            scene.forget(0, 1, 2)
            outcome = await scene.plane(0).repairs.compare(oid)
            assert outcome == Outcome()
            await anyio.sleep(0.001)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(compare)
        rng = random.Random(4)
        for number in range(150):
            offset = rng.randrange(OBJECT // 512) * 512
            data = rng.randbytes(512)
            await scene.plane(number % 4).objects.write(oid, offset, data)
            expected[offset : offset + 512] = data
        done = True

    digest = hashlib.sha1(expected).digest()
    assert [hashlib.sha1(scene.stored(number, oid)).digest() for number in (0, 1, 2)] == [digest] * 3
    assert scene.found == []


@pytest.mark.anyio
async def test_corrupt_source_in_recovery(scene):
    """A recovering node takes the intact replica, never the corrupt one. Without one it waits, and loses nothing."""
    made = scene.world
    oid = made.object_on(0, 1, 2, 3, copies=4)
    lost = made.object_on(1, 0, 2, 3, copies=4)
    good = content_of(5)
    for each in (oid, lost):
        await scene.plane(0).objects.create(each, 0, good)
    scene.spoil(0, oid)
    for number in (0, 1):
        scene.spoil(number, lost)
    before = [scene.stored(number, lost) for number in (0, 1)]

    await made.change(0, 1, 3)
    await made.recovered()
    with anyio.fail_after(10):
        while scene.stored(3, oid) != good or scene.stored(0, oid) != good:
            await anyio.sleep(0.01)

    assert not made.has(3, lost)
    assert [scene.stored(number, lost) for number in (0, 1)] == before
    assert scene.stored(2, lost) == good
    await made.change(0, 1, 2, 3)
    await made.recovered()
    await scene.scrub()
    assert scene.stored(0, lost) == good


@pytest.mark.anyio
@pytest.mark.parametrize("recovering", [True, False])
async def test_repair_is_retried_after_the_recovery(scene, monkeypatch, recovering):
    """A new replica node may not have fetched the only intact replica yet. In a clean epoch, a retry is useless."""
    plane, key = scene.plane(0), ShardKey(scene.world.object_on(0, 1, 2, copies=3))
    progress, epoch = plane.recovery.shared.progress, plane.state.epoch
    monkeypatch.setattr(plane.repairs, "compare", AsyncMock(side_effect=[Outcome(1, 0, True), Outcome(1, 1, False)]))
    progress.clean_epoch = epoch - recovering
    plane.scrubber.found(ShardCorrupt(*key, "a bad bit"))
    await until(lambda: plane.scrubber.status()["unrepairable"])

    plane.scrubber.tick()
    assert not plane.shards.in_repair(key)
    progress.clean_epoch = epoch
    plane.scrubber.tick()

    assert plane.shards.in_repair(key) == recovering
    await until(lambda: bool(plane.scrubber.status()["unrepairable"]) != recovering)


@pytest.mark.anyio
async def test_a_corrupt_stale_version_does_not_stop_recovery(scene, monkeypatch):
    """A node that returns compares its own version with the live one, and must fetch the object if it cannot."""
    monkeypatch.setattr("sheepdog.daemon.repair.recovery.transfer.missing.COMPARE_BYTES_MIN", 0)
    made, good = scene.world, content_of(6)
    oid = made.object_on(0, 1, 2, copies=3)
    await scene.plane(0).objects.create(oid, 0, good)
    scene.spoil(2, oid)
    plane = scene.plane(2)
    await plane.recovery.retire_all(plane.state.epoch)

    assert await plane.recovery.missing.fetched(oid, -1) == 0
    assert scene.stored(2, oid) == good


def with_holes(self, key, *, epoch=None):
    """Where blocks of zeros are holes."""
    content = memoryview(bytearray(self.size(key)))
    MemoryStore.read_into(self, key, content, offset_bytes=0)
    return [(start, stop - start) for start, stop in nonzero_runs(content, 0)]


@pytest.mark.anyio
async def test_holes_are_not_read(scene, monkeypatch):
    """A pass over an inode reads the blocks that hold something. Where a disk lost one and left a hole, that is
    found and repaired."""
    monkeypatch.setattr(MemoryStore, "extents", with_holes)
    oid = inode_oid(0x77)
    content = b"header" + bytes(5_000_000) + b"references"
    await scene.plane(0).objects.create(oid, 0, content)
    holders = scene.world.holders(oid)
    read = []
    for number in holders:
        inner = scene.plane(number).store.engine
        monkeypatch.setattr(
            inner, "read_into", lambda key, view, _of=inner, **at: read.append(len(view)) or MemoryStore.read_into(
                _of, key, view, **at
            )
        )  # fmt: skip

    await scene.scrub()

    assert 0 < sum(read) <= len(holders) * 3 * 4096
    damaged = scene.plane(holders[1]).store.engine
    damaged.discard(ShardKey(oid), offset_bytes=4_900_000, length_bytes=300_000, durable=False)
    await scene.scrub()
    assert scene.found == [(holders[1], oid, REPLICA)]
    assert scene.stored(holders[1], oid).startswith(content)
