"""No epoch becomes clean while an object may exist only on an absent host, because another has lost its replica."""

import pytest
import trio
from tests.support.simulation.cluster import simulate

from sheepdog.daemon.control.admin.admin import Admin
from sheepdog.daemon.repair.recovery.run.completion import Completion
from sheepdog.model.clusterinfo import ClusterStatus

from .managing import api
from .test_summaries import Disk


async def lose_a_disk_while_a_host_is_away(simulation, copies):
    disk = await Disk().make(simulation, zones=(0, 1, 2, 3), copies=copies, objects=48)
    await simulation.kill(3)
    await simulation.nodes[1].unplug("/a")
    await trio.sleep(60)
    return disk


def is_clean(simulation):
    return all(node.sheep.recovery.clean_epoch == node.sheep.state.epoch for node in simulation.running())


@pytest.mark.parametrize("end", ["returns", "is removed"])
def test_the_epoch_waits_for_the_host(end):
    """A clean epoch would make the search skip the host's replicas, and take any older ones."""

    async def scenario(simulation):
        disk = await lose_a_disk_while_a_host_is_away(simulation, copies=2)
        assert not is_clean(simulation) and simulation.nodes[1].sheep.recovery.status().unfinished

        if end == "returns":
            await simulation.restart(3)
            await disk.check()
        else:
            await api(simulation, 0).remove_host(simulation.nodes[3].host, lost=True, force=True)
        await simulation.until(lambda: is_clean(simulation), "a clean epoch")

    simulate(1, scenario, setup="init", disks=("/a", "/b"))


def test_the_epoch_is_clean_if_the_others_had_everything():
    """The third replica stands in for the lost and the absent one."""

    async def scenario(simulation):
        disk = await lose_a_disk_while_a_host_is_away(simulation, copies=3)

        assert is_clean(simulation)
        await disk.check()

    simulate(1, scenario, setup="init", disks=("/a", "/b"))


def test_a_restored_loss_holds_up_no_later_epoch():
    """The node has rebuilt its disk within the clean epoch, before the other host left."""

    async def scenario(simulation):
        disk = await Disk().make(simulation, zones=(0, 1, 2, 3), copies=2, objects=48)
        await simulation.nodes[1].unplug("/a")
        await trio.sleep(30)
        await simulation.kill(3)
        await trio.sleep(60)

        assert is_clean(simulation)
        await disk.check()

    simulate(1, scenario, setup="init", disks=("/a", "/b"))


def test_a_recovery_from_before_an_outage_announces_nothing(monkeypatch):
    """It ends while the cluster waits for its hosts. The node's shards may have been marked stale since it began."""
    finish, announce, is_waiting, statuses = Completion.finish, Admin.announce_recovered, trio.Event(), set()

    async def finish_late(completion):
        await is_waiting.wait()
        return await finish(completion)

    async def noting(admin, epoch):
        statuses.add(admin._state.status)
        await announce(admin, epoch)

    monkeypatch.setattr(Admin, "announce_recovered", noting)

    async def scenario(simulation):
        await Disk().make(simulation, zones=(0, 1, 2, 3), copies=2)
        monkeypatch.setattr(Completion, "finish", finish_late)
        await simulation.kill(3)
        await trio.sleep(10)
        state = simulation.nodes[0].sheep.state

        with monkeypatch.context() as patch:
            patch.setattr(state, "status", ClusterStatus.WAIT)
            is_waiting.set()
            await trio.sleep(1)

        assert statuses == {ClusterStatus.OK}

    simulate(1, scenario, setup="init")
