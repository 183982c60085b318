"""Fixed seeds of the simulation in ``product``, and the proof that it repeats.

A change of the product changes what a seed does. So a test that needs a rare event names it, and runs further seeds
until one has reached it. Every seed on the way must pass.
"""

import ast
import os
import re
import subprocess
import sys
from types import SimpleNamespace

import pytest

from ..mutations.probes import files_of
from .product import limits
from .product.marks import LOGGED
from .product.plan import (
    ATTRIBUTES,
    DATA_DISK,
    ENCRYPTED,
    FAULTS,
    HABITS,
    HYPERVOLUME,
    PLAIN,
    PREALLOCATED,
    REDUNDANCIES,
    TWO_DISKS,
    TWO_NODES,
    WRITE_BACK,
    Plan,
)
from .product.runner import CHECKOUT, Runner
from .product.small_plans import SEEDS, SMALL, THREE, TWO

LEVELS = ("info", "warning", "error")


def case(name, marks, *, slow=True, **fixed):
    return pytest.param(marks, SMALL | fixed, id=name, marks=[pytest.mark.slow] * slow)


CASES = [
    case(
        "outage", ["the write log is replayed", "an unflushed page is lost"], slow=False,
        hosts=THREE, redundancies=("3",), faults=("outage",), survivals=(0.5,),
    ),
    case(
        "erasure_code", ["a dead process is expelled"], slow=False,
        hosts=(PLAIN, DATA_DISK, PLAIN), redundancies=("2:1",), faults=("kill",),
    ),
    case("witness", ["fault block_port"], slow=False, hosts=TWO, redundancies=("2",), faults=("block_port",)),
    case(
        "bad_bits", ["fault bad_bits"], slow=False,
        hosts=(PLAIN, TWO_DISKS), redundancies=("2",), faults=("bad_bits",),
    ),
    case(
        "reboot", ["a degraded write", "a kept ring ends", "rule: a change is recorded for an absent node"], slow=False,
        hosts=THREE, redundancies=("3",), sequence="reboot", degraded_writes=True, period_s=2.0, volume=PREALLOCATED,
    ),
    case(
        "write_back", ["rule: a flushed write is durable", "standby replicas are given up"],
        hosts=THREE, redundancies=("3",), faults=("kill",), degraded_writes=True, volume=WRITE_BACK, rounds=2,
    ),
    case(
        "killed_cache", ["rule: a cached write outlives its process"],
        hosts=TWO, redundancies=("2",), faults=("kill",), volume=WRITE_BACK, rounds=2,
    ),
    case("reboots", ["a guest waits for a host"], hosts=(PLAIN,) * 5, redundancies=("2:1", "2"), faults=("reboots",)),
    case("encrypted", ["volume encrypted"], hosts=TWO, redundancies=("2",), faults=("kill",), volume=ENCRYPTED),
    case(
        "lost_disk", ["a node runs without its disks", "a node uses its disks again"],
        hosts=(DATA_DISK, TWO_DISKS, DATA_DISK), redundancies=("2",), faults=("lost_disk",),
    ),
    case(
        "absent_disks", ["rule: a returning disk is stale", "attributes: a value is read", "s3: a value is read"],
        hosts=(TWO_DISKS,) * 3, redundancies=("2",), faults=("absent_disks",), sequence="comings_and_goings",
        habits=(HYPERVOLUME, ATTRIBUTES), serves_s3=True, grace_s=2,
    ),
    case(
        "alone", ["a disk is missed"],
        hosts=(DATA_DISK,) * 3, redundancies=("3",), faults=("kill",), sequence="alone",
    ),
    case(
        "relapse", ["a node uses its disks again"],
        hosts=(DATA_DISK,) * 3, redundancies=("3",), faults=("kill",), sequence="relapse",
    ),
    case(
        "hanging_disk", ["a node leaves for a hanging disk"],
        hosts=TWO, redundancies=("2",), faults=("hanging_disk",),
    ),
    case(
        "read_errors", ["a read meets a bad sector", "a read meets a passing error", "a read ends before an error"],
        hosts=THREE, redundancies=("3",), faults=("bad_sectors", "read_errors"),
    ),
    case(
        "scattered", ["an object is repaired by block"],
        hosts=THREE, redundancies=("2:1", "3"), faults=("bad_sectors", "kill"),
    ),
    case(
        "alter_copies", ["command alter_copies"],
        hosts=(PLAIN,) * 4, redundancies=("3", "2"), faults=("kill",), commands=("alter_copies",),
    ),
    case("compare", ["command compare"], hosts=THREE, redundancies=("2:1",), faults=("kill",), commands=("compare",)),
    case(
        "merging", ["shared layers are merged", "private layers are merged"],
        hosts=TWO, redundancies=("2",), faults=("power_cut", "kill"), commands=("snapshot", "delete_snapshot"),
        moves_blocks=True, period_s=2.0, rounds=2,
    ),
    case(
        "emptying", ["shared blocks leave a nearly empty pack", "private blocks leave a nearly empty pack"],
        hosts=THREE, redundancies=("2:1",), faults=("outage",), moves_blocks=True, period_s=2.0, rounds=2,
    ),
    case(
        "fence", ["a fenced guest is refused"],
        hosts=THREE, redundancies=("3",), faults=("cut_off",), commands=("fence",),
    ),
    case(
        "moves", ["command move_to_class", "command flatten"],
        hosts=(PLAIN,) * 3, redundancies=("2",), faults=("kill",), commands=("move_to_class", "flatten", "snapshot"),
        disk_class="ssd",
    ),
    case("expire", ["a vid is spent"], hosts=THREE, redundancies=("2",), faults=("outage",), commands=("expire",)),
    case("short_reads", ["a read is short"], hosts=THREE, redundancies=("2:1",), faults=("short_reads",)),
    case(
        "failing_writes", ["a write fails", "a page of a failed flush is lost"],
        hosts=TWO, redundancies=("2",), faults=("failing_writes",),
    ),
    case("bad_last_record", ["a write log is torn"], hosts=TWO, redundancies=("2",), faults=("bad_last_record",)),
    case("full_disk", ["a write finds the disk full"], hosts=THREE, redundancies=("2:1",), faults=("full_disk",)),
    case(
        "raft_snapshot", ["a leader sends its snapshot", "a silent member is dropped"],
        hosts=(TWO_NODES, PLAIN, PLAIN), redundancies=("2",), faults=("power_cut",), raft_entries=40,
    ),
    case(
        "removal", ["command remove"],
        hosts=(PLAIN,) * 4, redundancies=("3",), faults=("kill", "missing_files"), commands=("drain",),
    ),
]  # fmt: skip


