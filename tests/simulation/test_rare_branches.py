"""Races that random faults once found in one seed of hundreds. Each test arranges its race, and asserts that it ran."""

from contextlib import nullcontext

import pytest
import trio
from tests.support.simulation.cluster import SimulationFailed

from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.data.objects import leases
from sheepdog.daemon.data.objects.attempts import Operation
from sheepdog.daemon.data.requests.connection import ClientConnection
from sheepdog.daemon.data.requests.peers import ANSWER_S, PeerLink
from sheepdog.daemon.repair.recovery.decide.answers import Found
from sheepdog.daemon.repair.recovery.transfer.fetch import Finder
from sheepdog.daemon.repair.recovery.transfer.missing import Missing
from sheepdog.daemon.repair.recovery.transfer.resyncer import Resyncer
from sheepdog.errors import ObjectNotFound, RequestError, TransportError
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.inode import map_offset
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result

from .managing import api
from .operations import run
from .outages import POLICY_2_1
from .reaching import reaching

FIRST, OLD, NEW = b"f" * 512, b"o" * 512, b"n" * 512


class OneObject:
    """An object on three of four nodes. The guest writes through the fourth."""

    async def make(self, simulation, policy=0):
        await simulation.start(4)
        await simulation.format(copies=3, shift=20, policy=policy)
        self.simulation, self.guest, dog = simulation, simulation.client("guest"), simulation.client("dog")
        vid = await dog.create_volume("disk", 1 << 20)
        self.oid = data_oid(vid, 0)
        await dog.create(self.oid)
        await dog.write(inode_oid(vid), map_offset(0), vid.to_bytes(4, "little"))
        self.holders = [simulation.nodes[number] for number in simulation.copies_of(self.oid, 3)]
        (self.gateway,) = (node for node in simulation.nodes if node not in self.holders)
        self.guest.gateway = self.gateway.number
        await self.guest.write(self.oid, 0, FIRST)
        return self

    async def give_up_write(self, meanwhile=lambda: None):
        """The guest sends a write, gets no answer, and closes its connection."""
        with trio.move_on_after(0.05) as waiting:
            await self.guest.attempt(Request(Op.WRITE_OBJ, oid=self.oid, body=OLD))
        assert waiting.cancelled_caught
        meanwhile()
        self.guest.move(abruptly=True)
        await trio.sleep(0.01)

    async def check(self, content):
        await self.simulation.settled()
        await self.simulation.idle()
        assert self.simulation.check_copies(self.oid, 3)[: len(content)] == content


def test_write_of_a_client_that_has_gone():
    """It waits for a dead primary to be replaced. Its gateway does not repeat it after the guest's newer write."""

    async def scenario(simulation):
        one = await OneObject().make(simulation)
        await one.holders[0].kill()
        with reaching(Operation, "finish", lambda change, *_: change.oid == one.oid and not change.wanted()):
            await one.give_up_write()
            one.guest.gateway = one.holders[1].number
            await one.guest.write(one.oid, 0, NEW)
            await one.check(NEW)

    run(scenario)


def test_client_that_went_unseen():
    """A gateway that was cut off does not repeat what its client has since sent through another node."""

    async def scenario(simulation):
        one, network = await OneObject().make(simulation), simulation.network
        others = [node.host for node in one.holders]
        network.isolate(one.gateway.host, others)
        simulation.cluster.partition(one.gateway.node.id)
        await one.give_up_write(lambda: network.cut(one.guest.host, one.gateway.host))
        await simulation.until(lambda: len(one.holders[0].sheep.state.members) == 3, "the others to go on")
        one.guest.gateway = one.holders[0].number
        await one.guest.write(one.oid, 0, NEW)

        with reaching(ClientConnection, "is_there", returns=lambda there: not there):
            network.heal(*others)  # the gateway still cannot learn that its client has gone
            simulation.cluster.heal()
            await simulation.settled()
        simulation.heal()
        await one.check(NEW)

    run(scenario, setup="classic")


def test_member_that_does_not_answer():
    """Its disk hangs. The primary abandons its request, and the object does not stay possibly divergent."""

    async def scenario(simulation):
        one = await OneObject().make(simulation)
        executor = one.holders[1]._executor
        usual, executor._delay_s = executor._delay_s, (ANSWER_S + 5, ANSWER_S + 5)
        simulation.network.timers.after(1, lambda: setattr(executor, "_delay_s", usual))

        with reaching(PeerLink, "abort", lambda link: link.longest_wait_s(trio.current_time()) > ANSWER_S):
            await one.guest.write(one.oid, 0, NEW)
        await one.check(NEW)

    run(scenario)


@pytest.mark.parametrize("planted", [False, True], ids=["as it is", "planted: at once"])
def test_lease_is_returned_after_its_writes(monkeypatch, planted):
    """The network holds the lessee's write to one replica, while another guest writes through the primary."""

    def at_once(lessee, oid, number, answer):
        lessee.held.pop(oid, None)
        answer(0)

    async def scenario(simulation):
        one, other = await OneObject().make(simulation), simulation.client("other")
        other.gateway = one.holders[0].number
        await other.write(one.oid, 0, FIRST)
        with reaching(leases.Leases, "_grant") as granted:
            while not granted:
                await one.guest.write(one.oid, 0, FIRST)
        await trio.sleep(0.1)

        simulation.network.cut(one.gateway.host, one.holders[1].host)
        with reaching(leases.Leases, "release"):
            async with trio.open_nursery() as nursery:
                for client, data in ((one.guest, OLD), (other, NEW)):
                    nursery.start_soon(client.write, one.oid, 0, data)
                    await trio.sleep(0.2)
                simulation.heal()
        await one.check(NEW)

    if planted:
        monkeypatch.setattr(leases.Leases, "release", at_once)
    with pytest.raises(SimulationFailed, match="differs") if planted else nullcontext():
        run(scenario)


