"""What a guest gave up on one sheep is not done after what it did through another one, however the network holds it."""

from functools import partial

import pytest
import trio
from tests.support.simulation.cluster import simulate

from sheepdog.daemon.data.requests.fencing import FENCE_S, FENCE_S_MAX, Fences
from sheepdog.model.ids import data_oid
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Op

from .cases import slow_except
from .reaching import reaching

COPIES = 2
OLD, NEW = b"old" * 512, b"new" * 512
LARGE = b"x" * (512 << 10)


async def make_object(simulation, client):
    """A new volume's first object, its primary, and the nodes without a replica of it."""
    oid = data_oid(await client.create_volume("disk", 1 << 20), 0)
    await client.create(oid)
    replicas = list(simulation.copies_of(oid, COPIES))
    return oid, simulation.nodes[replicas[0]], [node for node in simulation.nodes if node.number not in replicas]


async def cut(simulation, gateway, primary):
    """Nothing passes between the two, but both keep running."""
    simulation.network.cut(gateway.host, primary.host)


async def cut_and_broken(simulation, gateway, primary):
    """Besides, the connection breaks, so that what is sent waits for a new one."""
    await cut(simulation, gateway, primary)
    simulation.network.break_connections(gateway.host, primary.host)


async def isolated(simulation, gateway, primary):
    """The gateway is cut off from all hosts, including the guest's."""
    simulation.isolate(gateway.number)


@pytest.mark.parametrize("seed", slow_except(range(2), 0))
@pytest.mark.parametrize("through_primary", slow_except([False, True], False), ids=["gateway", "primary"])
@pytest.mark.parametrize("lasting_s", slow_except([0.3, 4.0], 4.0))
@pytest.mark.parametrize("fault", [cut, cut_and_broken, isolated])
def test_a_write_that_was_given_up_is_not_made_after_newer_ones(fault, lasting_s, through_primary, seed):
    """A guest whose gateway cannot reach the primary continues through another sheep, or the primary itself.

    The write that it abandoned is not applied when the network has healed.
    """

    async def scenario(simulation):
        await simulation.start(4)
        await simulation.format(copies=COPIES, shift=20)
        admin, guest = simulation.client("dog"), simulation.client("guest")
        oid, primary, (gateway, other) = await make_object(simulation, admin)
        guest.gateway = gateway.number
        await guest.write(oid, 0, b"first")
        await fault(simulation, gateway, primary)
        request = Request(Op.WRITE_OBJ, oid=oid, offset=0, body=OLD)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(guest.attempt, request)
            await trio.sleep(0.2)
            guest.move(abruptly=True)
        guest.gateway = (primary if through_primary else other).number
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(heal_later, simulation, lasting_s)
            await guest.write(oid, 0, OLD)
            await guest.write(oid, 0, NEW)
            took = trio.current_time() - began
        await trio.sleep(3)
        await simulation.settled()

        assert simulation.check_copies(oid, COPIES)[: len(NEW)] == NEW
        for node in simulation.nodes:
            admin.gateway = node.number
            admin.move()
            assert await admin.read(oid, 0, len(NEW)) == NEW
        await simulation.idle()
        return took

    # The primary asks for a mark behind the held write, and ends the connection if the network holds that too long.
    held = fault is not cut_and_broken and lasting_s > FENCE_S
    with reaching(Fences, "_end", lambda fences, one: one in fences._left) if held else reaching(Fences, "make"):
        assert simulate(seed, scenario) < 3


async def heal_later(simulation, after_s):
    await trio.sleep(after_s)
    simulation.heal()


def test_a_fence_ends_no_connection_when_all_is_well():
    """New clients come and write while others do: no connection between sheep is given up for it."""

    async def scenario(simulation):
        await simulation.start(4)
        await simulation.format(copies=COPIES, shift=20)
        admin = simulation.client("dog")
        oid = data_oid(await admin.create_volume("disk", 1 << 20), 0)
        await admin.create(oid)

        async def guest(number):
            client = simulation.client(f"vm{number}")
            for count in range(5):
                await client.write(oid, number * 512, bytes([count]) * 512)
                client.move()

        before = connections(simulation)
        async with trio.open_nursery() as nursery:
            for number in range(8):
                nursery.start_soon(guest, number)
        assert before <= connections(simulation)
        await simulation.idle()

    simulate(1, scenario)


@pytest.mark.parametrize(("transfer_s", "survives"), [(3 * FENCE_S, True), (2 * FENCE_S_MAX, False)])
def test_fence_behind_a_slow_transfer(transfer_s, survives):
    """A new client does not make a large write on a slow link start again, unless it would wait for too long."""

    async def scenario(simulation):
        await simulation.start(4)
        await simulation.format(copies=COPIES, shift=20)
        first, second = simulation.client("first"), simulation.client("second")
        oid, primary, (gateway, _) = await make_object(simulation, first)
        first.gateway, second.gateway = gateway.number, primary.number
        first.move()
        await first.write(oid, 0, OLD)
        slow = next(one for one, node in primary.sheep.fences.incoming.items() if node == gateway.sheep.state.me.id)
        throttle(slow.channel.peer, len(LARGE) / transfer_s)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(first.write, oid, len(NEW), LARGE)
            await trio.sleep(0.2)
            with trio.fail_after(FENCE_S_MAX + 1):
                await second.write(oid, 0, NEW)

        assert slow.open == survives
        assert await second.read(oid, 0, len(NEW + LARGE)) == NEW + LARGE

    simulate(1, scenario)


def test_a_new_connection_ends_the_older_ones():
    """A write that the network holds in a broken connection is not made after those on the next one."""

    async def scenario(simulation):
        await simulation.start(4)
        await simulation.format(copies=COPIES, shift=20)
        guest = simulation.client("guest")
        oid, primary, (gateway, _) = await make_object(simulation, guest)
        guest.gateway = gateway.number
        guest.move()
        await guest.write(oid, 0, b"first")
        older = next(one for one, node in primary.sheep.fences.incoming.items() if node == gateway.sheep.state.me.id)
        sender, held = older.channel.peer, []
        sender.write = lambda buffers: held.append(b"".join(buffers))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(guest.write, oid, 0, OLD)
            await trio.sleep(0.2)
            link, sender._told = sender.receiver, True
            link.closed(ConnectionResetError())  # only the gateway learns of it
        await guest.write(oid, 0, NEW)
        del sender.write
        sender.write(held)
        await trio.sleep(1)

        assert OLD in b"".join(held)
        assert simulation.check_copies(oid, COPIES)[: len(NEW)] == NEW

    simulate(1, scenario)


def throttle(channel, bytes_per_s):
    """From now on the channel sends at this rate."""
    write, free_at = channel.write, 0.0

    def slowly(buffers):
        nonlocal free_at
        data, now = b"".join(buffers), trio.current_time()
        for at in range(0, len(data), 4096):
            piece = data[at : at + 4096]
            free_at = max(free_at, now) + len(piece) / bytes_per_s
            channel.network.timers.after(free_at - now, partial(write, [piece]))

    channel.write = slowly


def connections(simulation):
    """The connections between sheep that stand."""
    return {connection for node in simulation.nodes for connection in node.sheep.fences.incoming}
