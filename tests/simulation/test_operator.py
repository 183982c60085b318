"""No sequence of commands loses data, and the cluster's statements about safety are true (``operator_model``).

    SHEEPDOG_SEEDS=7 pytest -m "slow or not slow" tests/simulation/test_operator.py -k test_any_order

repeats the run of one seed.
"""

import itertools
import os
import random
import shutil
import time
from collections import Counter

import pytest
from tests.support.simulation.cluster import SimulationFailed

from sheepdog.daemon.control.admin.hosts.survey import Surveyor
from sheepdog.daemon.data.objects.resync_scheduler import ResyncScheduler
from sheepdog.daemon.repair.recovery.run.lister import Lister
from sheepdog.daemon.repair.recovery.run.purge import Purger
from sheepdog.model import health
from sheepdog.model.census import RedundancyInUse
from sheepdog_module_hosts.maintenance import HostMaintenance

from .cases import seeds
from .operations import run
from .operator_model import Operator
from .outages import survive_ends
from .real_stores import real_stores

MINUTES = float(os.environ.get("SHEEPDOG_SOAK_MINUTES", "30"))
SEED = int(os.environ.get("SHEEPDOG_SOAK_SEED", "0")) or random.SystemRandom().randrange(1, 1 << 31)
STEPS = 50


@pytest.fixture
def operate(monkeypatch, tmp_path):
    """Runs the model from a seed, and returns how often the cluster has accepted and refused each command."""
    survive_ends(monkeypatch)

    def operate(seed, steps=STEPS, **choices):
        counts = Counter()

        async def scenario(simulation):
            operator = Operator(simulation, stores, **choices)
            await operator.run(steps)
            counts.update(operator.counts)

        with real_stores(monkeypatch, tmp_path) as stores:
            # On a slow network, the work of one command is still under way when the next one comes.
            run(scenario, seed, setup="init", latency_s=(0.0001, 0.003) if seed % 3 == 0 else (0.002, 0.04))
        shutil.rmtree(stores.base)
        return counts

    return operate


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds("1-5"))
def test_any_order(operate, seed):
    """Fifty random commands and faults."""
    counts = operate(seed)
    assert counts["write", "accepted"] and counts["health", "healthy"]


def forget_shared_objects(monkeypatch):
    """Drains and removals go by the cluster's default, and recovery trusts them."""

    async def nothing(*_, **__):
        return []

    monkeypatch.setattr(Surveyor, "redundancies", lambda surveyor, _: [RedundancyInUse(3, 0)])
    monkeypatch.setattr(Lister, "cramped", nothing)
    monkeypatch.setattr(Purger, "_is_needed", nothing)


def keep_failed_writes_secret(monkeypatch):
    """Only the primary knows that a write has failed."""
    monkeypatch.setattr(ResyncScheduler, "spread", lambda resync_scheduler, oid, done: done())


def trust_the_nodes(monkeypatch):
    """Health does not look at the census."""
    monkeypatch.setattr(health, "census_findings", lambda *_, **__: ())


def extend_without_a_check(monkeypatch):
    """A host that is in maintenance may always be taken down."""
    check = HostMaintenance.check

    async def unless_planned(maintenance, nodes):
        if any(node.id not in maintenance.nodes() for node in nodes):
            await check(maintenance, nodes)

    monkeypatch.setattr(HostMaintenance, "check", unless_planned)


PLANTED = {
    forget_shared_objects: ("move drain remove", "4:1", "objects are lost|is unreadable"),
    keep_failed_writes_secret: ("write fill", "3", "readers disagree"),
    trust_the_nodes: ("write lose_shards", "3", "healthy, with incomplete objects"),
    extend_without_a_check: ("maintenance kill", "4:1", "is unreadable"),
}


@pytest.mark.slow
@pytest.mark.parametrize("plant", PLANTED)
def test_finds_planted_bugs(operate, monkeypatch, plant):
    """Without one of the defences, some run of the actions that concern it breaks the matching promise."""
    actions, redundancy, finding = PLANTED[plant]
    plant(monkeypatch)
    with pytest.raises(SimulationFailed, match=finding):
        for seed in range(1, 100):
            operate(seed, steps=12, actions=actions.split(), redundancies=[redundancy])


@pytest.mark.soak
@pytest.mark.timeout(MINUTES * 60 + 900)
def test_for_long(operate, capsys):
    """The same, on fresh seeds for as many minutes as asked."""
    end, counts = time.monotonic() + 60 * MINUTES, Counter()
    for seed in itertools.count(SEED):
        counts += operate(seed)
        if time.monotonic() > end:
            break
    with capsys.disabled():
        print(f"\noperator model: seeds {SEED} to {seed}", dict(sorted(counts.items())))
    assert counts["take_down", "accepted"] and counts["remove", "accepted"] and counts["write", "refused"]
