"""What the cluster has acknowledged is never lost or undone, after any outage and any absence."""

import itertools
from contextlib import suppress
from dataclasses import replace

import pytest
import trio
from tests.support.simulation.cluster import SimulationFailed

from sheepdog.daemon.control.catalog.vid_rows import VidRows
from sheepdog.daemon.control.cluster.barrier import Barrier
from sheepdog.daemon.control.metadata.ordered import OrderedSettings
from sheepdog.daemon.control.metadata.rows import Rows
from sheepdog.errors import ConfigError, SheepdogError
from sheepdog.model.ids import inode_oid
from sheepdog.model.settings import LABELS, Change
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Op

from .cases import seeds
from .guests import MiB
from .managing import api
from .operations import run, vote
from .outages import Scene, survive_ends

SUBJECT, KEYS = "task-run", (b"a", b"b", b"c")


def texts(node, subject=SUBJECT):
    return {name: setting.text for name, setting in node.sheep.control.settings.of(subject).items()}


async def cluster(simulation, hosts=3):
    await simulation.start(hosts)
    for node in simulation.nodes:
        node.resume_after_s = 5
    await simulation.format(copies=3, shift=20)
    await simulation.kill(0)  # it has started without the option
    await simulation.restart(0)
    await serving(simulation)
    await simulation.settled()


async def serving(simulation):
    def all_serve():
        nodes = simulation.running()
        return all(node.sheep.state.serving and len(node.sheep.state.members) == len(nodes) for node in nodes)

    await simulation.until(all_serve, "the running hosts to serve")


async def outage(simulation, *back):
    await Scene(simulation).crash()
    for number in back:
        await simulation.restart(number)
        await trio.sleep(simulation.random.choice((0, 0.05, 2)))


class Registers:
    """Writers of a few settings. Each may have its last acknowledged text, or that of a later attempt."""

    def __init__(self, simulation):
        self.simulation, self.random = simulation, simulation.fork_random()
        self.allowed, self.numbers = {key: {None} for key in KEYS}, itertools.count()

    async def write(self, key):
        while True:
            node, text = self.random.choice(self.simulation.running()), str(next(self.numbers))
            text = self.random.choice((text, text, None))
            self.allowed[key].add(text)
            with suppress(SheepdogError):
                await node.sheep.control.settings.change([Change(SUBJECT, key, text)])
                self.allowed[key] = {text}
                if self.random.random() < 0.3:
                    return

    async def write_until(self, fault):
        """The fault comes in the middle of changes, or in the instant in which one is acknowledged."""
        async with trio.open_nursery() as nursery:
            for key in KEYS[1:]:
                nursery.start_soon(self.write, key)
            await self.write(KEYS[0])
            nursery.cancel_scope.cancel()
        await fault()

    def check(self):
        """All hosts agree, and what they show now must not change by itself."""
        first, *others = (texts(node) for node in self.simulation.running())
        for key in KEYS:
            assert first.get(key) in self.allowed[key], f"{key} is {first.get(key)}, not one of {self.allowed[key]}"
            self.allowed[key] = {first.get(key)}
        assert all(other == first for other in others), "the hosts disagree"


async def outages(simulation, rounds=8):
    await cluster(simulation)
    registers, rng = Registers(simulation), simulation.fork_random()
    for _ in range(rounds):
        away = rng.choice((None, 0, 1, 2))
        if away is not None:
            await simulation.kill(away, power=True)
            await serving(simulation)
        late = rng.choice(simulation.running())
        simulation.cluster.delay(late.node.id, rng.choice((0, 0.5)))
        await registers.write_until(lambda: Scene(simulation).crash())
        simulation.cluster.delay(late.node.id, 0)
        order = rng.sample(range(3), 3)
        await outage(simulation, *order[:2])
        if rng.random() < 0.3:  # again, while the hosts compare their copies
            await trio.sleep(rng.uniform(0, 3))
            await outage(simulation, *order[1::-1])
        await trio.sleep(30)
        if all(node.sheep.state.serving for node in simulation.running()):
            registers.check()
        await simulation.restart(order[2])
        await serving(simulation)
        await simulation.settled()
        registers.check()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds("1-6"))
def test_outages_in_the_middle_of_changes(monkeypatch, seed):
    """Hosts are absent, slow and lose power, and the cluster continues with any two of them if it may."""
    vote(monkeypatch, 0, 1, 2)
    run(outages, seed, setup="init")


def acknowledge_at_once(monkeypatch):
    async def wait(barrier, **_):
        await barrier._membership.metadata.ensure_stored()
        return True

    monkeypatch.setattr(Barrier, "wait", wait)


def trust_the_first_host(monkeypatch):
    monkeypatch.setattr(OrderedSettings, "newer", lambda _: None)


def forget_to_log_removals(monkeypatch):
    take = Rows.take_written
    monkeypatch.setattr(Rows, "take_written", lambda rows: [row for row in take(rows) if row[3] is not None])


@pytest.mark.slow
@pytest.mark.parametrize("plant", [acknowledge_at_once, trust_the_first_host, forget_to_log_removals])
def test_finds_planted_bugs(monkeypatch, plant):
    """The model notices each way of losing an acknowledged change."""
    vote(monkeypatch, 0, 1, 2)
    plant(monkeypatch)
    with pytest.raises(SimulationFailed, match="not one of"):
        for seed in range(1, 20):
            run(outages, seed, setup="init")


