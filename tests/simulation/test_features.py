"""A feature is used only when all members know it, and from then on no release joins that does not.

``tests/faults/test_upgrade.py`` does the same with the real programs of release 1.1.0.
"""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from sheepdog.daemon.admin.health import Health
from sheepdog.daemon.cluster.membership import Membership
from sheepdog.model.features import KNOWN, FeatureSet, Versions
from sheepdog.wire.results import Result

from .operations import Refused, Site, run
from .outages import Scene, survive_ends

USES = {
    "attachments": ("attach", {"name": b"still", "host": "10.9.9.9"}),
    "drain": ("drain", {"host": "10.0.0.4"}),
    "trash": ("trash-retention", {"seconds": 3600}),
}


@pytest.fixture
def old(monkeypatch) -> set[int]:
    """The hosts whose sheep say that they know no features."""
    hosts: set[int] = set()
    greeting, facts = Membership._greeting, Health.facts

    def greet(membership, *arguments, **options):
        said = greeting(membership, *arguments, **options)
        return replace(said, knows=frozenset(), features=FeatureSet()) if membership.state.me.zone in hosts else said

    async def report(health, *details):
        return await facts(health, *details) | ({"knows": []} if health._state.me.zone in hosts else {})

    monkeypatch.setattr(Membership, "_greeting", greet)
    monkeypatch.setattr(Health, "facts", report)
    return hosts


async def versions(site) -> Versions:
    return Versions.unpack(await site.ask("versions", 0))


async def formatted_by_an_old_release(simulation) -> Site:
    site = await Site(simulation).build(4, objects=1)
    await Scene(simulation).crash()
    for node in site.nodes:
        node.storedir.write_features(b"")
    await Scene(simulation).start(0, 1, 2, 3)
    return site


@pytest.mark.slow
def test_an_upgraded_cluster_waits_for_the_operator(old):
    """Nothing new is used before the confirmation, which needs all members and lasts through an outage."""

    async def scenario(simulation):
        site = await formatted_by_an_old_release(simulation)
        old.add(2)
        assert set((await versions(site)).waiting) == KNOWN
        with pytest.raises(Refused, match=r"first upgrade and restart 10.0.0.3:7000$"):
            await site.ask("finish-upgrade", 0)
        old.clear()
        for feature, (command, fields) in USES.items():
            with pytest.raises(Refused, match=f"'{feature}' is off.* 'dog cluster finish-upgrade'"):
                await site.ask(command, 0, **fields)
        found = await versions(site)
        assert set(found.ready) == KNOWN and found.can_go_back

        await site.ask("finish-upgrade", 0)
        await Scene(simulation).crash()
        await Scene(simulation).start(3, 2, 1, 0)

        found = await versions(site)
        assert set(found.on) == KNOWN and not found.can_go_back
        for command, fields in USES.values():
            await site.ask(command, 0, **fields)

    run(scenario, setup="classic")


@pytest.mark.parametrize("feature", USES)
def test_a_new_classic_cluster_switches_a_feature_on_at_its_first_use(monkeypatch, old, feature):
    """Until then an old release may join, and while one is a member the feature is refused."""
    refusals, (command, fields) = survive_ends(monkeypatch), USES[feature]

    async def scenario(simulation):
        site = await Site(simulation).build(5, objects=1)
        await site.down(4)
        old.add(4)
        await site.up(4)
        with pytest.raises(Refused, match=f"must know {feature}; first upgrade and restart 10.0.0.5") as refused:
            await site.ask(command, 0, **fields)
        assert refused.value.result == Result.NO_SUPPORT
        await site.down(4)

        await site.ask(command, 0, **fields)

        assert (await versions(site)).on == (feature,)
        await simulation.restart(4)
        await simulation.until(lambda: refusals, "the refusal")
        assert f"the cluster uses {feature}, which this release does not know" in refusals[0]

    run(scenario, setup="classic")


def test_a_thin_cluster_has_all_features(monkeypatch, old):
    """An old release would drop the anchors, and look for objects on the wrong nodes."""
    refusals = survive_ends(monkeypatch)

    async def scenario(simulation):
        site = await Site(simulation).build(3, objects=1)
        assert set((await versions(site)).on) == KNOWN
        await site.down(2)
        old.add(2)
        await simulation.restart(2)

        await simulation.until(lambda: refusals, "the refusal")
        assert "upgrade the sheep" in refusals[0]

    run(scenario, thin=True)


def test_an_old_host_that_starts_first_after_an_outage(monkeypatch, old):
    """It and an upgraded host have missed the confirmation. The first host that remembers it does not join them."""
    refusals = survive_ends(monkeypatch)

    async def scenario(simulation):
        site = await formatted_by_an_old_release(simulation)
        await site.down(2, 3)
        await site.ask("finish-upgrade", 0)
        for number in (0, 1):
            await simulation.kill(number)
        old.add(3)
        for number in (2, 3, 0):
            await trio.sleep(10)
            await simulation.restart(number)

        await simulation.until(lambda: refusals, "the refusal")
        assert "which 10.0.0.4:7000 does not know; upgrade it first" in refusals[0]

    run(scenario, setup="classic")
