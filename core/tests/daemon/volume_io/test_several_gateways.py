"""One volume that several gateways have open is one disk."""

import random
from contextlib import suppress
from functools import partial

import anyio
import anyio.lowlevel
import pytest
from tests.support.verifying.guest import Guest

from sheepdog.contracts.services import completed
from sheepdog.errors import SheepdogError, VdiNotFound
from sheepdog.model.ids import is_inode
from sheepdog.wire.results import Result

from .conftest import Control

MiB = 1024 * 1024
BLOCK = 4096


async def write(volume, offset, data):
    await completed(lambda done: volume.write(offset, data, done))


async def read(volume, offset, length):
    return bytes(await completed(lambda done: volume.read(offset, length, done)))


@pytest.fixture
def make_gateways(make_cluster):
    """``cluster, gateways = make_gateways(count, seed)``."""

    def make(count, seed=None, **options):
        cluster, first = make_cluster(seed, **options)
        return cluster, [first, *(Control(cluster, first.spawn).volumes for _ in range(count - 1))]

    return make


async def test_live_migration(make_gateways):
    """The destination opened the disk early: what the source writes until its end is there, and all around it too."""
    cluster, (here, there) = make_gateways(2)
    cluster.create_vdi("vm", 16 * MiB)
    await write(await here.open("vm"), 0, b"template")
    await cluster.snapshot_vdi("vm", "gold")
    source, destination = await here.open("vm"), await there.open("vm")

    await write(source, 0, b"S" * 4)  # a copy of the snapshot's object
    await write(source, 8 * MiB, b"S" * 8192)  # and a new one
    await source.aclose()
    assert await read(destination, 0, 8) == b"SSSSlate"
    assert await read(destination, 8 * MiB, 4) == b"SSSS"
    await write(destination, 8 * MiB, b"D" * 4096)
    await write(destination, 12 * MiB, b"D")

    assert await read(destination, 8 * MiB + 4095, 2) == b"DS"
    assert cluster.content("vm")[12 * MiB] == ord("D")


async def test_closed_while_an_object_is_made(make_gateways, monkeypatch):
    """A guest's connection breaks during a write, and it reconnects.

    No other gateway may change the map until the begun changes have ended, and all of them count.
    """
    cluster, (here, there) = make_gateways(2)
    cluster.create_vdi("vm", 16 * MiB)
    first, other = await here.open("vm"), await there.open("vm")
    held, real = [], cluster.submit_create

    def submit_create(oid, offset, data, done, **options):
        if not held:
            real(oid, offset, data, lambda *answer: held.append(lambda: done(*answer)), **options)
        else:
            real(oid, offset, data, done, **options)

    monkeypatch.setattr(cluster, "submit_create", submit_create)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(write, first, 0, b"a")
        while not held:
            await anyio.lowlevel.checkpoint()
        await first.aclose()
        again = await here.open("vm")
        tasks.start_soon(write, other, 8 * MiB, b"b")
        await anyio.sleep(0.3)
        assert not cluster.stored_map(cluster.working("vm"))

        held[0]()

    assert [await read(volume, 0, 1) for volume in (again, other)] == [b"a"] * 2
    assert await read(again, 8 * MiB, 1) == b"b"


async def test_a_write_to_an_object_that_is_created_again(make_gateways, monkeypatch):
    """A gateway whose map is outdated must not write to an object that the inode does not name yet.

    The other gateway repeats its creation, and has stored the entry when the first one reads it after its write.
    """
    cluster, (here, there) = make_gateways(2)
    cluster.create_vdi("vm", 16 * MiB)
    creator = await here.open("vm")
    await write(creator, 0, b"old")
    other = await there.open("vm")
    await completed(lambda done: creator.discard(0, 4 * MiB, done))
    repeats, create, plain_write = [], cluster.submit_create, cluster.submit_write

    def submit_create(oid, offset, data, done, **options):
        create(oid, offset, data, lambda *_: repeats.append(partial(create, oid, offset, data, done)), **options)

    def repeat():
        while repeats:
            repeats.pop()()

    def submit_write(oid, offset, data, done, **options):
        async def answer_late(*answer):
            repeat()
            await anyio.sleep(0.05)
            done(*answer)

        plain_write(oid, offset, data, done if is_inode(oid) else partial(tasks.start_soon, answer_late), **options)

    monkeypatch.setattr(cluster, "submit_create", submit_create)
    monkeypatch.setattr(cluster, "submit_write", submit_write)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(write, creator, 0, b"a")
        while not repeats:
            await anyio.lowlevel.checkpoint()
        tasks.start_soon(write, other, 1, b"b")
        await anyio.sleep(0.1)
        repeat()

    assert await read(creator, 0, 2) == b"ab"


