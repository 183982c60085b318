"""The small form of ``python -m benchmarks ageing``. It judges only counts, and waits for the background work."""

import time
from contextlib import ExitStack

import pytest
from benchmarks.ageing import Age, figures, first_day, live
from benchmarks.ageing.site import Site

from sheepdog.daemon.jobs.records import KEPT_MAX
from sheepdog.daemon.metadata.log import CHANGES_BYTES_MIN
from sheepdog.daemon.storage.upkeep import UPKEEP_S
from sheepdog.testing.processes.network import why_not
from sheepdog.testing.processes.server import missing_service
from sheepdog_store_packs.emptying import TOLERATED
from sheepdog_store_packs.merging import LAYERS_MIN

AGE = Age(nights=LAYERS_MIN, snapshots=48, volumes=4, reboots=2, disks=1)
RATIO_MAX = 1.5
NOT_JUDGED = (figures.START, figures.EPOCHS, figures.READS)
"""A time; the history, which is kept for ever; and what follows from the layers."""


def excess(new, aged):
    """The figures that are above their limits."""
    limits = {name: RATIO_MAX * value for name, value in new.items()} | {
        figures.PACKS: TOLERATED + 1,
        figures.LAYERS: LAYERS_MIN - 1,
        figures.JOBS: KEPT_MAX,
        figures.TOKENS: new[figures.TOKENS] + AGE.nights,  # a revoked token keeps its name
        figures.METADATA: 2 * (new[figures.METADATA] + (CHANGES_BYTES_MIN >> 10)),
    }
    return {
        name: (value, limits[name]) for name, value in aged.items() if value > limits[name] and name not in NOT_JUDGED
    }


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(900)
def test_an_aged_cluster_costs_what_a_new_one_does(tmp_path):
    """Snapshots, backups, mirrors, clones, S3 objects, reboots and replacements leave only what the manual says."""
    if reason := why_not():
        missing_service(reason)
    with ExitStack() as stack:
        site = Site(stack, tmp_path, AGE.volumes, replacements=2)
        first_day(site)
        new = figures.at_rest(site) | figures.of_events(site)

        live(site, AGE, 0, AGE.nights)

        deadline = time.monotonic() + 10 * UPKEEP_S
        while (left := excess(new, figures.at_rest(site))) and time.monotonic() < deadline:
            time.sleep(1)
        assert not left
        assert not excess(new, figures.of_events(site))
