"""Acknowledged writes survive a power loss, whatever the disks had in their caches.

Several data planes write to disks that remember what was flushed (``forgetful_disk``). At some moment the test takes an
image of every disk as a power loss would leave it: flushed data is there, and each other sector is there or not, at
random. New data planes start on the images, and every range must have its last acknowledged value, or one that was in
flight. With erasure coding, as many disks as there are parity shards are lost at the same moment.
"""

from __future__ import annotations

import itertools
import random
from contextlib import ExitStack
from functools import partial

import anyio
import pytest

from sheepdog.builtin.tcp import sheepdog_transport
from sheepdog.daemon.data.runtime.awaiting import result_of
from sheepdog.daemon.data.storage import small_writes
from sheepdog.errors import SheepdogError
from sheepdog.model.ids import data_oid, vid_of
from sheepdog.model.vdi_state import VdiState
from sheepdog.testing.processes.sheep import reserve_port
from sheepdog_redundancy_ec import sheepdog_redundancy

from ..data_plane import planes
from .forgetful_disk import Machines

pytestmark = pytest.mark.anyio
OBJECTS = 3
PLACE = 256  # bytes that one writer changes; with erasure coding, half of a stripe
PLACES = 16  # per object that the writers use
LATER_MAX = 60  # values that a writer may have added between the look at what was acknowledged and the image
COPIES, TWO_ONE, FOUR_TWO = 0, 0x11, 0x22
NODES = {COPIES: 3, TWO_ONE: 3, FOUR_TWO: 6}
LOST = {COPIES: 0, TWO_ONE: 1, FOUR_TWO: 2}


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture
def ports():
    """The planes on an image listen where the former ones did, so no other process may get these ports in between."""
    with ExitStack() as held:
        yield [held.enter_context(reserve_port()).getsockname()[1] for _ in range(max(NODES.values()))]


class Writers:
    """One task per place; each writes its next value when the last one was acknowledged."""

    def __init__(self):
        self.acknowledged = {}
        self.count = 0

    async def run(self, sheep, oid, place):
        value = 0
        while True:
            value += 1
            data = bytes([value % 256]) * PLACE
            await sheep[(place + value) % len(sheep)].objects.write(oid, place * PLACE, data)
            self.acknowledged[oid, place] = value
            self.count += 1


class FlushingWriters(Writers):
    """Of a write-back volume: a value counts when a flush through another sheep has followed it."""

    async def run(self, sheep, oid, place):
        for plane in sheep:
            plane.state.vdis.put(VdiState(vid_of(oid), block_size_shift=22, copies=len(sheep), name=b"disk"))
            plane.state.cached_volumes = plane.state.flushed_volumes = {b"disk"}
        for value in itertools.count(1):
            writer, flusher = (sheep[(place + value + step) % len(sheep)] for step in range(2))
            data = bytes([value % 256]) * PLACE
            write = partial(writer.gateway.submit_write, oid, place * PLACE, data, cacheable=True)
            assert await result_of(writer.batcher, write) == 0
            if (place + value) % 3 == 0:
                assert await result_of(flusher.batcher, partial(flusher.gateway.submit_flush, vid_of(oid))) == 0
                self.acknowledged[oid, place] = value
            self.count += all(plane.primary.cache.accepts(oid) for plane in sheep)


class Outcome:
    """What is found after the power came back."""

    def __init__(self):
        self.wrong = []

    def look(self, acknowledged, oid, content):
        for place in range(PLACES):
            value = acknowledged.get((oid, place), 0)
            found = set(content[place * PLACE : (place + 1) * PLACE])
            allowed = {(value + more) % 256 for more in range(LATER_MAX)}
            if not found <= allowed:
                self.wrong.append((f"{oid:x}", place, value, sorted(found)[:4]))


async def readable(plane, oid):
    """The content, as soon as it can be had."""
    with anyio.fail_after(30):
        while True:
            try:
                return bytes(await plane.objects.read(oid, 0, PLACES * PLACE))
            except SheepdogError:
                await anyio.sleep(0.02)


