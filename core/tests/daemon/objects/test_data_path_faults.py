"""The data path when responses get lost, epochs begin during a request, and outcomes are unknown."""

from __future__ import annotations

from collections import deque
from functools import partial
from itertools import permutations
from types import SimpleNamespace

import anyio
import pytest

from sheepdog.builtin.tcp import sheepdog_transport
from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.data.objects.divergent import LOG_MAX, DivergentObjects
from sheepdog.daemon.data.objects.fanout import FanOut
from sheepdog.daemon.data.objects.primary import PlainChange
from sheepdog.daemon.data.requests import connection, retries
from sheepdog.daemon.data.requests.client import Client
from sheepdog.errors import ShardCorrupt, SheepdogError, StoreBusy, StoreDeviceError
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.ids import data_oid, inode_oid, ledger_oid, vid_of
from sheepdog.model.inode import MAP_OFFSET
from sheepdog.model.ring import Ring
from sheepdog.wire.extensions import FORWARD_DECREF, FORWARD_REMOVE, FORWARD_WRITE
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result

from ..data_plane import planes

pytestmark = pytest.mark.anyio
OID = data_oid(0x123456, 1)


async def wait_for(condition):
    with anyio.fail_after(10):
        while not condition():
            await anyio.sleep(0.005)


def content(plane, oid, length):
    buffer = bytearray(length)
    plane.store.read_into(ShardKey(oid), memoryview(buffer), offset_bytes=0)
    return bytes(buffer)


def primary_of(sheep, oid):
    return next(plane for plane in sheep if plane.placer.placement(oid).here)


def intercept(plane, opcode, handler):
    """``handler(original, connection, request)`` serves the next request with that opcode."""
    handlers = plane.dispatcher._handlers
    original = handlers[opcode]

    def once(connection, request):
        handlers[opcode] = original
        handler(original, connection, request)

    handlers[opcode] = once


def refuse(original, connection, request):
    connection.reply(request, Result.NETWORK_ERROR)


class LosesAnswers:
    """A connection that breaks when it is to carry an answer."""

    def __init__(self, connection):
        self._connection = connection

    def __getattr__(self, name):
        return getattr(self._connection, name)

    def reply(self, *_):
        self._connection._inflight -= 1
        self._connection.channel.abort()


def answer_lost(original, connection, request):
    original(LosesAnswers(connection), request)


# ---- what is remembered of changes that failed


@pytest.mark.parametrize(
    ("results", "outcome", "is_marked"),
    [
        ([0, 0], 0, False),
        ([Result.NO_OBJ, Result.NO_OBJ], Result.NO_OBJ, False),
        ([0, Result.NO_OBJ], Result.NETWORK_ERROR, True),
        ([Result.OLD_NODE_VER, Result.OLD_NODE_VER], Result.OLD_NODE_VER, True),
        ([Result.NO_OBJ, Result.OLD_NODE_VER], Result.OLD_NODE_VER, True),
        ([0, Result.NO_OBJ, Result.NETWORK_ERROR, Result.NO_SPACE], Result.NO_SPACE, True),
    ],
)
def test_one_result_of_many(results, outcome, is_marked):
    """In any order. Unless all nodes made the change or all lack the object, the replicas may differ."""
    for order in permutations(results):
        divergent, ended = DivergentObjects(), []
        fan = FanOut(SimpleNamespace(epoch=1), divergent, OID, len(order), ended.append)
        for result in order:
            fan.stored(result)

        assert (ended, OID in divergent.oids) == ([outcome], is_marked)
        with pytest.raises(AssertionError, match="more results"):
            fan.stored(0)


def test_holders_remember_until_it_is_settled():
    """The low-water mark stays below an incomplete change, because the primary may die before the resync."""
    divergent = DivergentObjects()
    first, second, third = (divergent.begin(oid) for oid in (1, 2, 3))
    divergent.end(first, True)
    divergent.end(second, False)
    divergent.end(third, True)
    assert divergent.low_water == second

    log = deque()
    divergent.applied(log, second, 2, divergent.low_water)
    divergent.applied(log, 0, 0, divergent.low_water)
    assert list(log) == [(second, 2)]

    divergent.resynced(2)
    divergent.applied(log, 0, 0, divergent.low_water)
    assert divergent.low_water == third + 1 and not log


def test_memory_of_applied_changes_is_bounded():
    """A replica node marks the changes that overflow its log, so they are resynced and not forgotten."""
    divergent = DivergentObjects()
    log = deque()
    for number in range(1, LOG_MAX + 11):
        divergent.applied(log, number, 1000 + number, 1)

    assert len(log) == LOG_MAX
    assert list(divergent.oids) == [1000 + number for number in range(1, 11)]