def test_holder_that_missed_a_change(monkeypatch):
    """It is back before the object is rebuilt, with a shard that does not fit the others. The rebuild leaves it out."""
    mend, returned = Resyncer._restore_shards, trio.Event()

    async def mend_late(*arguments, **options):
        await returned.wait()
        return await mend(*arguments, **options)

    async def scenario(simulation):
        one = await OneObject().make(simulation, POLICY_2_1)
        primary, victim, _ = one.holders
        monkeypatch.setattr(Resyncer, "_restore_shards", mend_late)
        simulation.network.isolate(victim.host, [node.host for node in simulation.nodes])
        await one.give_up_write()
        await victim.kill()
        simulation.heal()
        await simulation.until(lambda: len(primary.sheep.state.members) == 3, "the others to go on")
        await trio.sleep(1)

        with reaching(Finder, "find", returns=lambda found: found.parts.keys() == {0, 2}):
            await victim.start()
            await simulation.until(lambda: len(primary.sheep.state.members) == 4, "its return")
            assert victim.sheep.recovery.stale.newest(ShardKey(one.oid, 1))
            returned.set()
            await simulation.settled()
        assert await one.guest.read(one.oid, 0, 512) in (FIRST, OLD)

    run(scenario, setup="classic")


def test_lost_object_of_a_deleted_volume(monkeypatch):
    """Nodes that have lost data cannot rule out that an object exists. That matters only while a volume may use it."""

    async def doubtful(*_, **__):
        return Found(doubtful=True)

    async def scenario(simulation):
        await simulation.start(3)
        await simulation.format(copies=3, shift=20)
        dog = simulation.client("dog")
        kept, deleted = [data_oid(await dog.create_volume(name, 1 << 20), 0) for name in ("kept", "deleted")]
        await api(simulation, 0).delete_volume("deleted")
        await simulation.settled()
        missing = simulation.nodes[0].sheep.recovery.missing
        monkeypatch.setattr(Finder, "find", doubtful)

        with reaching(Missing, "_not_found", lambda _, key, found: key.oid == deleted and found.doubtful):
            assert [await missing.fetched(oid, REPLICA) for oid in (kept, deleted)] == [Result.EIO, Result.NO_OBJ]

        assert list(missing.in_vain) == [ShardKey(kept)]

    run(scenario)


def test_waiting_requests_resume_after_recovery_knows_the_epoch(monkeypatch):
    """Before that, the node would serve a replica that belongs here again, and has missed the previous epoch."""

    async def scenario(simulation):
        one = await OneObject().make(simulation)
        sheep, events = one.gateway.sheep, []
        changed, forget = sheep.recovery.membership_changed, sheep.peers.forget
        monkeypatch.setattr(sheep.recovery, "membership_changed", lambda *why: (changed(*why), events.append("known")))
        monkeypatch.setattr(sheep.peers, "forget", lambda nodes: (events.append("links failed"), forget(nodes)))
        request = Operation()
        request.start, request.due = lambda: events.append("resumed"), float("inf")
        sheep.gateway.parked.add(request)

        await one.holders[0].kill()
        await simulation.until(lambda: "known" in events, "the next epoch")

        assert events == ["known", "resumed", "links failed"]

    run(scenario)


def test_an_epoch_is_not_unknown_while_a_node_leaves(monkeypatch):
    """The leaver is no member any more, and still in the ring. A search would skip an epoch that only it has logged."""

    async def scenario(simulation):
        one = await OneObject().make(simulation)
        sheep, replies = one.gateway.sheep, []
        log, finder = sheep.control.membership.log, sheep.recovery.finder
        write, unknown = log.write, sheep.state.epoch + 10

        async def ask_and_write(*arguments):
            try:
                replies.append(await finder.ring(unknown))
            except TransportError:
                replies.append("later")
            await write(*arguments)

        monkeypatch.setattr(log, "write", ask_and_write)
        await one.holders[0].kill()
        await simulation.until(lambda: len(sheep.state.ring.nodes) == 3, "the next epoch")

        assert replies[0] == "later" and await finder.ring(unknown) is None

    run(scenario)


def test_clone_of_a_snapshot_whose_inode_returns(monkeypatch):
    """The command has begun without the snapshot's size. It fails, and does not make a volume of 0 bytes."""
    read, make, absent = Vdis.complete_header, Vdis.make, set()

    async def read_if_present(vdis, vid):
        if vid in absent:
            raise ObjectNotFound("its nodes are absent")
        return await read(vdis, vid)

    def make_after_the_return(*arguments, **options):
        absent.clear()
        return make(*arguments, **options)

    async def scenario(simulation):
        await OneObject().make(simulation)
        manager = api(simulation, 0)
        snapshot = await manager.take_snapshot("disk", "first")
        absent.add(snapshot.vid)

        with pytest.raises(RequestError, match="cannot be read"):
            await manager.clone_snapshot(snapshot, "clone")

        absent.clear()
        assert (await manager.clone_snapshot(snapshot, "clone")).size_bytes == snapshot.size_bytes

    monkeypatch.setattr(Vdis, "complete_header", read_if_present)
    monkeypatch.setattr(Vdis, "make", make_after_the_return)
    run(scenario)
