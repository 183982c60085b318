"""A node that returns with stale erasure-coded shards gets only the blocks that have changed."""

from collections import Counter
from contextlib import asynccontextmanager

import pytest

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.repair.recovery.transfer import fingerprints
from sheepdog.daemon.repair.recovery.transfer.asking import Asker
from sheepdog.daemon.repair.recovery.transfer.fingerprints import Fingerprinter
from sheepdog.daemon.repair.recovery.transfer.resyncer import Resyncer
from sheepdog.wire.extensions import BLOCK_HASHES
from sheepdog.wire.opcodes import Op
from sheepdog_redundancy_ec import sheepdog_redundancy
from sheepdog_redundancy_ec.galois import POLYNOMIAL

from ..data_plane import random_bytes
from ..recovery_world import OBJECT, world
from .test_recovery_settle import until

pytestmark = pytest.mark.anyio
TWO_ONE, FOUR_TWO = 0x11, 0x22
BLOCK = 4096
OLD = random_bytes(1, OBJECT)
FEW_BYTES = 200_000  # a shard has 1 or 2 MiB


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture
def moved(monkeypatch):
    """The bytes that recovery has sent and received."""
    count, request = Counter(), Asker.request

    async def counting(self, node, message, into=None):
        response = await request(self, node, message, into)
        count["bytes"] += len(message.data) + len(response.body)
        return response

    monkeypatch.setattr(Asker, "request", counting)
    return count


class Scene:
    """One object. No node announces the end of a recovery, so stale versions stay, as during the grace period."""

    def __init__(self, made, shards):
        self.world, self.shards, self.content = made, shards, bytearray(OLD)
        # The ring of six nodes, which follows from their ports, may have no place where three of them are in order.
        self.oid = made.object_on(*((0, 1, 2) if shards == 3 else (0,)), copies=shards)
        self.placement = made.sheep[0].placer.placement(self.oid)
        self.holders = [[plane.node.id for plane in made.sheep].index(node) for node in self.placement.replica_nodes]

    async def absence(self, away, *offsets):
        """The nodes with these indexes miss a write at each offset."""
        made, everybody = self.world, range(len(self.world.sheep))
        present = [number for number in everybody if number not in {self.holders[index] for index in away}]
        await made.change(*present)
        for offset in offsets:
            self.content[offset : offset + BLOCK] = data = random_bytes(offset, BLOCK)
            await made.sheep[present[0]].objects.write(self.oid, offset, data)
        await made.recovered()

    async def returned(self):
        await self.world.change(*range(len(self.world.sheep)))
        await until(lambda: all(self.world.has(number, self.oid, at) for at, number in enumerate(self.holders)))
        self.check()

    def check(self):
        for index, _, shard in self.placement.scheme.split(self.content, offset_bytes=0):
            same = self.world.content(self.holders[index], self.oid, index) == bytes(shard)
            assert same, f"shard {index}"


@asynccontextmanager
async def scene(make_store, policy=TWO_ONE, spare=1):
    shards = (policy >> 4) * 2 + (policy & 15)
    async with world(shards + spare, make_store, copies=shards, factories=(sheepdog_redundancy(),), policy=policy) as w:

        async def silent(_):
            pass

        for plane in w.sheep:
            plane.announce = silent
        made = Scene(w, shards)
        await w.sheep[0].objects.create(made.oid, 0, OLD)
        yield made


@pytest.mark.parametrize(
    ("policy", "spare", "away", "offsets"),
    [
        (TWO_ONE, 1, {0}, (0, 1_000_000, OBJECT - BLOCK)),
        (TWO_ONE, 1, {1}, ()),
        (TWO_ONE, 0, {1}, (123_456,)),
        (TWO_ONE, 0, {2}, (8192, 12288)),
        (FOUR_TWO, 0, {0, 4}, (5000, 3_000_000)),
    ],
)
async def test_only_changed_blocks_move(make_store, moved, policy, spare, away, offsets):
    """Whichever shards were away, and whether or not other nodes stood in for them."""
    async with scene(make_store, policy, spare) as made:
        await made.absence(away, *offsets)
        moved.clear()
        await made.returned()

        assert moved["bytes"] < FEW_BYTES