def test_low_water_across_the_wrap():
    """Sequence numbers wrap after the largest one, and older ones still compare as older."""
    divergent = DivergentObjects()
    divergent._next = divergent.low_water = 0xFFFFFFFE
    numbers = [divergent.begin(oid) for oid in (1, 2, 3)]
    assert numbers == [0xFFFFFFFE, 0xFFFFFFFF, 1]

    log = deque()
    for number, oid in zip(numbers, (1, 2, 3), strict=True):
        divergent.applied(log, number, oid, divergent.low_water)
    divergent.end(numbers[0], True)
    divergent.end(numbers[1], True)
    divergent.applied(log, 0, 0, divergent.low_water)

    assert list(log) == [(1, 3)]


# ---- changes that must wait, and for how long


async def test_change_that_waited_through_a_new_ring(make_store):
    """A queued change that starts under another ring goes to the nodes of that ring, or is not acknowledged."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        primary = primary_of(sheep, OID)
        await primary.objects.create(OID, 0, b"a" * 512)
        release = []
        primary.primary.queues.enter(OID, release.append, lambda _: None)
        results = []
        placement = primary.placer.placement(OID)
        primary.primary.write([PlainChange(OID, 0, b"b" * 512, placement, results.append)])
        nodes = [plane.node for plane in sheep]
        for plane in sheep:
            plane.join(nodes, 2, 3)
        with primary.batcher:
            release[0](0)

        assert results == [Result.OLD_NODE_VER]
        assert content(primary, OID, 512) == b"a" * 512


async def test_change_that_waited_until_the_session_was_lost(make_store):
    """A sheep that is no member applies nothing that waited for its turn."""
    async with planes(1, make_store, sheepdog_transport) as (plane,):
        await plane.objects.create(OID, 0, b"a" * 512)
        release, results = [], []
        plane.primary.queues.enter(OID, release.append, lambda _: None)
        plane.primary.write([PlainChange(OID, 0, b"b" * 512, plane.placer.placement(OID), results.append)])
        plane.state.install(status=ClusterStatus.WAIT)
        release[0](0)

        assert results == [Result.OLD_NODE_VER]
        assert content(plane, OID, 512) == b"a" * 512


async def test_write_waits_for_a_former_holder(make_store):
    """After a move, no write is acknowledged while a former replica node may still serve the older version."""
    async with planes(4, make_store, sheepdog_transport, copies=2) as sheep:
        nodes = [plane.node for plane in sheep]
        for plane in sheep[:3]:
            plane.join(nodes[:3], 2, 2)
        oid = next(
            oid for oid in (data_oid(0x123456, index) for index in range(1000))
            if Ring(nodes[:3]).holders(oid, 2)[0] == Ring(nodes).holders(oid, 2)[0]
            and Ring(nodes).holders(oid, 2)[1] == nodes[3]
        )  # fmt: skip
        first = primary_of(sheep[:3], oid)
        late = next(plane for plane in sheep[:3] if plane.placer.placement(oid).index == 1)
        await first.objects.create(oid, 0, b"old")
        for plane in sheep:
            if plane is not late:
                plane.join(nodes, 3, 2)
        await sheep[3].recovery.fetched(oid, REPLICA)
        done = []

        async def write():
            await first.objects.write(oid, 0, b"new")
            done.append(True)

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(write)
            await wait_for(lambda: first.gateway.parked)
            await anyio.sleep(0.1)
            assert bytes(await late.objects.read(oid, 0, 3)) == b"old"
            assert not done
            late.join(nodes, 3, 2)
            await wait_for(lambda: done)

        assert bytes(await late.objects.read(oid, 0, 3)) == b"new"


async def test_primary_that_cannot_fetch_its_copy_now(make_store):
    """While it is unknown whether an object exists, the client waits, and is not told that there is none."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        primary = primary_of(sheep, OID)
        await primary.objects.create(OID, 0, b"a" * 512)
        primary.store.remove(ShardKey(OID))
        fetch = primary.recovery.fetch

        def fail_once(oid, index, done):
            primary.recovery.fetch = fetch
            done(Result.NETWORK_ERROR)

        primary.recovery.fetch = fail_once
        await primary.objects.write(OID, 0, b"b" * 512)

        assert [content(plane, OID, 512) for plane in sheep] == [b"b" * 512] * 3


async def test_sheep_do_not_wait_for_each_other(make_store, monkeypatch):
    """Two sheep that are each other's primaries serve any number of forwarded writes: neither stops reading."""
    monkeypatch.setattr(connection, "INFLIGHT_MAX", 4)
    async with planes(2, make_store, sheepdog_transport) as sheep:
        one, other = sheep
        oids = [data_oid(0x123456, index) for index in range(40)]
        of_one = next(oid for oid in oids if primary_of(sheep, oid) is one)
        of_other = next(oid for oid in oids if primary_of(sheep, oid) is other)
        for oid in (of_one, of_other):
            await one.objects.create(oid, 0, b"")
        with anyio.fail_after(10):
            async with anyio.create_task_group() as tasks:
                for number in range(100):
                    tasks.start_soon(one.objects.write, of_other, number * 512, b"x" * 512)
                    tasks.start_soon(other.objects.write, of_one, number * 512, b"y" * 512)

        assert content(one, of_one, 51200) == content(other, of_one, 51200) == b"y" * 51200


