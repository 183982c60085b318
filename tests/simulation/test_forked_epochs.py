"""An outage can leave epochs that only an absent host has logged. They never displace what was acknowledged since."""

import pytest
import trio

from sheepdog.daemon.control.admin.admin import FORCE_RECOVER
from sheepdog.model.settings import Change

from .operations import run
from .outages import Scene
from .test_metadata import SUBJECT, serving, texts
from .test_total_outage import GRACE_S, voters  # noqa: F401  a fixture


def hang(scene, number):
    """The host still votes, but handles no further event."""
    scene.sheep(number).control.membership._handle = lambda _: trio.sleep_forever()


async def cut_off(scene, epochs=1):
    """Host 0 fails, and only host 2 has logged the following epochs when the power fails."""
    last = scene.sheep(2).state.epoch + epochs
    hang(scene, 1)
    await scene.simulation.kill(0, power=True)
    await scene.simulation.until(lambda: scene.sheep(2).state.epoch > last - epochs, "the next epoch")
    for _ in range(1, epochs):
        await scene.sheep(2).control.membership.update(scene.sheep(2).state.me)
        await trio.sleep(1)
    assert scene.sheep(2).state.epoch == last


async def fork(scene):
    """Hosts 0 and 1 wait, because the voters know that host 2 has served since. The operator makes them continue."""
    await scene.crash()
    await scene.start(0, 1)
    await trio.sleep(2 * GRACE_S)
    assert scene.waits(0) and scene.waits(1)
    await scene.sheep(0).control.sequencer.submit(FORCE_RECOVER)


@pytest.mark.slow
@pytest.mark.parametrize("order", [(2, 1, 0), (1, 2, 0), (2, 0)], ids=lambda order: "".join(map(str, order)))
@pytest.mark.parametrize(("epochs", "skew_s"), [(1, 3600), (2, 0)], ids=["wrong clock", "higher number"])
def test_the_continued_history_counts(order, epochs, skew_s):
    """Neither a later time nor a higher number makes the absent host's epoch the cluster's."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        scene.nodes[2].clock.skew_s = skew_s
        await cut_off(scene, epochs)
        await fork(scene)
        await simulation.settled()
        await scene.write(b"2")
        await trio.sleep(3)
        await scene.crash()
        await scene.start(*order)
        await simulation.settled()

        assert await scene.read() == {b"2"}
        assert [scene.stored(number) for number in order] == [{b"2"}] * len(order)

    run(scenario, setup="init")


def test_changes_that_only_the_absent_host_stored():
    """They were never acknowledged, and their number does not outweigh a later change that was."""

    async def scenario(simulation):
        scene = await Scene(simulation).build(3, 3)
        await cut_off(scene)
        for number in range(20):
            with trio.move_on_after(0.2):
                await scene.sheep(2).control.settings.change([Change(SUBJECT, b"a", str(number))])
        await fork(scene)
        await serving(simulation)
        await scene.sheep(0).control.settings.change([Change(SUBJECT, b"a", "acknowledged")])
        await scene.crash()
        await scene.start(0, 2, 1)
        await serving(simulation)

        assert [texts(node) for node in scene.nodes] == [{b"a": "acknowledged"}] * 3

    run(scenario, setup="init")
