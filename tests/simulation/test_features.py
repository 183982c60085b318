"""A new feature is used only when all members know it, and from then on no release joins that does not.

These tests invent such a feature. ``tests/faults/test_upgrade.py`` has the real programs of earlier releases.
"""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from sheepdog.daemon.control.admin.health import Health
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.errors import RequestError
from sheepdog.model.features import ALWAYS_ON, Versions

from .operations import Refused, Site, run
from .outages import Scene, survive_ends

NEXT = "next"
NEWER = ALWAYS_ON | {NEXT}


@pytest.fixture
def knows(monkeypatch) -> dict[int, frozenset[str]]:
    """What each host's release knows. The hosts that are left out know the invented feature too."""
    hosts: dict[int, frozenset[str]] = {}
    greeting, facts, transfer = Membership._greeting, Health.facts, Membership._transfer

    def of_its_release(real):
        return lambda it, *given, **more: replace(real(it, *given, **more), knows=hosts.get(it.state.me.zone, NEWER))

    async def report(health, *details):
        return await facts(health, *details) | {"knows": sorted(hosts.get(health._state.me.zone, NEWER))}

    monkeypatch.setattr(Membership, "_greeting", of_its_release(greeting))
    monkeypatch.setattr(Membership, "_transfer", of_its_release(transfer))
    monkeypatch.setattr(Health, "facts", report)
    monkeypatch.setattr("sheepdog.daemon.control.cluster.features.KNOWN", NEWER)
    return hosts


async def versions(site) -> Versions:
    return Versions.unpack(await site.ask("versions", 0))


def test_an_upgraded_cluster_waits_for_the_operator(knows):
    """Nothing new is used before the confirmation, which needs all members and lasts through an outage."""

    async def scenario(simulation):
        site = await Site(simulation).build(4, objects=1)
        knows[2] = ALWAYS_ON
        assert (await versions(site)).waiting == (NEXT,)
        with pytest.raises(Refused, match=r"first upgrade and restart 10.0.0.3:7000$"):
            await site.ask("finish-upgrade", 0)
        knows.clear()
        with pytest.raises(RequestError, match=f"'{NEXT}' is off.* 'dog cluster finish-upgrade'"):
            await site.nodes[1].sheep.control.features.require(NEXT)
        found = await versions(site)
        assert found.ready == (NEXT,) and found.can_go_back

        await site.ask("finish-upgrade", 0)
        await Scene(simulation).crash()
        await Scene(simulation).start(3, 2, 1, 0)

        found = await versions(site)
        assert set(found.on) == NEWER and not found.can_go_back
        await site.nodes[1].sheep.control.features.require(NEXT)

    run(scenario, setup="classic")


@pytest.mark.parametrize(
    ("known", "why"),
    [(ALWAYS_ON, f"uses {NEXT}, which this release does not know"), (frozenset(), "runs a release before 1.5")],
    ids=["previous", "older"],
)
def test_a_joiner_that_lacks_a_feature(monkeypatch, knows, known, why):
    """The cluster refuses it, and says what to do."""
    refusals = survive_ends(monkeypatch)

    async def scenario(simulation):
        site = await Site(simulation).build(3, objects=1)
        await site.ask("finish-upgrade", 0)
        await site.down(2)
        knows[2] = known
        await simulation.restart(2)

        await simulation.until(lambda: refusals, "the refusal")
        assert why in refusals[0] and refusals[0].endswith("upgrade the sheep")

    run(scenario, setup="classic")


def test_an_old_host_that_starts_first_after_an_outage(monkeypatch, knows):
    """It and an upgraded host have missed the confirmation. The first host that remembers it does not join them."""
    refusals = survive_ends(monkeypatch)

    async def scenario(simulation):
        site = await Site(simulation).build(4, objects=1)
        await site.down(2, 3)
        await site.ask("finish-upgrade", 0)
        for number in (0, 1):
            await simulation.kill(number)
        knows[3] = ALWAYS_ON
        for number in (2, 3, 0):
            await trio.sleep(10)
            await simulation.restart(number)

        await simulation.until(lambda: refusals, "the refusal")
        assert "which 10.0.0.4:7000 does not know; upgrade it first" in refusals[0]

    run(scenario, setup="classic")
