"""What a catch-up costs, and that it ends."""

import pytest
import trio
from tests.support.simulation.cluster import SimulatedSheep

from sheepdog.daemon.data.objects.resync_scheduler import PERIOD_S
from sheepdog.daemon.repair.recovery.run.catch_up import CatchUp
from sheepdog.daemon.repair.recovery.transfer.block_copier import BlockCopier
from sheepdog.daemon.repair.recovery.transfer.missing import Missing
from sheepdog.daemon.repair.recovery.transfer.patch import Patch
from sheepdog.errors import StoreFull
from sheepdog.model.health_details import Detail
from sheepdog.model.ids import data_oid, is_data
from sheepdog.model.settings import ASIDE, SICK_HOSTS
from sheepdog_store_packs import commits

from .guests import BLOCK
from .managing import api
from .test_local_store import machines  # noqa: F401  a fixture
from .test_vacancies import BLOCKS, OBJECTS, held, moved, on_disk  # noqa: F401  fixtures

# ruff: noqa: F811


@pytest.mark.parametrize(("hosts", "copies"), [(4, 3), (5, "2:2")])
def test_a_host_that_stays_sick_is_replaced(on_disk, hosts, copies):
    """After the grace period, the others restore the full redundancy. The host can still return."""

    async def scenario(simulation, disk):
        name = simulation.nodes[2].node.id.text.encode()
        await disk.set(SICK_HOSTS, name, ASIDE)
        await disk.has_kept_ring()
        await disk.write_all()

        await disk.check()
        assert disk.state.ring.zones == hosts - 1

        await disk.write_all()
        await disk.set(SICK_HOSTS, name, None)
        await simulation.until(lambda: not disk.state.ring.vacancies.sick, "the return")
        await disk.check()
        assert disk.state.ring.zones == hosts

    on_disk(scenario, hosts, copies)


def test_a_long_rebuild_leaves_little_for_the_last_round(on_disk, monkeypatch):
    """A node applies the changes of the objects that it has, while it still fetches the others."""
    fetch, apply, backlog = Missing._fetch, CatchUp._apply, []
    last_one, go_on = [], trio.Event()

    async def fetch_slowly(missing, key):
        if missing._shared.takes(key) and not last_one:
            last_one.append(key.oid)
            await go_on.wait()
        return await fetch(missing, key)

    async def count(catch_up, oids, **options):
        missing = await apply(catch_up, oids, **options)
        backlog[:] = catch_up._behind
        return missing

    async def scenario(simulation, disk):
        monkeypatch.setattr(Missing, "_fetch", fetch_slowly)
        monkeypatch.setattr(CatchUp, "_apply", count)
        await simulation.start(1)
        await trio.sleep(5)

        await disk.write_all()
        await trio.sleep(2)

        assert last_one and backlog == last_one
        go_on.set()
        await disk.check()

    on_disk(scenario)


@pytest.mark.parametrize(("seconds", "rounds"), [([40, *[20] * 8], 3), ([64, 32, 16, 8, *[9] * 5], 5)])
def test_rounds_that_get_no_shorter_end_the_catch_up(on_disk, monkeypatch, seconds, rounds):
    """The guests write as fast as the node copies. More rounds would only keep the cluster degraded."""
    apply, taken = CatchUp._apply, []

    async def apply_slowly(catch_up, oids, **options):
        if catch_up._following and not catch_up._passes.is_running and not catch_up.is_ready:
            taken.append(seconds[len(taken)])
            await trio.sleep(taken[-1] / 10)
        await apply(catch_up, oids, **options)

    async def scenario(simulation, disk):
        await simulation.kill(2)
        await disk.has_kept_ring()
        await disk.write_all()
        monkeypatch.setattr(CatchUp, "_apply", apply_slowly)

        await simulation.restart(2)
        await disk.check()

        assert len(taken) == rounds

    on_disk(scenario)


def test_a_kept_write_changes_no_block(on_disk, moved, monkeypatch):
    """Each write lease of an erasure-coded object begins and ends with such a decision."""
    monkeypatch.setattr(commits, "UNMARKED_MAX", 0)

    async def scenario(simulation, disk):
        await simulation.kill(2)
        await disk.has_kept_ring()
        await disk.write_all()
        for node in simulation.running():
            for index in range(OBJECTS):
                node.sheep.gateway.striped.undo.decide(data_oid(disk.vid, index), 0, True, lambda *_: None)
        moved.clear()

        await simulation.restart(2)
        await disk.check()

        assert moved["blocks"] and not moved["fetched"]

    on_disk(scenario, copies="2:2")


