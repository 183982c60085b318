"""A member that cannot apply an ordered change does not continue with a state that differs from the others'."""

from itertools import pairwise

import pytest
import trio

from sheepdog.daemon.control.catalog.vdi_steps import PREPARE
from sheepdog.daemon.control.metadata.settings import SET
from sheepdog.errors import ClusterUnavailable, SheepdogError, StoreError
from sheepdog.model.settings import Change

from .managing import api
from .operations import run
from .outages import Scene


def fail(scene, name, *numbers, times=1):
    """Changes of that name fail on these nodes, before they have any effect."""
    for number in numbers:
        appliers = scene.sheep(number).control.sequencer._appliers

        async def failing(*arguments, apply=appliers[name], left=iter(range(times))):  # noqa: B008
            if next(left, None) is not None:
                raise StoreError("it fails here")
            return await apply(*arguments)

        appliers[name] = failing


async def change(scene, text, number=0):
    await scene.sheep(number).control.settings.change([Change("test", b"key", text)])


def served(scene):
    """The texts that the serving nodes have."""
    sheep = [node.sheep for node in scene.simulation.running()]
    return [one.control.settings.text("test", b"key") for one in sheep if one.state.serving]


@pytest.mark.parametrize("number", [0, 2], ids=["the sender", "another node"])
def test_one_member_fails(number):
    """It serves nothing until it has joined again, and has the change then."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        fail(scene, SET, number)

        if number:
            await change(scene, "new")
        else:
            with pytest.raises(SheepdogError):
                await change(scene, "new")
        for _ in range(300):
            assert set(served(scene)) <= {"new"}
            await trio.sleep(0.05)

        await simulation.settled()
        assert served(scene) == ["new"] * 3

    run(scenario)


def test_member_that_misses_a_snapshot():
    """Its gateway would keep writing to the objects of the snapshot."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        fail(scene, PREPARE, 2)
        epoch = scene.sheep(0).state.epoch

        await api(simulation, 0).take_snapshot("disk", "s")

        assert scene.sheep(0).state.epoch > epoch
        await simulation.until(lambda: len(served(scene)) == 3, "its return")
        assert scene.sheep(2).state.vdis.readonly(scene.vid)

    run(scenario)


@pytest.mark.parametrize("crash", [False, True])
def test_all_members_fail(crash):
    """Their states are still equal, so none leaves, however often the change is sent. A dead member has no say."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        fail(scene, SET, 0, 1, 2, times=5)
        epoch = scene.sheep(0).state.epoch
        if crash:
            await simulation.kill(2)

        for _ in range(5):
            with pytest.raises(StoreError, match="it fails here"):
                await change(scene, "bad")
        await change(scene, "good")

        assert served(scene) == ["good"] * (3 - crash)
        assert scene.sheep(0).state.epoch == epoch + crash

    run(scenario)


@pytest.mark.slow
def test_member_that_keeps_failing():
    """It stays away for longer each time, and the others keep changing the settings."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        fail(scene, SET, 2, times=6)
        returns = []

        for count in range(6):
            await change(scene, str(count))
            await simulation.until(lambda: len(served(scene)) == 3, "its return", 300)
            returns.append(trio.current_time())

        pauses = [later - earlier for earlier, later in pairwise(returns)]
        assert pauses[-1] > 3 * pauses[0]

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("sender", [0, 1])
def test_most_members_keep_failing(sender):
    """They have to leave. A sender that repeats the change is held back, so the cluster is mostly complete."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        fail(scene, SET, 1, 2, times=1000)
        refusals, complete = [], 0

        for _ in range(600):
            try:
                await change(scene, "new", sender)
            except SheepdogError as error:
                refusals.append(error)
            await trio.sleep(1)
            assert set(served(scene)) <= {"new"}
            complete += len(served(scene)) == 3

        assert complete > 450
        assert any(isinstance(one, ClusterUnavailable) and "has failed on 2 of 3" in str(one) for one in refusals)

    run(scenario)