async def power_goes(tmp_path, ports, seed, policy, *, images=2, writers=None, **kind):
    """Writers work, and the power goes ``images`` times; returns what is found wrong after it."""
    rng = random.Random(seed)
    count = NODES[policy]
    machines = Machines(tmp_path, count, **kind)
    oids = [data_oid(0x777777, index) for index in range(OBJECTS)]
    removed = data_oid(0x777777, 1000)
    writers = writers or Writers()
    taken = []

    def start(these, **more):
        return planes(
            count, these.make_store, sheepdog_transport, copies=count, durable=True,
            factories=(sheepdog_redundancy(),), ports=ports[:count], **more,
        )  # fmt: skip

    async with start(machines) as sheep:
        for plane in sheep:
            plane.state.copy_policy = policy
        for oid in (*oids, removed):
            await sheep[0].objects.create(oid, 0, bytes(PLACES * PLACE))
        await sheep[1].objects.remove(removed)
        async with anyio.create_task_group() as tasks:
            for oid in oids:
                for place in range(PLACES):
                    tasks.start_soon(writers.run, sheep, oid, place)
            for round_ in range(images):
                with anyio.fail_after(30):
                    while writers.count < (round_ + 1) * 150:
                        await anyio.sleep(0.001)
                acknowledged = dict(writers.acknowledged)
                taken.append((machines.image(rng), acknowledged))
            tasks.cancel_scope.cancel()
    machines.close()

    outcome = Outcome()
    for image, acknowledged in taken:
        lost = rng.sample(range(count), LOST[policy])
        for number in lost:
            image.lose(number)
        async with start(image, start=1) as sheep:
            for plane in sheep:
                plane.state.copy_policy = policy
                plane.divergent.be_cautious(oids)
            for plane in sheep:
                assert removed not in {key.oid for key in plane.store.keys()}, "an acknowledged removal was undone"  # noqa: SIM118
            for oid in oids:
                contents = {await readable(plane, oid) for plane in sheep}
                assert len(contents) == 1, "two sheep answer differently"
                outcome.look(acknowledged, oid, contents.pop())
        image.close()
    return outcome.wrong


@pytest.mark.parametrize(
    ("policy", "journal", "kind"),
    [
        pytest.param(
            policy, way == "journal", kind, id=f"{name}-{way}-{kind}",
            marks=() if f"{name}-{way}-{kind}" in ("copies-journal-plain", "2:1-direct-plain") else pytest.mark.slow,
        )
        for name, policy in {"copies": COPIES, "2:1": TWO_ONE, "4:2": FOUR_TWO}.items()
        for way in ("direct", "journal")
        for kind in ("plain", "tree")
    ],
)  # fmt: skip
async def test_nothing_acknowledged_is_lost(tmp_path, ports, kind, journal, policy):
    """Writes, creations and removals that were acknowledged before a power loss survive it.

    With erasure coding, that also holds if P disks are lost too, and each stripe that was changing is old or new.
    """
    assert await power_goes(tmp_path, ports, 1, policy, kind=kind, journal=journal) == []


@pytest.mark.parametrize("disk", [{}, {"journal": True}, {"logged": False}], ids=["log", "journal", "no log"])
async def test_nothing_flushed_is_lost(tmp_path, ports, disk):
    """On a write-back volume, the writes that a flush has followed are there."""
    assert await power_goes(tmp_path, ports, 1, COPIES, writers=FlushingWriters(), **disk) == []


@pytest.mark.slow
@pytest.mark.parametrize("policy", [TWO_ONE, FOUR_TWO], ids=["2:1", "4:2"])
async def test_large_changes(tmp_path, ports, policy, monkeypatch):
    """The same for changes of which only the old bytes are logged, as it is done with large ones."""
    monkeypatch.setattr(small_writes, "REDO_BYTES_MAX", 0)
    assert await power_goes(tmp_path, ports, 5, policy) == []


@pytest.mark.slow
async def test_without_a_log_there_is_the_hole(tmp_path, ports):
    """Without the undo log, a stripe that was being changed is garbage when a disk is lost."""
    wrong = []
    for seed in range(60):  # it shows in most of them, not in each
        base = tmp_path / str(seed)
        base.mkdir()
        wrong += await power_goes(base, ports, seed, TWO_ONE, logged=False)
        if wrong:
            break

    assert wrong
