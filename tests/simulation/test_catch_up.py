"""What a catch-up costs, and that it ends."""

import pytest
import trio

from sheepdog.daemon.recovery.catch_up import CatchUp
from sheepdog.daemon.recovery.missing import Missing
from sheepdog.model.ids import data_oid
from sheepdog.model.settings import ASIDE, SICK_HOSTS
from sheepdog_store_packs import commits

from .guests import BLOCK
from .test_local_store import machines  # noqa: F401  a fixture
from .test_vacancies import BLOCKS, OBJECTS, held, moved, on_disk  # noqa: F401  fixtures

# ruff: noqa: F811


@pytest.mark.parametrize(("hosts", "copies"), [(4, 3), (5, "2:2")])
def test_a_host_that_stays_sick_is_replaced(on_disk, hosts, copies):
    """After the grace period, the others restore the full redundancy. The host can still return."""

    async def scenario(simulation, disk):
        name = simulation.nodes[2].node.id.text.encode()
        await disk.set(SICK_HOSTS, name, ASIDE)
        await disk.has_layout()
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


def test_a_kept_write_changes_no_block(on_disk, moved, monkeypatch):
    """Each write lease of an erasure-coded object begins and ends with such a decision."""
    monkeypatch.setattr(commits, "UNMARKED_MAX", 0)

    async def scenario(simulation, disk):
        await simulation.kill(2)
        await disk.has_layout()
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
        await disk.has_layout()
        await disk.write_all()
        moved.clear()

        await simulation.restart(2)
        await trio.sleep(5)

        assert moved["fetched"] >= OBJECTS // 2
        assert 0 < simulation.nodes[2].sheep.recovery.status().received_bytes < moved["fetched"] * BLOCKS * BLOCK // 4
        held.clear()
        await disk.check()

    on_disk(scenario, copies="2:2")
