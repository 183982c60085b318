"""A task that has lost the cluster-wide lock changes no object, although its sheep is a member again."""

import pytest
import trio
from tests.support.simulation.cluster import simulate

from sheepdog.errors import ObjectNotFound, SessionLost
from sheepdog.model.ids import data_oid

from .guests import make_disk

CHANGES = {
    "write": lambda objects, there, _: objects.write(there, 0, b"new"),
    "create": lambda objects, _, missing: objects.create(missing, 0, b"new"),
    "remove": lambda objects, there, _: objects.remove(there),
}


@pytest.mark.parametrize("begun", ["while away", "after the return"])
@pytest.mark.parametrize("change", CHANGES)
def test_the_former_holder_changes_nothing(change, begun):
    """The others may have rolled its work back. A snapshot that continued then would leave no working volume."""

    async def scenario(simulation):
        _, vid = await make_disk(simulation, 3, 2)
        sheep, there, missing = simulation.nodes[0].sheep, data_oid(vid, 0), data_oid(vid, 1)
        await sheep.objects.create(there, 0, b"old")

        async def come_back():
            await trio.sleep(1)
            simulation.heal()
            await simulation.settled()

        async with trio.open_nursery() as nursery, sheep.control.sequencer.exclusive():
            simulation.isolate(0)
            await simulation.until(lambda: not sheep.control.membership.admitted, "the end of the session")
            if begun == "while away":
                nursery.start_soon(come_back)
            else:
                await come_back()
            with pytest.raises(SessionLost):
                await CHANGES[change](sheep.objects, there, missing)

        assert bytes(await sheep.objects.read(there, 0, 3)) == b"old"
        with pytest.raises(ObjectNotFound):
            await sheep.objects.read(missing, 0, 3)
        async with sheep.control.sequencer.exclusive():
            await CHANGES[change](sheep.objects, there, missing)

    simulate(1, scenario)


def test_a_waiting_change_is_dropped():
    """It began under the lock, and would be tried again when the sheep has joined again."""

    async def scenario(simulation):
        _, vid = await make_disk(simulation, 3, 1)
        sheep, oid = simulation.nodes[0].sheep, data_oid(vid, 0)
        await sheep.objects.create(oid, 0, b"old")

        async def overwrite_and_heal():
            await trio.sleep(15)
            await simulation.nodes[1].sheep.objects.write(oid, 0, b"new")
            simulation.heal()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(overwrite_and_heal)
            async with sheep.control.sequencer.exclusive():
                simulation.isolate(0)
                with pytest.raises(SessionLost):
                    await sheep.objects.write(oid, 0, b"bad")
        await simulation.settled()

        assert bytes(await sheep.objects.read(oid, 0, 3)) == b"new"

    simulate(1, scenario)
