"""The simulation in ``product`` finds the bugs of ``product/planted.py``."""

import re

import pytest

from .product.plan import (
    CROWDED,
    LARGE,
    PLAIN,
    REMOTE,
    TWO_DISKS,
    WRITE_BACK,
    Plan,
)
from .product.small_plans import SEEDS, SMALL, THREE, TWO
from .test_product import runner  # noqa: F401  a fixture

# ruff: noqa: F811


def bug(name, symptom, *, slow=True, **fixed):
    usual = {"hosts": TWO, "redundancies": ("2",), "faults": ("outage",), "period_s": 2.0, "degraded_writes": True}
    return pytest.param(symptom, SMALL | usual | fixed | {"planted": name}, id=name, marks=[pytest.mark.slow] * slow)


BUGS = [
    bug("log_is_not_flushed", "a record that is not durable", slow=False),
    bug("packs_are_not_flushed", "a power cut"),
    bug("cached_blocks_are_read_on_the_event_loop", "on its event loop"),
    bug("vote_is_not_stored", "has not stored that vote"),
    bug("log_is_replayed_in_file_order", "the last", log_bytes=512 << 10, period_s=30.0, sequence="reboot"),
    bug("checkpoint_frees_before_checksums_are_flushed", "frees the records"),
    bug("large_overwrites_are_not_flushed", "a power cut"),
    bug("snapshot_does_not_drain_writes", "is taken during", faults=("wrong_clock",)),
    bug("classic_snapshot_does_not_drain_writes", "is taken during", faults=("wrong_clock",)),
    bug("entries_are_acknowledged_before_their_flush", "has not stored it", slow=False),
    bug(
        "discards_are_not_recorded", r"has not recorded|lacks byte \d+ of the discard",
        hosts=THREE, redundancies=("3",), sequence="reboot",
    ),
    bug("degraded_writes_reach_one_replica", "acknowledged by 1 zones", hosts=(PLAIN,) * 4, sequence="reboot"),
    bug("cached_writes_die_with_their_process", "was killed", faults=("kill",), volume=WRITE_BACK, rounds=2),
    bug("old_replica_is_taken", "serves", hosts=THREE, redundancies=("2:1",), sequence="relay"),
    bug(
        "volume_lease_covers_busy_objects", "two nodes order",
        hosts=THREE, redundancies=("3",), faults=("wrong_clock",), habits=(CROWDED,),
    ),
    bug("write_is_repeated_for_a_silent_client", "a client that has left", sequence="relay", habits=(REMOTE,)),
    bug(
        "returning_disk_stays_live", "is still live",
        hosts=(TWO_DISKS,) * 3, sequence="comings_and_goings", faults=("absent_disks",), grace_s=2,
    ),
    bug("anchors_are_spent_in_place_of_snapshots", "to be spent", faults=("wrong_clock",), commands=("expire",)),
    bug("moved_blocks_are_not_flushed", "would corrupt", moves_blocks=True, commands=("expire",)),
    bug(
        "torn_coded_write_counts_as_whole", "has only a part",
        hosts=THREE, redundancies=("2:1",), moments=("coded write",), habits=(LARGE,),
    ),
    bug("resumed_snapshot_counts_twice", "references for", faults=("kill",), moments=("child",)),
    bug("older_connections_stay_open", "a newer one replaces", faults=("power_cut",)),
]  # fmt: skip


@pytest.mark.parametrize(("symptom", "fixed"), BUGS)
def test_planted_bug(runner, symptom, fixed):
    """The first seed that fails names the rule that the bug breaks."""
    failures = (runner.run(Plan.draw(seed, **fixed)).failure for seed in SEEDS)

    assert re.search(symptom, next(filter(None, failures), "no seed has failed"))