async def test_alone_nothing_is_asked(make_gateways):
    """Where one gateway has the volume open, holes cost no request and the map is not read again."""
    cluster, (here, _) = make_gateways(2)
    cluster.create_vdi("vm", 64 * MiB)
    volume = await here.open("vm")
    await write(volume, 0, b"x")
    cluster.log.clear()

    assert await read(volume, 32 * MiB, 10) == bytes(10)
    assert volume.extents(0, 8 * MiB) == [(4 * MiB, True), (4 * MiB, False)]
    await write(volume, 10, b"y")

    assert cluster.log == [("write", cluster.working("vm") << 32)]


async def test_extents_without_the_right(make_gateways):
    """Who does not know the map for certain calls nothing a hole."""
    cluster, (here, there) = make_gateways(2)
    cluster.create_vdi("vm", 64 * MiB)
    first, second = await here.open("vm"), await there.open("vm")
    await write(first, 0, b"x")

    assert second.extents(0, 64 * MiB) == [(64 * MiB, True)]
    await first.aclose()
    await write(second, 8 * MiB, b"x")
    assert second.extents(0, 12 * MiB) == [(4 * MiB, True), (4 * MiB, False), (4 * MiB, True)]


async def test_others_write_before_the_map_is_stored(make_gateways, monkeypatch):
    """Others may write to a new object before the gateway that made it hears that the map names it. What they wrote is
    no hole there."""
    cluster, (here, there) = make_gateways(2)
    cluster.create_vdi("vm", 16 * MiB)
    first, second = await here.open("vm"), await there.open("vm")
    answers, found, real = [], [], cluster.submit_write

    def submit_write(oid, offset, data, done, **options):
        real(oid, offset, data, (lambda *answer: answers.append((done, answer))) if is_inode(oid) else done, **options)

    async def read_here(offset, length):
        found.append(await read(first, offset, length))

    monkeypatch.setattr(cluster, "submit_write", submit_write)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(write, first, 0, b"a")
        while not answers:
            await anyio.lowlevel.checkpoint()
        assert await read(second, 0, 1) == b"a"
        await write(second, BLOCK, b"b")

        assert first.extents(0, 8 * MiB) == [(4 * MiB, True), (4 * MiB, False)]
        tasks.start_soon(read_here, BLOCK, 1)
        tasks.start_soon(read_here, BLOCK, 4 * MiB)
        await anyio.wait_all_tasks_blocked()
        ((done, answer),) = answers
        done(*answer)

    assert [data[:1] for data in found] == [b"b", b"b"]


async def test_right_that_comes_back(make_gateways, monkeypatch):
    """A snapshot brings the right back to the gateway that was about to give it: who waits gets it nevertheless."""
    cluster, (here, there) = make_gateways(2)
    cluster.create_vdi("vm", 16 * MiB)
    await here.open("vm")
    second = await there.open("vm")
    real, given = cluster.gateways[0].release_map_lease, []

    async def release_map_lease(vid):
        given.append(vid)
        if len(given) > 1:
            await real(vid)

    monkeypatch.setattr(cluster.gateways[0], "release_map_lease", release_map_lease)
    with anyio.fail_after(10):
        await write(second, 0, b"x")

    assert len(given) == 2


async def test_deleted_for_everybody(make_gateways):
    """A deletion ends the volume at each gateway at once, also for requests that wait."""
    cluster, gateways = make_gateways(3)
    vid = cluster.create_vdi("vm", 16 * MiB)
    volumes = [await gateway.open("vm") for gateway in gateways]
    cluster.delete_vdi(vid)
    cluster.create_vdi("vm", 16 * MiB)

    for volume in volumes:
        with pytest.raises(VdiNotFound):
            await write(volume, 0, b"x")
        with pytest.raises(VdiNotFound):
            await read(volume, 0, 1)
    assert not any(cluster.content("vm"))


async def test_a_gateway_that_was_away(make_gateways):
    """A gateway that was no member for a while drops its cached state, and continues with the current volume."""
    cluster, (here, there) = make_gateways(2)
    cluster.create_vdi("vm", 16 * MiB)
    volume = await here.open("vm")
    assert await read(volume, 0, 1) == b"\0"

    control = cluster.gateways[0]
    control.member = False
    await control.release_map_lease(cluster.working("vm"))
    other = await there.open("vm")
    await write(other, 0, b"1")
    cluster.gateways.remove(control)  # it does not hear of the snapshot
    await cluster.snapshot_vdi("vm", "s")
    await write(other, 0, b"2")
    cluster.gateways.append(control)
    here.rejoined()
    control.member = True

    assert await read(volume, 0, 1) == b"2"
    assert volume.shared.device.vid == cluster.working("vm")


