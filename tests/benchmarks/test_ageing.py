"""The small form of ``python -m benchmarks ageing``. It judges only counts, and waits for the background work."""

import time
from collections import Counter
from contextlib import ExitStack

import pytest
from benchmarks.ageing import Age, figures, first_day, live
from benchmarks.ageing.site import Site

from sheepdog.daemon.control.jobs.records import KEPT_MAX
from sheepdog.daemon.control.metadata.log import CHANGES_BYTES_MIN
from sheepdog.daemon.data.storage.upkeep import UPKEEP_S
from sheepdog.testing.processes.network import why_not
from sheepdog.testing.processes.server import missing_service
from sheepdog_store_packs.emptying import SHARE, TOLERATED
from sheepdog_store_packs.files import PACK_BYTES
from sheepdog_store_packs.merging import LAYERS_MIN
from sheepdog_store_packs.stamps import pack_numbers
from sheepdog_store_packs.testing import packed_shards

AGE = Age(nights=LAYERS_MIN, snapshots=48, volumes=4, reboots=2, disks=1)
RATIO_MAX = 1.5
NOT_JUDGED = (figures.START, figures.EPOCHS, figures.READS, figures.PACKS)
"""A time; the history, which is kept for ever; and what follows from the layers, or from the places of the slots."""
NEARLY_EMPTY = "nearly empty packs"


def nearly_empty_packs(disk):
    """Their number, without the newest pack, which is being filled. A slot that no shard needs counts for nothing."""
    layouts = [shard.layout for shard in packed_shards(disk)]
    slots = {layout.slots[layer]: len(layout.layers) << 12 for layout in layouts for layer in layout.needed_layers()}
    sizes = Counter()
    for address, size in slots.items():
        sizes[address >> 32] += size
    return sum(sizes[pack] * SHARE < PACK_BYTES for pack in sorted(pack_numbers(str(disk / "packs")))[:-1])


def at_rest(site):
    return figures.at_rest(site) | {NEARLY_EMPTY: max(map(nearly_empty_packs, site.disks.values()))}


def excess(new, aged):
    """The figures that are above their limits."""
    limits = {name: RATIO_MAX * value for name, value in new.items()} | {
        NEARLY_EMPTY: TOLERATED,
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
        while (left := excess(new, at_rest(site))) and time.monotonic() < deadline:
            time.sleep(1)
        assert not left
        assert not excess(new, figures.of_events(site))