# ---- removals and references


async def test_removal_does_not_outlive_its_epoch(make_store):
    """A private object whose removal was overtaken by a new epoch stays, as its owner may have created it again."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        vid, index = 0xA, next(
            index for index in range(64)
            if primary_of(sheep, data_oid(0xA, index)) is not primary_of(sheep, inode_oid(0xA))
        )  # fmt: skip
        oid = data_oid(vid, index)
        entry = MAP_OFFSET + 4 * index
        await sheep[0].objects.create(inode_oid(vid), 0, b"name")
        await sheep[0].objects.create(oid, 0, b"old")
        await sheep[0].objects.write(inode_oid(vid), entry, vid.to_bytes(4, "little"))
        mapper, keeper = primary_of(sheep, inode_oid(vid)), primary_of(sheep, oid)
        held = []
        intercept(keeper, FORWARD_REMOVE, lambda original, connection, request: held.append((connection, request)))
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(mapper.objects.write, inode_oid(vid), entry, bytes(4))
            await wait_for(lambda: held)
            nodes = [plane.node for plane in sheep]
            for plane in sheep:
                plane.join(nodes, 2, 3)
            await keeper.objects.create(oid, 0, b"new")
            with keeper.batcher:
                held[0][0].reply(held[0][1], Result.OLD_NODE_VER)
            await wait_for(lambda: mapper.references.idle)

        assert [content(plane, oid, 3) for plane in sheep] == [b"new"] * 3


async def test_removal_of_a_client_that_left(make_store):
    """A removal that waits to be tried again is dropped when its client has gone."""
    async with planes(1, make_store, sheepdog_transport) as (plane,):
        await plane.objects.create(OID, 0, b"a")
        results = []
        plane.state.install(status=ClusterStatus.WAIT)
        plane.gateway.submit_remove(OID, results.append, wanted=lambda: False)
        plane.state.install(status=ClusterStatus.OK)

        assert results == [Result.NETWORK_ERROR]
        assert plane.store.exists(ShardKey(OID))


async def test_client_that_does_not_wait(make_store):
    """Changes of a client that awaits nothing more are made, its first ones too, unless they would have to wait."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        gateway = next(plane for plane in sheep if plane is not primary_of(sheep, OID))
        client = Client()
        client.patient = False
        results = []

        def create(data):
            gateway.gateway.submit_create(OID, 0, data, lambda result, _: results.append(result), client=client)

        with gateway.batcher:
            create(b"now")
        await wait_for(lambda: results)
        gateway.state.install(status=ClusterStatus.WAIT)
        create(b"later")
        gateway.state.install(status=ClusterStatus.OK)
        await wait_for(lambda: len(results) == 2)

        assert results == [0, Result.NETWORK_ERROR]
        assert [content(plane, OID, 5) for plane in sheep] == [b"now\0\0"] * 3


async def make_ledger(sheep):
    """A ledger with three references of generation 1: its object must outlive two drops."""
    ledger = ledger_oid(OID)
    await sheep[0].objects.create(OID, 0, b"shared")
    done = []
    with sheep[0].batcher:
        sheep[0].gateway.submit_decref(ledger, 0, 3, done.append)
    await wait_for(lambda: done)
    assert counters(sheep[0]) == (0, 3)
    return ledger


def counters(plane):
    return tuple(memoryview(content(plane, ledger_oid(OID), 8)).cast("i"))


async def test_reference_is_dropped_once_when_the_answer_is_lost(make_store):
    """When the connection breaks after a drop was carried out, it is not repeated."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        ledger = await make_ledger(sheep)
        primary = primary_of(sheep, ledger)
        asking = next(plane for plane in sheep if plane is not primary)
        intercept(primary, FORWARD_DECREF, answer_lost)
        done = []
        with asking.batcher:
            asking.gateway.submit_decref(ledger, 1, 0, done.append)
        await wait_for(lambda: done)
        await wait_for(lambda: all(counters(plane) == (0, 2) for plane in sheep))

        assert done == [Result.EIO]


async def test_reference_is_dropped_once_when_a_holder_fails(make_store):
    """A drop that the primary has carried out counts, and a replica node that missed it is resynced."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        ledger = await make_ledger(sheep)
        primary = primary_of(sheep, ledger)
        holder = next(plane for plane in sheep if plane is not primary)
        intercept(holder, Op.WRITE_PEER, refuse)
        done = []
        with primary.batcher:
            primary.gateway.submit_decref(ledger, 1, 0, done.append)
        await wait_for(lambda: done)
        await wait_for(lambda: all(counters(plane) == (0, 2) for plane in sheep))

        assert done == [0]