@pytest.mark.parametrize(("seed", "anyio_backend"), [(seed, ("asyncio", "trio")[seed % 2]) for seed in range(12)])
async def test_random_requests_have_an_order(make_gateways, seed, monkeypatch):
    """Whatever clients of three gateways write, free, and read at once, with snapshots and reopenings in between: each
    read is explained by some order of the writes."""
    monkeypatch.setattr("sheepdog.daemon.data.volume_io.device_lease.HOLD_S", 0.001)
    chance = random.Random(seed)
    cluster, gateways = make_gateways(3, seed, shift=16)
    guest = Guest(atomic_bytes=BLOCK)
    objects, blocks, size = 5, 3, 1 << 16  # of each object the first blocks
    cluster.create_vdi("vm", objects * size)
    tags = iter(range(1, 1 << 30))

    async def client(gateway, rounds):
        volume = await gateway.open("vm")
        for _ in range(rounds):
            index, block = chance.randrange(objects), chance.randrange(blocks)
            at, name = index * size + block * BLOCK, index * blocks + block
            action = chance.random()
            if action < 0.45:
                began = guest.history.now()
                guest.check(name, await read(volume, at, BLOCK), began)
            elif action < 0.85:
                with guest.write(name, BLOCK) as data:
                    await write(volume, at, data)
            elif action < 0.93:
                with guest.write(index * blocks, blocks * BLOCK, zeros=True):
                    await completed(partial(volume.discard, index * size, size))
            elif action < 0.96:
                await volume.aclose()
                volume = await gateway.open("vm")
            else:
                await cluster.snapshot_vdi("vm", f"s{next(tags)}")
        await volume.aclose()

    with anyio.fail_after(60):
        async with anyio.create_task_group() as tasks:
            for gateway in gateways:
                for _ in range(2):
                    tasks.start_soon(client, gateway, 60)


async def test_failing_look_ends_in_an_error(make_gateways):
    """When the volume cannot be read after a snapshot, requests get that error, and later ones try again."""
    cluster, (here, _) = make_gateways(2)
    cluster.create_vdi("vm", 16 * MiB)
    volume = await here.open("vm")
    await write(volume, 0, b"x")
    cluster.faults += [("read", 0x03)] * 2

    await cluster.snapshot_vdi("vm", "s")
    with pytest.raises(SheepdogError):
        await read(volume, 0, 1)
    cluster.faults.clear()

    assert await read(volume, 0, 1) == b"x"


def fail_after_storing(cluster, monkeypatch, request):
    """The next such request takes effect and then fails, as when one replica refuses it. It removes no object."""
    submit = getattr(cluster, request)

    def failing(oid, offset, data, done, **options):
        if request == "submit_write" and not is_inode(oid):
            return submit(oid, offset, data, done, **options)
        monkeypatch.setattr(cluster, request, submit)
        before = dict(cluster.objects)
        submit(oid, offset, data, lambda *_: None, **options)
        cluster.objects.update(before)
        return done(Result.EIO, None)

    monkeypatch.setattr(cluster, request, failing)


@pytest.mark.parametrize(("request_", "length"), [("submit_write", 4 * MiB), ("submit_discard", BLOCK)])
async def test_write_after_a_failed_discard(make_gateways, monkeypatch, request_, length):
    """A discard fails although it has cleared the map entry. The next write is stored where the inode finds it."""
    cluster, (here,) = make_gateways(1)
    cluster.create_vdi("vm", 8 * MiB)
    volume = await here.open("vm")
    await write(volume, 0, b"old")
    fail_after_storing(cluster, monkeypatch, request_)
    with suppress(SheepdogError):
        await completed(lambda done: volume.discard(0, length, done))

    await write(volume, 0, b"new")

    assert cluster.content("vm")[:3] == b"new"


async def test_write_elsewhere_after_a_failed_first_write(make_gateways, monkeypatch):
    """A first write fails although the inode names its object. What another gateway writes there is not replaced."""
    cluster, (here, there) = make_gateways(2)
    cluster.create_vdi("vm", 8 * MiB)
    first, second = await here.open("vm"), await there.open("vm")
    fail_after_storing(cluster, monkeypatch, "submit_write")
    with suppress(SheepdogError):
        await write(first, 0, b"a")

    await read(second, 0, 1)
    await write(second, 1, b"b")
    await write(first, 0, b"a")

    assert cluster.content("vm")[:2] == b"ab"


