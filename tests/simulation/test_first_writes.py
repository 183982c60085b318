"""The first small write to an object of a thin volume: direct creations, and the map write that they share."""

import pytest
import trio
from tests.support.simulation.cluster import simulate

from sheepdog.daemon.data.objects.direct_creations import PAUSE_S
from sheepdog.daemon.data.volume_io.creations import WAIT_MAX_S
from sheepdog.model.ids import data_oid
from sheepdog.wire.extensions import FORWARD_CREATE
from sheepdog.wire.opcodes import Op
from sheepdog.wire.peer_messages import ShardChange
from sheepdog.wire.results import Result

from .cases import seeds
from .guests import BLOCK, ZEROS, Guest, MiB, make_disk
from .operations import run

OBJECTS = 24
DATA = b"d" * BLOCK


async def begin(simulation, hosts=3):
    """A guest that is fenced at all primaries, the vid, and the indexes of holes with another node as the primary."""
    _, vid = await make_disk(simulation, hosts, 2 * OBJECTS)
    guest = await Guest.open(simulation.nodes[0])
    for index in range(OBJECTS, 2 * OBJECTS):
        await guest.write(index * MiB, DATA)
    await trio.sleep(PAUSE_S)
    placement = guest.sheep.gateway.placer.placement
    return guest, vid, [index for index in range(OBJECTS) if not placement(data_oid(vid, index)).here]


def forwarded(simulation):
    return sum(node.sheep.stats.peer.by_opcode[FORWARD_CREATE] for node in simulation.nodes)


async def write_all(guest, indexes):
    async with trio.open_nursery() as nursery:
        for index in indexes:
            nursery.start_soon(guest.write, index * MiB, DATA)


def test_no_hop_and_one_map_write():
    """Writes that are in flight together reach all replicas without their primaries, and share a map write."""

    async def scenario(simulation):
        guest, vid, holes = await begin(simulation)
        map_, sizes, before = guest.volume.shared.device.map, [], forwarded(simulation)
        store = map_.store
        map_.store = lambda changes, *rest: (sizes.append(len(changes)), store(changes, *rest))

        await write_all(guest, holes)

        assert forwarded(simulation) == before and sizes == [len(holes)]
        assert all(simulation.check_copies(data_oid(vid, index), 3)[:BLOCK] == DATA for index in holes)

    simulate(1, scenario, thin=True, latency_s=(0.0001, 0.001))


def test_a_stuck_creation_delays_the_others_once():
    """A map write waits only so long for a creation that does not end, and the next one does not wait for it again."""

    async def scenario(simulation):
        guest, _, holes = await begin(simulation)
        device, waited = guest.volume.shared.device, []
        change, store = device.writes.change, device.map.store
        device.writes.change = lambda *arguments: (waited.append(trio.current_time()), change(*arguments))
        device.map.store = lambda *arguments: (waited.append(trio.current_time() - waited.pop()), store(*arguments))
        device.writes.creating(holes.pop(), BLOCK)

        for index in holes[:2]:
            await guest.write(index * MiB, DATA)

        assert waited == [pytest.approx(WAIT_MAX_S, abs=0.0015), 0]

    simulate(1, scenario, thin=True)


def test_an_unmapped_object_is_replaced():
    """What an interrupted write has left does not show through. For a while, creations then go to their primaries."""

    async def scenario(simulation):
        guest, vid, holes = await begin(simulation)
        await guest.sheep.objects.create(data_oid(vid, holes[0]), BLOCK, b"left over")
        before = forwarded(simulation)

        await guest.write(holes[0] * MiB, DATA)
        await guest.write(holes[1] * MiB, DATA)
        await trio.sleep(PAUSE_S)
        await guest.write(holes[2] * MiB, DATA)

        assert forwarded(simulation) - before == 2
        assert simulation.check_copies(data_oid(vid, holes[0]), 3)[: 2 * BLOCK] == DATA + ZEROS
        await simulation.idle()

    simulate(1, scenario, thin=True)