@pytest.mark.slow
def test_a_host_that_cannot_store_is_not_relied_on(monkeypatch):
    """It and a host that was absent have all objects, but the change is only on the third host."""
    vote(monkeypatch, 0, 1, 2)

    async def scenario(simulation):
        await cluster(simulation)
        await simulation.kill(2)
        await serving(simulation)
        storedir = simulation.nodes[1].storedir
        write = storedir.write_metadata

        def fail(data, *, more):
            write(b"\0", more=True)
            raise ConfigError("no space left")

        storedir.write_metadata = fail
        await simulation.nodes[0].sheep.control.settings.change([Change(SUBJECT, b"a", "new")])
        await outage(simulation, 1, 2)
        storedir.write_metadata = write
        await trio.sleep(60)
        assert not simulation.nodes[1].sheep.state.serving
        assert "no present host has intact metadata" in str((await api(simulation, 1).health()).problems)

        await simulation.restart(0)
        await serving(simulation)
        assert [texts(node) for node in simulation.nodes] == [{b"a": "new"}] * 3

    run(scenario, setup="init")


@pytest.mark.slow
@pytest.mark.parametrize("damage", [lambda data: b"", lambda data: data[: len(data) // 2], lambda data: data[::-1]])
def test_a_damaged_file_costs_only_its_node(damage):
    """The first host has it, so the cluster starts with a copy that takes several broadcasts."""

    async def scenario(simulation):
        await cluster(simulation)
        wanted = {b"%d" % number: "x" * 4000 for number in range(40)}
        for name, text in wanted.items():
            await simulation.nodes[1].sheep.control.settings.change([Change(SUBJECT, name, text)])
        await Scene(simulation).crash()
        storedir = simulation.nodes[0].storedir
        storedir.write_metadata(damage(*storedir.read_metadata()), more=False)
        await Scene(simulation).start(0, 1, 2)
        await serving(simulation)

        assert [texts(node) for node in simulation.nodes] == [wanted] * 3

    run(scenario, setup="init")


@pytest.mark.parametrize("rows", [100, pytest.param(50_000, marks=pytest.mark.slow)])
def test_a_change_writes_only_itself(rows):
    """The file grows by the same few bytes, however many rows it has."""

    async def scenario(simulation):
        await simulation.start(1)
        await simulation.format(copies=1)
        await trio.sleep(5)  # the host records itself
        settings, storedir = simulation.nodes[0].sheep.control.settings, simulation.nodes[0].storedir
        for first in range(0, rows, 100):
            await settings.change([Change(LABELS, b"v%d" % number, "{}") for number in range(first, first + 100)])
        (before,) = storedir.read_metadata()
        await settings.change([Change(LABELS, b"v1", None)])
        (after,) = storedir.read_metadata()

        assert after.startswith(before) and len(after) - len(before) < 64

    run(scenario, setup="init")


@pytest.mark.parametrize("planted", [False, True])
def test_a_volume_is_known_without_its_inode(monkeypatch, planted):
    """The power fails right after a creation, and the only host with the inode stays away. Its name remains taken."""
    vote(monkeypatch, 0, 1, 2)
    if planted:
        monkeypatch.setattr(VidRows, "resume", lambda _: None)

    async def scenario(simulation):
        await cluster(simulation)
        vid = (await api(simulation, 0).create_volume("first", MiB, redundancy="1")).vid
        await api(simulation, 0).rename_volume("first", "lone")
        (holder,) = simulation.nodes[0].sheep.state.ring.holders(inode_oid(vid), 1)
        others = [node.number for node in simulation.nodes if node.node.id != holder.id]
        await outage(simulation, *others)
        await simulation.until(simulation._all_joined, "both hosts to join")
        await trio.sleep(5)

        await simulation.nodes[others[0]].sheep.control.admin.force_recover(Request(Op.FORCE_RECOVER, data_length=MiB))
        await serving(simulation)

        known = [simulation.nodes[number].sheep.state.vdis.get(vid) for number in others]
        assert [one and one.name for one in known] == [None if planted else b"lone"] * 2

    run(scenario, setup="init")


@pytest.mark.slow
def test_a_removed_host_returns_when_it_is_accepted(monkeypatch):
    """The refusal names a way back, and that way works."""
    refusals = survive_ends(monkeypatch)

    async def scenario(simulation):
        await cluster(simulation, 4)
        node = simulation.nodes[3]
        await node.kill()
        await serving(simulation)
        await trio.sleep(30)
        await api(simulation, 0).remove_host(node.host, lost=True)
        await node.start()
        await simulation.until(lambda: refusals, "the refusal")
        await node.kill()

        node.identity.accepted = True
        await node.start()
        await serving(simulation)
        await trio.sleep(5)
        await node.kill()
        await node.start()

        await serving(simulation)
        assert len(refusals) == 1 and "sheepdog-accept" in refusals[0]

    run(scenario, setup="init")


@pytest.mark.slow
def test_hosts_are_rows_until_they_are_removed(monkeypatch):
    """A removed node stays out, also after an outage, and a new one at its address gets another id."""
    refusals = survive_ends(monkeypatch)

    async def scenario(simulation):
        await cluster(simulation, 4)
        node = simulation.nodes[3]
        await node.kill()
        await serving(simulation)
        await trio.sleep(30)
        (before,) = await api(simulation, 0).node_states(node.host)
        assert before.id and not before.present
        await api(simulation, 0).remove_host(node.host, lost=True)

        await node.start()
        await simulation.until(lambda: refusals, "the refusal")
        assert "was removed from the cluster" in refusals[0]
        await outage(simulation, 3, 0, 1, 2)
        await simulation.until(lambda: node.sheep.exit_code, "the removed node to stop")
        await node.kill()

        Scene(simulation).put_back(3, Scene(simulation).empty_directory())
        await node.start()
        await serving(simulation)
        await trio.sleep(5)
        (after,) = await api(simulation, 0).node_states(node.host)
        assert after.id not in ("", before.id) and after == replace(before, id=after.id, present=True)

    run(scenario, setup="init")