async def test_sources_that_learn_of_the_epoch_late(make_store, monkeypatch, moved):
    """They mark their misplaced shards stale between the fingerprints and the blocks, and still only blocks move."""
    async with scene(make_store, FOUR_TWO, spare=0) as made:
        await made.absence({0, 4}, 5000)
        sources, news, ask = [made.holders[at] for at in (1, 2, 3, 5)], [], Asker.ask_ranges
        for number in sources:
            recovery = made.world.sheep[number].recovery
            tell = recovery.membership_changed
            monkeypatch.setattr(recovery, "membership_changed", lambda *given, tell=tell: news.append((tell, given)))

        async def after_the_news(*arguments):
            while news:
                tell, given = news.pop()
                tell(*given)
            await until(lambda: not any(made.world.has(number, made.oid, at) for at, number in enumerate(sources)))
            return await ask(*arguments)

        monkeypatch.setattr(Asker, "ask_ranges", after_the_news)
        moved.clear()
        await made.returned()

        assert moved["bytes"] < 2 * FEW_BYTES  # the fingerprints travel twice


@pytest.mark.parametrize("trouble", ["old node", "stale version gone", "wrong source"])
async def test_whole_shards_are_the_fallback(make_store, monkeypatch, moved, trouble):
    """When a patch cannot be made, applied or trusted, the shard is still rebuilt correctly."""
    async with scene(make_store, spare=0) as made:
        await made.absence({2}, 0, OBJECT // 2)
        plane = made.world.sheep[2]
        if trouble == "old node":
            handler = plane.dispatcher._handlers[Op.READ_PEER]

            def without_flag(connection, request):
                request.flags &= ~BLOCK_HASHES
                handler(connection, request)

            plane.dispatcher._handlers[Op.READ_PEER] = without_flag
        elif trouble == "stale version gone":
            push = Resyncer._push_patch
            monkeypatch.setattr(Resyncer, "_push_patch", lambda *given: plane.store.purge_stale() or push(*given))
        elif trouble == "wrong source":
            ask = Asker.ask_ranges

            async def spoilt(*given):
                answer = await ask(*given)
                answer.content = answer.content[::-1]
                return answer

            monkeypatch.setattr(Asker, "ask_ranges", spoilt)
        moved.clear()
        await made.returned()

        assert moved["bytes"] > OBJECT // 2


async def test_many_changes(make_store, moved):
    """The primary reads whole shards if that takes fewer requests, and still sends only the changed blocks."""
    async with scene(make_store, spare=0) as made:
        await made.absence({2}, *range(0, OBJECT, OBJECT // 128))
        moved.clear()
        await made.returned()

        assert OBJECT // 2 < moved["bytes"] < OBJECT * 3 // 4


@pytest.mark.parametrize("damaged", [False, True])
async def test_marked_object(make_store, moved, damaged):
    """After a crash, shards that agree are not read across the network, and wrong parity is computed again."""
    async with scene(make_store, spare=0) as made:
        plane = made.world.sheep[2]
        if damaged:
            plane.store.write(ShardKey(made.oid, 2), b"wrong", offset_bytes=70_000, durable=False)
        plane.divergent.oids[made.oid] = None
        await until(lambda: not plane.divergent.oids)

        made.check()
        assert (moved["bytes"] > FEW_BYTES) == damaged


@pytest.mark.parametrize("blocks", [1, 4, 7])
def test_every_byte_counts(blocks):
    """A changed byte changes the fingerprint of its block and of no other, and zeros have the fingerprint zero."""
    printer, data = Fingerprinter(1, 2, POLYNOMIAL), random_bytes(3, blocks * BLOCK)
    for place in (0, 15, 16, 2049, BLOCK - 1, len(data) - BLOCK, len(data) - 1):
        changed = bytearray(data)
        changed[place] ^= 0x80
        assert fingerprints.differing(printer.of(data), printer.of(changed)) == [place // BLOCK]
    assert printer.of(bytes(len(data))) == bytes(fingerprints.length_for(len(data)))
    assert printer.of(data) != printer._replace(oid=2).of(data)
