"""When a host has been detached, none of its writes is applied any more, whatever held them back."""

import cbor2
import pytest
import trio
from tests.support.simulation.cluster import simulate

from sheepdog.errors import NotAttached, SheepdogError
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.inode import map_offset
from sheepdog.wire.extensions import VOLUME_ORDER
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result
from sheepdog_redundancy_ec import sheepdog_redundancy

from .cases import slow_except
from .guests import BLOCK, Guest, MiB, make_disk
from .outages import POLICY_2_1, Scene

OBJECTS = 6
OLD, NEW = b"o" * BLOCK, b"n" * BLOCK
REMOTE = "10.0.9.9"  # a host without a sheep


async def command(dog, do, name=b"disk", **fields):
    """The answer to a management command."""
    body = cbor2.dumps({"do": do, "name": name, **fields, "room": bytes(4096)})
    return cbor2.loads((await dog.succeed(Request(VOLUME_ORDER, body=body))).body)


async def succeed(dog, do, **fields):
    answer = await command(dog, do, **fields)
    assert "result" not in answer, answer


async def content(guest):
    return [await guest.read(index * MiB) for index in range(OBJECTS)]


def flood(nursery, guest, refused):
    """Changes each object again and again until that is refused. Every write has other data."""

    async def change(index):
        for count in range(1, 1 << 16):
            try:
                if index == 0 and count % 2:
                    await guest.zero(0, MiB)  # frees the object, so that the next write changes the block map
                else:
                    await guest.write(index * MiB, count.to_bytes(2, "little") * (BLOCK // 2))
            except SheepdogError as error:
                refused.append(type(error))
                return
            await trio.sleep(0.01)

    for index in range(OBJECTS):
        nursery.start_soon(change, index)


def healthy(simulation, host):
    """Nothing fails."""


def isolated(simulation, host):
    """The host is cut off from all others, and the network holds back what it sends."""
    simulation.isolate(host.number)


def unaware(simulation, host):
    """The host's data path works, but it hears nothing from the cluster driver."""
    simulation.cluster.partition(host.node.id)


def lagging(simulation, host):
    """The host stays a member, and hears of the revocation late."""
    simulation.cluster.delay(host.node.id, 1.5)


def cut_from_one(simulation, host):
    """The host stays a member, and its requests to one sheep are held in the network."""
    simulation.network.cut(host.host, simulation.nodes[2].host)


FAULTS = [healthy, isolated, unaware, lagging, cut_from_one]


def revoke_during(fault, seed, *, policy=0, gateway=False):
    async def scenario(simulation):
        dog, _ = await make_disk(simulation, 4, OBJECTS, policy=policy)
        if gateway:
            await simulation.start(1, gateways=True)
            await simulation.settled()
        old, new = simulation.nodes[-1], simulation.nodes[1]
        await succeed(dog, "attach", host=old.host)
        zombie, successor, refused = await Guest.open(old), await Guest.open(new), []
        async with trio.open_nursery() as nursery:
            flood(nursery, zombie, refused)
            await trio.sleep(simulation.random.uniform(0.02, 0.3))  # before or after it has the write leases
            fault(simulation, old)
            await trio.sleep(0.05)
            await succeed(dog, "detach", host=old.host)
            if fault is cut_from_one:
                simulation.heal()  # what the network held arrives now
            revoked = await content(successor)
            assert any(map(any, revoked)), "the host wrote nothing"
            simulation.heal()
            if fault is lagging:
                simulation.cluster.delay(old.node.id, 0)
        await simulation.settled()

        assert refused == [NotAttached] * OBJECTS
        for node in simulation.nodes:
            assert await content(await Guest.open(node)) == revoked
        await succeed(dog, "attach", host=new.host)
        await successor.write(0, NEW)
        assert await zombie.read(0) == NEW
        await simulation.idle()

    simulate(seed, scenario, redundancies=[sheepdog_redundancy()])


@pytest.mark.parametrize("fault", slow_except([isolated, lagging, cut_from_one], cut_from_one))
def test_revocation(fault):
    """The volume stays as it was when the revocation returned, and the host's writes fail."""
    revoke_during(fault, 1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2, 4))
@pytest.mark.parametrize("options", [{}, {"policy": POLICY_2_1}, {"gateway": True}], ids=["copies", "ec", "gateway"])
@pytest.mark.parametrize("fault", FAULTS)
def test_revocation_with_more_seeds(fault, options, seed):
    """The same holds with all faults, for erasure codes, and for a host that stores nothing."""
    revoke_during(fault, seed, **options)


@pytest.mark.parametrize("connected", [True, False], ids=["in the network", "waiting for a connection"])
def test_a_held_write_does_not_outlive_the_revocation(connected):
    """A write that passed the gateway's check is applied before the revocation returns, or never."""

    async def scenario(simulation):
        await simulation.start(4)
        await simulation.format(copies=2, shift=20)
        dog, guest = simulation.client("dog"), simulation.client(REMOTE)
        oid = data_oid(await dog.create_volume("disk", MiB), 0)
        await dog.create(oid)
        primary, replica = (simulation.nodes[number] for number in simulation.copies_of(oid, 2))
        guest.gateway = next(node.number for node in simulation.nodes if node not in (primary, replica))
        dog.gateway = replica.number
        dog.move()
        await succeed(dog, "attach", host=REMOTE)
        await guest.write(oid, 0, OLD)
        pair = simulation.nodes[guest.gateway].host, primary.host
        simulation.network.cut(*pair)
        if not connected:
            simulation.network.break_connections(*pair)
            await trio.sleep(0.05)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(guest.attempt, Request(Op.WRITE_OBJ, oid=oid, body=NEW))
            await trio.sleep(0.05)
            await succeed(dog, "detach", host=REMOTE)
            simulation.heal()
        await simulation.settled()

        assert simulation.check_copies(oid, 2)[:BLOCK] == OLD

    simulate(1, scenario)


def test_the_host_of_the_client_counts():
    """A client is judged by its own address through every sheep, for every kind of change."""

    async def scenario(simulation):
        dog, vid = await make_disk(simulation, 3, OBJECTS)
        local, remote = await Guest.open(simulation.nodes[0]), await Guest.open(simulation.nodes[0])
        remote.volume.identify_client(f"{REMOTE}:40000", simulation.nodes[0].address)
        await succeed(dog, "attach", host=simulation.nodes[0].host)
        await local.write(0, OLD)
        classic, oid = simulation.client(REMOTE), data_oid(vid, 0)
        classic.gateway = 0
        for request in (
            Request(Op.WRITE_OBJ, oid=oid, body=NEW),
            Request(Op.CREATE_AND_WRITE_OBJ, oid=data_oid(vid, 1), body=NEW),
            Request(Op.WRITE_OBJ, oid=inode_oid(vid), offset=map_offset(0), body=bytes(4)),
            Request(Op.REMOVE_OBJ, oid=oid),
            Request(Op.DISCARD_OBJ, oid=oid),
        ):
            assert (await classic.request(request)).result == Result.NOT_ATTACHED, request
        for change in (lambda: remote.write(0, NEW), lambda: remote.trim(0, MiB), lambda: remote.zero(0, BLOCK)):
            with pytest.raises(NotAttached):
                await change()
        assert await remote.read(0) == OLD

        await succeed(dog, "attach", host=simulation.nodes[0].host, shared=True)
        await succeed(dog, "attach", host=REMOTE, shared=True)
        classic.gateway = 2
        classic.move()
        await classic.write(oid, 0, NEW)
        async with trio.open_nursery() as nursery:
            for index in range(1, OBJECTS):
                nursery.start_soon((local, remote)[index % 2].write, index * MiB, NEW)
        assert await content(local) == [NEW] * OBJECTS

    simulate(1, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("renamed", [False, True], ids=["same name", "renamed"])
@pytest.mark.parametrize("setup", ["classic", "init"])
def test_total_outage(renamed, setup):
    """A host that missed its revocation starts first, with its old settings, and writes as early as it can."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(4, 3)
        dog, old, new = simulation.client("dog"), simulation.nodes[3], simulation.nodes[1]
        dog.gateway = 0
        await succeed(dog, "attach", host=old.host)
        await simulation.kill(3, power=True)
        await succeed(dog, "detach", host=old.host)
        if renamed:
            await succeed(dog, "rename", new=b"other")
        await simulation.settled()
        await succeed(dog, "attach", name=b"other" if renamed else b"disk", host=new.host)
        await scene.crash()
        await scene.start(3, 0, 1)
        for number in range(2):  # their settings reach the cluster late
            simulation.cluster.delay(simulation.nodes[number].node.id, 0.5)
        await simulation.restart(2)
        while len(simulation.cluster.view) < 4:
            await trio.sleep(0.001)
        simulation.cluster.delay(simulation.nodes[2].node.id, 0.5)
        zombie, guest = simulation.client(old.host), simulation.client(new.host)
        zombie.gateway, guest.gateway = 3, 1
        while not scene.sheep(3).state.serving:
            await trio.sleep(0.001)
        request = Request(Op.WRITE_OBJ, oid=data_oid(scene.vid, 0), body=OLD)

        assert not scene.sheep(3).state.may_write(scene.vid, "")
        assert (await zombie.request(request)).result == Result.NOT_ATTACHED
        assert await scene.read() == {b"1"}
        await guest.write(data_oid(scene.vid, 0), 0, NEW)

    simulate(1, scenario, setup=setup)


def test_an_unconfirmed_revocation_fails():
    """A member that stays in the cluster and does not confirm makes the command fail; repeating it completes it."""

    async def scenario(simulation):
        dog, _ = await make_disk(simulation, 3, OBJECTS)
        old = simulation.nodes[2]
        await succeed(dog, "attach", host=old.host)
        guest = await Guest.open(old)
        simulation.cluster.delay(old.node.id, 45)
        answer = await command(dog, "detach", host=old.host)
        assert answer["result"] == Result.AGAIN and old.address in answer["why"]

        simulation.cluster.delay(old.node.id, 0)
        await succeed(dog, "detach", host=old.host)
        with pytest.raises(NotAttached):
            await guest.write(0, OLD)

    simulate(1, scenario)


def test_usage_and_overview(monkeypatch):
    """Every sheep tells where a volume is open or attached, and which nodes are silent or absent."""
    monkeypatch.setattr("sheepdog.daemon.control.catalog.attachments.PAGE_BYTES_MAX", 1)

    async def scenario(simulation):
        dog, vid = await make_disk(simulation, 4, OBJECTS)
        vids = {vid: "disk", await dog.create_volume("other", MiB): "other"}
        first, second = sorted(vids)
        await Guest.open(simulation.nodes[1], vids[first])
        remote = await Guest.open(simulation.nodes[2], vids[first])
        remote.volume.identify_client(f"{REMOTE}:40000", simulation.nodes[2].address)
        await Guest.open(simulation.nodes[0], vids[second])
        await succeed(dog, "attach", host=REMOTE)
        pages = [await command(dog, "hosts", after=after) for after in (0, first)]
        assert pages == [
            {"hosts": [[first, ["10.0.0.2", REMOTE]]], "more": True, "silent": []},
            {"hosts": [[second, ["10.0.0.1"]]], "more": False, "silent": []},
        ]

        simulation.isolate(3)
        assert (await command(dog, "hosts"))["silent"] == ["10.0.0.4:7000"]
        await simulation.kill(3)
        await simulation.settled()
        overview = simulation.nodes[0].sheep.control.overview
        assert [(node.name, node.since > 0) for node in (await overview.look()).absent] == [("10.0.0.4:7000", True)]
        assert (overview.attachments("disk").hosts, overview.attachments("other")) == ((REMOTE,), None)

        scene = Scene(simulation)
        await scene.crash()
        await scene.start(0, 1)
        absent = (await scene.sheep(0).control.overview.look()).absent
        assert [(node.name, node.since) for node in absent] == [("10.0.0.3:7000", 0)]

    simulate(1, scenario)