@pytest.mark.parametrize("tear", [0, 1], ids=["batch decoder", "in pieces"])
@pytest.mark.parametrize("obstacle", ["replica", "change", "mark", None])
def test_a_node_refuses(obstacle, tear):
    """A direct creation changes nothing at a node that has the replica, or where the object is busy or marked."""

    async def scenario(simulation):
        guest, vid, holes = await begin(simulation)
        oid, other = data_oid(vid, holes[0]), simulation.nodes[1].sheep
        if obstacle == "replica":
            await guest.write(holes[0] * MiB, DATA)
        elif obstacle == "change":
            assert other.gateway.primary.queues.join(oid, None)
        elif obstacle == "mark":
            other.gateway.primary.divergent.oids[oid] = None
            other.gateway.primary.divergent.hopeless.add(oid)
        before, link = simulation.copies_of(oid, 3), guest.sheep.gateway.peers.link(other.state.me.id)
        late = ShardChange(Op.CREATE_AND_WRITE_PEER, oid, 0, b"l" * BLOCK, 3, only_new=True)

        response = await guest.sheep.gateway.peers.answer_to(lambda done: link.request(late, other.state.epoch, done))

        assert response.result == (Result.AGAIN if obstacle else 0)
        assert (simulation.copies_of(oid, 3) == before) == bool(obstacle)

    simulate(1, scenario, thin=True, tear=tear)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds("1-4"))
@pytest.mark.parametrize("victim", ["gateway", "other"])
def test_a_host_dies_meanwhile(victim, seed):
    """Each acknowledged write is on all replicas, each other one is there or not, and the volume takes more writes."""

    async def scenario(simulation):
        guest, vid, _ = await begin(simulation, 4)
        rng, acknowledged = simulation.fork_random(), set()
        for index in range(OBJECTS):
            with guest.sheep.batcher:
                guest.volume.write(index * MiB, DATA, lambda error, _, index=index: error or acknowledged.add(index))
            await trio.sleep(rng.uniform(0, 0.002))
        assert len(acknowledged) < OBJECTS, "no write is under way"
        dead = 0 if victim == "gateway" else rng.randrange(1, 4)
        await simulation.kill(dead, power=not simulation.nosync)
        await trio.sleep(rng.uniform(0, 8))
        await simulation.restart(dead)
        await simulation.settled()

        guest = await Guest.open(simulation.nodes[2])
        assert victim == "gateway" or len(acknowledged) == OBJECTS
        for index in range(OBJECTS):
            found = await guest.read(index * MiB)
            assert found == DATA or (found == ZEROS and index not in acknowledged)
            await guest.write(index * MiB + BLOCK, DATA)
            assert simulation.check_copies(data_oid(vid, index), 3)[: 2 * BLOCK] == found + DATA

    simulate(seed, scenario, thin=True)


@pytest.mark.parametrize("policy", [0, 0x11], ids=["3", "2:1"])
def test_the_resync_of_an_interrupted_creation(policy):
    """The node that has missed the creation gets the written block, and not the zeros around it."""

    async def scenario(simulation):
        _, vid = await make_disk(simulation, 3, 1, policy=policy)
        guest, oid = await Guest.open(simulation.nodes[0]), data_oid(vid, 0)
        await guest.write(MiB // 2, DATA)
        await simulation.idle()
        node = next(node for node in simulation.nodes if not node.sheep.gateway.placer.placement(oid).here)
        store, stats = node.sheep.gateway.shards.store, node.sheep.stats.peer
        (key,) = [key for key in list(store.keys()) if key.oid == oid]
        digest, before = store.digest(key), stats.rx_bytes
        store.remove(key)

        node.sheep.divergent.oids[oid] = None
        await simulation.idle()

        assert store.digest(key) == digest and stats.rx_bytes - before < 2 * BLOCK

    run(scenario, thin=True)