@pytest.mark.parametrize(
    "trouble",
    [StoreDeviceError("disk /d failed"), ShardCorrupt(inode_oid(0xA), REPLICA, "a block differs"), StoreBusy("files")],
    ids=lambda error: type(error).__name__,
)
async def test_map_that_cannot_be_read(make_store, trouble):
    """A map write that meets trouble with what the page cache has is answered, and those after it get their turn."""
    async with planes(1, make_store, sheepdog_transport) as (plane,):
        oid = inode_oid(0xA)
        await plane.objects.create(oid, 0, b"name")
        read = plane.store.try_read_into

        def failing(*arguments, **named):
            plane.store.try_read_into = read
            raise trouble

        plane.store.try_read_into = failing
        with anyio.fail_after(10):
            await plane.objects.write(oid, MAP_OFFSET, (0xA).to_bytes(4, "little"))
            await plane.objects.write(oid, MAP_OFFSET + 4, (0xA).to_bytes(4, "little"))

        assert content(plane, oid, MAP_OFFSET + 8)[MAP_OFFSET:] == 2 * (0xA).to_bytes(4, "little")


@pytest.mark.parametrize("refused", [0, 1, 2])
async def test_corrupt_copies_beside_holders_that_do_not_answer(make_store, refused):
    """While a silent replica node may have an intact replica, a read waits for it, however many are corrupt."""
    async with planes(3, make_store, sheepdog_transport) as sheep:
        await sheep[0].objects.create(OID, 0, b"right")
        reader = sheep[0]
        good = next(plane for plane in sheep[1:] if plane.node.id == reader.placer.placement(OID).others[-1])

        def corrupt(*_, **__):
            raise ShardCorrupt(OID, REPLICA, "a block differs")

        for plane in sheep:
            if plane is not good:
                plane.store.try_read_into = corrupt

        def refuse_some(original, connection, request, left=refused):
            if left:
                intercept(good, Op.READ_PEER, lambda *call: refuse_some(*call, left=left - 1))
                refuse(original, connection, request)
            else:
                original(connection, request)

        intercept(good, Op.READ_PEER, refuse_some)
        with anyio.fail_after(10):
            assert await reader.objects.read(OID, 0, 5) == b"right"


async def test_drain_waits_for_the_changes_before_it(make_store):
    """A later write of the same object that ends first, as one that a snapshot refuses does, does not end the drain."""
    async with planes(2, make_store, sheepdog_transport) as sheep:
        primary = primary_of(sheep, OID)
        gateway = next(plane for plane in sheep if plane is not primary)
        await gateway.objects.create(OID, 0, b"old")
        held, seen = [], []
        intercept(primary, FORWARD_WRITE, lambda original, *request: held.append(partial(original, *request)))

        async def drain():
            await gateway.gateway.drain(vid_of(OID))
            seen.append(content(primary, OID, 3))

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(gateway.objects.write, OID, 0, b"new")
            await wait_for(lambda: held)
            tasks.start_soon(drain)
            await wait_for(lambda: gateway.gateway.drains)
            await gateway.objects.write(OID, 8, b"later")
            await gateway.objects.read(OID, 0, 1)
            with primary.batcher:
                held[0]()

        assert seen == [b"new"]


async def test_drain_after_a_map_write_whose_retries_ran_out(make_store, monkeypatch):
    """The client gets EIO, but the primary may still make the change. A drain waits for it there."""
    async with planes(2, make_store, sheepdog_transport) as sheep:
        inode = inode_oid(vid_of(OID))
        primary = primary_of(sheep, inode)
        gateway = next(plane for plane in sheep if plane is not primary)
        await gateway.objects.create(inode, 0, b"old")
        monkeypatch.setattr(retries, "PATIENCE_S", -1.0)
        intercept(primary, FORWARD_WRITE, refuse)
        with pytest.raises(SheepdogError) as failure:
            await gateway.objects.write(inode, MAP_OFFSET, bytes(4))
        assert failure.value.result == Result.EIO
        monkeypatch.undo()
        late, order = [], []
        primary.primary.queues.enter(inode, late.append, lambda _: order.append("change"))

        async def drain():
            await gateway.gateway.drain(vid_of(OID))
            order.append("drain")

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(drain)
            await anyio.wait_all_tasks_blocked()
            with primary.batcher:
                late[0](0)

        assert order == ["change", "drain"] and not gateway.gateway.unanswered