@pytest.fixture(scope="module")
def runner():
    with Runner() as made:
        yield made


@pytest.mark.parametrize(("marks", "fixed"), CASES)
def test_faults(runner, marks, fixed):
    """No guest gets wrong bytes or an error, and the cluster heals."""
    missing = set(marks)
    for seed in SEEDS:
        outcome = runner.run(Plan.draw(seed, **fixed))
        assert not outcome.failure, outcome.report()
        if not (missing := missing - outcome.marks.keys()):
            return
    pytest.fail(f"no seed has reached {missing}")


@pytest.mark.slow
def test_followers_outlast_a_leader_that_they_cannot_reach(runner):
    """The leader hands over to a voter that they can reach, before the cluster drops them."""
    fixed = SMALL | {
        "hosts": (TWO_NODES,) * 3,
        "redundancies": ("3",),
        "faults": ("wrong_clock",),
        "sequence": "firewall",
    }
    outcome = runner.run(Plan.draw(0, **fixed))

    assert not outcome.failure, outcome.report()
    assert "a leader hands over" in outcome.marks and "a silent member is dropped" not in outcome.marks


def test_a_seed_has_few_kinds_of_faults():
    """They meet more often than many would. Yet a hunt of 200 seeds has every fault and habit."""
    plans = [Plan.draw(seed) for seed in range(200)]

    assert max(len(plan.faults) for plan in plans) == 3
    assert {name for plan in plans for name in (*plan.faults, *plan.habits)} == {*FAULTS, *HABITS}


def test_every_mark_matches_a_log_line():
    """A mark that nothing logs could never be reached, and a hunt would not say why."""
    paths = files_of(["core/src/**/*.py", "plugins/cluster_raft/src/*/*.py", "plugins/store_packs/src/*/*.py"])
    sources = [text for path in paths if "logger." in (text := (CHECKOUT / path).read_text())]
    calls = [node for text in sources for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Call)]
    logged = [
        call.args[0]
        for call in calls
        if isinstance(call.func, ast.Attribute) and call.func.attr in LEVELS and call.args
    ]
    templates = [one.value for one in logged if isinstance(one, ast.Constant)]

    alternatives = [one for pattern in LOGGED.values() for one in pattern.split("|")]

    assert [one for one in alternatives if not any(re.search(one, text) for text in templates)] == []


def test_every_hunt_has_every_shape():
    """Any 80 consecutive seeds have each number of hosts and each redundancy."""
    wanted = {*(f"{count} hosts" for count in range(2, 8)), *(f"redundancy {name}" for name in REDUNDANCIES)}

    for first in (0, 44, 14596311200012):
        assert wanted <= {feature for seed in range(first, first + 80) for feature in Plan.draw(seed).features}


def test_the_only_current_replica_is_not_damaged():
    """If the only voter is cut off, it drops the other host. Damage then must wait."""
    hosts = [SimpleNamespace(name=name, layout=PLAIN) for name in ("h0", "h1")]
    world = SimpleNamespace(plan=Plan.draw(0, redundancies=("2",)), hosts=hosts, members=lambda: hosts, voters=1)
    world.exposed, world.damaged, world.bystanders = {"h0"}, set(), limits.bystanders(world, hosts[0], "cut_off")

    assert not limits.may_expose(world, {"h0"}, damage=True)
    assert not limits.bystanders(world, hosts[1], "cut_off")


@pytest.mark.slow
def test_a_seed_repeats(runner):
    """Another interpreter, with other hashes and without the seed before, logs the same lines at the same times."""
    fixed = {"hosts": THREE, "faults": ("power_cut", "kill"), "redundancies": ("2:1",), "rounds": 1, "serves_s3": True}
    command = [sys.executable, "-m", "tests.simulation.hunt", "--seeds", "1", "--plan", repr(fixed)]
    runner.run(Plan.draw(0, **fixed))
    here = runner.run(Plan.draw(1, **fixed))

    there = subprocess.run(
        command, cwd=CHECKOUT, env=os.environ | {"PYTHONHASHSEED": "7"}, capture_output=True, text=True
    )

    assert there.returncode == 0, there.stdout + there.stderr
    assert f"trace {here.digest}" in there.stdout