@pytest.mark.parametrize("change", ["first write", "free", "punch"])
async def test_failed_map_change_is_reported(make_gateways, monkeypatch, change):
    """A map entry that only some replicas have stored is no reason to acknowledge the request."""
    cluster, (here,) = make_gateways(1)
    cluster.create_vdi("vm", 8 * MiB)
    volume = await here.open("vm")
    await write(volume, 0, b"old")
    fail_after_storing(cluster, monkeypatch, "submit_discard" if change == "punch" else "submit_write")
    start = {
        "first write": partial(volume.write, 4 * MiB, b"new"),
        "free": partial(volume.write_zeroes, 0, 4 * MiB, True),
        "punch": partial(volume.write_zeroes, 0, BLOCK, True),
    }[change]

    with pytest.raises(SheepdogError):
        await completed(start)


async def test_write_to_a_hypervolume_after_a_failed_discard(make_gateways, monkeypatch):
    """A discard fails although the stored tree has lost the entry. The next write is there after a new open."""
    cluster, (here, there) = make_gateways(2)
    cluster.create_vdi("vm", 8 * MiB, store_policy=1)
    volume = await here.open("vm")
    await write(volume, 0, b"old")
    fail_after_storing(cluster, monkeypatch, "submit_write")
    with suppress(SheepdogError):
        await completed(lambda done: volume.discard(0, 4 * MiB, done))

    await write(volume, 0, b"new")

    assert await read(await there.open("vm"), 0, 3) == b"new"


async def test_reload_that_is_older_than_a_failed_change(make_gateways, monkeypatch):
    """A failed change cannot be read back while a reload is under way. The map of that reload is not trusted."""
    cluster, (here,) = make_gateways(1)
    cluster.create_vdi("vm", 8 * MiB)
    volume = await here.open("vm")
    await write(volume, 0, b"old")
    submit_read = cluster.submit_read

    def discard_meanwhile(oid, offset, length, done):
        def was_read(result, data):
            monkeypatch.setattr(cluster, "submit_read", submit_read)
            fail_after_storing(cluster, monkeypatch, "submit_write")
            cluster.faults.append(("read", Result.EIO))
            volume.discard(0, 4 * MiB, lambda *_: done(result, data))

        submit_read(oid, offset, length, was_read if offset else done)

    monkeypatch.setattr(cluster, "submit_read", discard_meanwhile)
    await volume.refresh()

    await write(volume, 0, b"new")

    assert cluster.content("vm")[:3] == b"new"


async def test_zeros_that_wait_for_an_older_reload(make_gateways, monkeypatch):
    """After a snapshot, one gateway allocates an object while the other still loads its map, which shows a hole."""
    cluster, (here, there) = make_gateways(2)
    cluster.create_vdi("vm", 8 * MiB)
    source, target = await here.open("vm"), await there.open("vm")
    await cluster.snapshot_vdi("vm", "s")
    await write(source, 4 * MiB, b"thawed")
    await anyio.wait_all_tasks_blocked()
    submit_read, held = cluster.submit_read, []

    def hold_map(oid, offset, length, done):
        submit_read(oid, offset, length, (lambda *answer: held.append(partial(done, *answer))) if offset else done)

    with monkeypatch.context() as patch:
        patch.setattr(cluster, "submit_read", hold_map)
        there.retiring(cluster.working("vm"))
        while not held:
            await anyio.lowlevel.checkpoint()
    await write(source, 0, b"old")

    await completed(lambda done: (target.write_zeroes(0, 4 * MiB, True, done), held[0]()))

    assert cluster.content("vm")[:3] == bytes(3)


async def test_write_beside_the_discard_that_empties_a_shared_object(make_gateways, monkeypatch):
    """A snapshot makes the discard wait before it frees the object. What is written elsewhere in it meanwhile stays."""
    cluster, (here,) = make_gateways(1)
    cluster.create_vdi("vm", 8 * MiB)
    volume = await here.open("vm")
    await write(volume, 0, b"old")
    await cluster.snapshot_vdi("vm", "first")
    assert await read(volume, 0, 3) == b"old"
    held = []

    async with anyio.create_task_group() as tasks:
        with monkeypatch.context() as patch:
            patch.setattr(cluster, "submit_write", lambda oid, offset, data, done, **_: held.append(done))
            tasks.start_soon(completed, partial(volume.discard, 0, BLOCK))
            while not held:
                await anyio.lowlevel.checkpoint()
        tasks.start_soon(write, volume, MiB, b"new")
        await anyio.wait_all_tasks_blocked()
        await cluster.snapshot_vdi("vm", "second")
        held[0](Result.NETWORK_ERROR, None)

    assert await read(volume, MiB, 3) == b"new"
