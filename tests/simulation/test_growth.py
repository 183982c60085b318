"""The work of the daemon for one object, snapshot, volume or node does not grow with their number.

The tests count calls of the daemon's functions and bytes on the network in a simulated cluster, so they get the same
figures in every run.
"""

from __future__ import annotations

import cProfile
import gc
import math
import struct
import types
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
import trio
from tests.support.simulation.cluster import Simulation, simulate

import sheepdog
from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.inode import map_offset

SEED = 1
MiB = 1 << 20
CONSTANT, LINEAR = 0.3, 1.15  # the highest exponents of growth that count as such; sorting needs a little more than 1
OURS = str(Path(sheepdog.__file__).parent)
TESTING = str(Path(sheepdog.__file__).parent / "testing")

Figures = dict[str, float]


@dataclass
class Count:
    """Of what happened in a while."""

    calls: int = 0
    sent_bytes: int = 0


@contextmanager
def counting(simulation: Simulation) -> Iterator[Count]:
    """The result is there at the end of the block."""
    count = Count()
    profile = cProfile.Profile(builtins=False)
    sent = simulation.network.sent_bytes
    profile.enable()
    try:
        yield count
    finally:
        profile.disable()
    count.sent_bytes = simulation.network.sent_bytes - sent
    for entry in profile.getstats():
        code = entry.code
        if isinstance(code, types.CodeType) and code.co_filename.startswith(OURS):
            count.calls += 0 if code.co_filename.startswith(TESTING) else entry.callcount


def _run(scenario: Callable[[Simulation], Awaitable[Figures]]) -> Figures:
    """Rings share their caches while any of them exists, so the time of a garbage collection would change counts."""
    gc.collect()
    gc.disable()
    try:
        return simulate(SEED, scenario, tear=0.0)
    finally:
        gc.enable()


def objects(count: int) -> Figures:
    """Three sheep with all objects each: one is away for a moment, and comes back."""

    async def scenario(simulation: Simulation) -> Figures:
        await simulation.start(3)
        await simulation.format(copies=3, shift=20)
        client = simulation.client("client")
        vid = await client.create_volume("data", count * MiB)
        await client.write(inode_oid(vid), map_offset(0), struct.pack("<I", vid) * count)
        for node in simulation.nodes:
            store = node.open_store()
            for index in range(count):
                key = ShardKey(data_oid(vid, index), REPLICA)
                store.create(key, b"x", offset_bytes=0, size_bytes=MiB, sparse=True, durable=True)
        await simulation.settled()
        with counting(simulation) as death:
            await simulation.kill(2)
            await simulation.settled()
        with counting(simulation) as back:
            await simulation.restart(2)
            await simulation.settled()
        return {
            "a node dies, calls": death.calls,
            "a node dies, bytes": death.sent_bytes,
            "it returns, calls": back.calls,
            "it returns, bytes": back.sent_bytes,
        }

    return _run(scenario)


def snapshots(count: int) -> Figures:
    """So many snapshots of one volume, then a death."""

    async def scenario(simulation: Simulation) -> Figures:
        await simulation.start(4)
        await simulation.format(copies=3)
        client = simulation.client("client")
        vid = await client.create_volume("data", 64 * MiB)
        for _ in range(count - 1):
            vid = await client.snapshot("data", vid, 64 * MiB)
        with counting(simulation) as last:
            await client.snapshot("data", vid, 64 * MiB)
        with counting(simulation) as death:
            await simulation.kill(3)
            await simulation.settled()
        return {
            "the last snapshot, calls": last.calls,
            "the last snapshot, bytes": last.sent_bytes,
            "recovery after a death, calls": death.calls,
            "recovery after a death, bytes": death.sent_bytes,
        }

    return _run(scenario)


def volumes(count: int) -> Figures:
    """So many volumes: a sheep is started again."""

    async def scenario(simulation: Simulation) -> Figures:
        await simulation.start(3)
        await simulation.format(copies=3)
        client = simulation.client("client")
        for number in range(count):
            await client.create_volume(f"volume{number}", 4 * MiB)
        await simulation.kill(2)
        await simulation.settled()
        with counting(simulation) as restart:
            await simulation.restart(2)
            await simulation.settled()
        return {"a restart, calls": restart.calls, "a restart, bytes": restart.sent_bytes}

    return _run(scenario)


def sheep(count: int) -> Figures:
    """So many sheep that store: nothing happens, one dies, it returns."""

    async def scenario(simulation: Simulation) -> Figures:
        await simulation.start(count)
        await simulation.format(copies=3)
        await simulation.settled()
        with counting(simulation) as idle:
            await trio.sleep(60)
        with counting(simulation) as death:
            await simulation.kill(count - 1)
            await simulation.settled()
        with counting(simulation) as join:
            await simulation.restart(count - 1)
            await simulation.settled()
        return {
            "a minute in which nothing happens: each sheep, calls": idle.calls / count,
            "a node dies: each other sheep, calls": death.calls / (count - 1),
            "it returns: each sheep, calls": join.calls / count,
            "it returns: each sheep, bytes": join.sent_bytes / count,
        }

    return _run(scenario)


@pytest.mark.parametrize(
    ("count_work", "size", "constant_figures"),
    [
        (objects, 20, 0),
        *(pytest.param(*case, marks=pytest.mark.slow) for case in [(snapshots, 5, 2), (volumes, 5, 0), (sheep, 5, 1)]),
    ],
)
def test_growth(monkeypatch, count_work, size, constant_figures):
    """No work grows faster than the cluster; that of an idle sheep and of a new snapshot does not grow at all."""
    monkeypatch.setenv("SHEEPDOG_TEST_SETUP", "classic")  # the work of a consensus protocol grows with its members
    small, large = count_work(size), count_work(3 * size)

    exponents = {what: math.log(large[what] / small[what], 3) for what in small}
    assert not {what: exponent for what, exponent in exponents.items() if exponent > LINEAR}
    constant = [exponent for what, exponent in exponents.items() if "nothing happens" in what or "last snap" in what]
    assert len(constant) == constant_figures
    assert all(exponent < CONSTANT for exponent in constant)