def test_shards_that_were_written_before_a_crash_are_patched(on_disk, moved, held):
    """The host cannot tell which of their blocks it lacks, and finds them by fingerprints."""

    async def scenario(simulation, disk):
        await disk.write_all()
        await simulation.kill(2)
        await disk.has_kept_ring()
        await disk.write_all()
        moved.clear()

        await simulation.restart(2)
        await trio.sleep(5)

        assert moved["fetched"] >= OBJECTS // 2
        assert 0 < simulation.nodes[2].sheep.recovery.status().received_bytes < moved["fetched"] * BLOCKS * BLOCK // 4
        held.clear()
        await disk.check()

    on_disk(scenario, copies="2:2")


@pytest.mark.parametrize("copied", ["blocks", "objects"])
def test_a_host_without_room_does_not_serve(on_disk, held, monkeypatch, copied):
    """It stays on standby while it cannot store what it has missed, and serves when it has found the space."""
    monkeypatch.setattr(commits, "UNMARKED_MAX", 0)
    apply, is_full = Patch.apply, [True]

    def apply_if_room(patch, store, key, **options):
        if is_full and is_data(key.oid):
            raise StoreFull("the disk is full")
        apply(patch, store, key, **options)

    async def no_blocks(*_, **__):
        return set()

    async def scenario(simulation, disk):
        await simulation.kill(2)
        await simulation.until(lambda: len(disk.state.members) < 3, "the next epoch")
        await simulation.restart(2)
        await trio.sleep(5)
        monkeypatch.setattr(Patch, "apply", apply_if_room)
        if copied == "objects":
            monkeypatch.setattr(BlockCopier, "copy", no_blocks)

        await disk.write_all()
        await trio.sleep(2)
        held.clear()
        await trio.sleep(30)
        await disk.write_all()

        assert simulation.nodes[2].sheep.recovery.facts().items() >= {("replicas", "standby"), ("no_room", True)}
        assert any("has no space" in one.text for one in (await api(simulation, 0).health()).problems)
        is_full.clear()
        await disk.check()

    on_disk(scenario, 3)


def test_a_host_that_fills_up_after_it_was_ready_does_not_serve(on_disk, monkeypatch):
    """Another member takes longer to get ready, and the host runs out of space meanwhile."""
    monkeypatch.setattr(commits, "UNMARKED_MAX", 0)
    apply, is_ready, is_full, slow = Patch.apply, CatchUp.is_ready.fget, [], set()

    def apply_if_room(patch, store, key, **options):
        if is_full and is_data(key.oid):
            raise StoreFull("the disk is full")
        apply(patch, store, key, **options)

    async def scenario(simulation, disk):
        monkeypatch.setattr(Patch, "apply", apply_if_room)
        monkeypatch.setattr(CatchUp, "is_ready", property(lambda one: one._state.me.id not in slow and is_ready(one)))
        await simulation.kill(2)
        await simulation.until(lambda: len(disk.state.members) < 3, "the next epoch")
        slow.add(simulation.nodes[1].node.id)
        await simulation.restart(2)
        await trio.sleep(10)

        is_full.append(True)
        await disk.write_all()
        await trio.sleep(2)
        slow.clear()
        await trio.sleep(30)

        assert simulation.nodes[2].sheep.recovery.facts().items() >= {("replicas", "standby"), ("no_room", True)}
        await disk.write_all()
        is_full.clear()
        await disk.check()

    on_disk(scenario, 3)


def test_a_host_returns_while_another_is_awaited(on_disk):
    """It serves without waiting for that one, and its shards count when a further host fails."""

    async def scenario(simulation, disk):
        for number in (2, 4):
            await api(simulation, 0).start_maintenance(simulation.nodes[number].node.id.text)
            await simulation.kill(number)
            await trio.sleep(10)
        await simulation.restart(2)
        await trio.sleep(15)
        assert not disk.state.ring.vacancies.kept
        facts = await simulation.nodes[0].sheep._facts(Detail.NONE)
        assert simulation.nodes[4].node.id.text in facts["undegraded"]["0"]

        await simulation.kill(3)
        await trio.sleep(10)

        await disk.read(simulation.nodes[0])

    on_disk(scenario, 5, "2:2")


@pytest.mark.parametrize(("hosts", "copies"), [(5, 3), (6, "2:2")])
def test_a_reboot_with_disk_classes(on_disk, moved, hosts, copies, monkeypatch):
    """The objects stay on the hosts of their class, and only the written blocks move."""
    monkeypatch.setattr(commits, "UNMARKED_MAX", 0)
    monkeypatch.setattr(
        SimulatedSheep,
        "disk_class",
        property(lambda node: "ssd" if node.number else "hdd", lambda *_: None),
        raising=False,
    )

    async def scenario(simulation, disk):
        await api(simulation, 0).move_volume("disk", disk_class="ssd")
        await disk.check()
        await trio.sleep(3 * PERIOD_S)
        await simulation.kill(2)
        await disk.has_kept_ring()
        moved.clear()
        await disk.write_all()
        assert not any(is_data(key.oid) for key in list(disk.stores[0].keys()))

        await simulation.restart(2)
        await disk.check()

        assert moved["blocks"] and not moved["fetched"]

    on_disk(scenario, hosts, copies)
