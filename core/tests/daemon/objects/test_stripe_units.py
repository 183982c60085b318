"""Erasure-coded objects with a stripe unit: small requests touch few shards, and the write hole stays closed."""

from __future__ import annotations

import random
from contextlib import asynccontextmanager
from itertools import combinations

import anyio
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.fakes.store import MemoryStore

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects.striped import StripeWrite, _Segments, pieces_of
from sheepdog.daemon.data.objects.striped_undo import ShardUndo
from sheepdog.daemon.schemes import scheme_for
from sheepdog.errors import ConfigError
from sheepdog.model.ids import attribute_oid, data_oid, vmstate_oid
from sheepdog.model.vdi_state import VdiState
from sheepdog.wire.opcodes import Op
from sheepdog_redundancy_ec import sheepdog_redundancy
from sheepdog_redundancy_ec.scheme import ErasureScheme

from ..data_plane import random_bytes
from ..recovery_world import VID
from .test_striped import (
    FOUR_TWO,
    PART,
    TWO_ONE,
    all_of,
    count_requests,
    holders,
    lose_changes,
    readable,
    striped_world,
)

pytestmark = pytest.mark.anyio
UNIT = 4096
SHARDS = {TWO_ONE: 3, FOUR_TWO: 6}


@pytest.fixture
def anyio_backend():
    return "asyncio"


@asynccontextmanager
async def one_object(policy, spare=0):
    """The world, an object with random content whose primary is the first sheep, and that content."""
    async with striped_world(SHARDS[policy] + spare, policy) as made:
        for plane in made.sheep:
            plane.state.vdis.put(VdiState(VID, SHARDS[policy], copy_policy=policy, block_size_shift=22, unit_shift=12))
        oid, content = made.object_on(0, copies=SHARDS[policy]), bytearray(random_bytes(1, PART))
        await made.sheep[0].objects.create(oid, 0, bytes(content))
        yield made, oid, content


def naive_shards(content, data, parity, unit):
    """Byte for byte as the data model says."""
    shards = [bytearray(len(content) // data) for _ in range(data)]
    for at, byte in enumerate(content):
        shards[at // unit % data][at // (unit * data) * unit + at % unit] = byte
    code, known = sheepdog_redundancy().scheme(data // 2 << 4 | parity, data + parity), dict(enumerate(shards))
    return shards + [bytearray(code.rebuild(data + number, known)) for number in range(parity)]


@settings(max_examples=300, deadline=None)
@given(
    data=st.sampled_from([2, 4, 16]),
    parity=st.integers(1, 2),
    spans=st.lists(st.tuples(st.integers(0, 511), st.sampled_from([1, 7, 8, 8, 9, 16, 100])), min_size=1, max_size=8),
    aligned=st.booleans(),
)
def test_round_against_a_naive_twin(data, parity, spans, aligned):
    """A round reads exactly the units that it does not replace, and writes exactly those it touches, and the parity."""
    unit, size, chance = 8, 640, random.Random(str(spans))
    scheme = sheepdog_redundancy().scheme(data // 2 << 4 | parity, data + parity).with_unit(unit)
    content = bytearray(chance.randbytes(size))
    shards = naive_shards(content, data, parity, unit)
    writes = [StripeWrite(at - at % unit * aligned, chance.randbytes(length), None, None) for at, length in spans]

    segments = _Segments(writes, scheme, unit)
    for offset, length in segments.to_read:
        segments.fill(offset, content[offset : offset + length])
    for write in writes:
        segments.fill(write.offset, write.data)
        content[write.offset : write.offset + len(write.data)] = write.data
    sent = [[] for _ in shards]
    for index, pieces in enumerate(pieces_of(scheme, segments.made, segments.changed)):
        assert 0 < len(pieces) <= len(writes)
        for offset, piece in pieces:
            shards[index][offset : offset + len(piece)] = piece
            sent[index] += range(offset // unit, (offset + len(piece)) // unit)

    written = {at for write in writes for at in range(write.offset, write.offset + len(write.data))}
    touched = {at // unit for at in written}
    stripes = sorted({number // data for number in touched})
    kept = [n for n in range(size // unit) if n // data in stripes and {*range(n * unit, (n + 1) * unit)} - written]
    assert shards == naive_shards(content, data, parity, unit)
    assert [at // unit for start, length in segments.to_read for at in range(start, start + length, unit)] == kept
    assert sent[:data] == [sorted(n // data for n in touched if n % data == index) for index in range(data)]
    assert sent[data:] == [stripes] * parity


def test_only_data_objects_have_the_unit(monkeypatch):
    """Other objects keep the plugin's own layout, and a plugin that lacks the unit is never used in its place."""
    code = sheepdog_redundancy().scheme(TWO_ONE, 3)
    assert scheme_for(data_oid(VID, 1), code, 12).widen(0, 1) == (0, 2 * UNIT)
    assert scheme_for(attribute_oid(VID, 1), code, 12) is scheme_for(vmstate_oid(VID, 1), code, 12) is code

    monkeypatch.delattr(ErasureScheme, "with_unit")
    with pytest.raises(ConfigError, match="no stripe unit of 4096 bytes"):
        scheme_for(data_oid(VID, 1), code, 12)


async def test_small_requests():
    """A read of a block asks one node. A write reads the other block of its stripe, and leaves that shard alone."""
    async with one_object(TWO_ONE) as (made, oid, content):
        order, counted, primary = holders(made, oid, 3), {}, made.sheep[0]
        count_requests(primary, counted)

        def reads():
            """Without the single bytes by which recovery looks for shards."""
            return [entry[1:] for entry in counted.pop("of", ()) if entry[0] == Op.READ_PEER and entry[2] > 1]

        def changed():
            records = [made.sheep[number].gateway.striped.undo.memory.records[oid] for number in order]
            assert len({record.number for record in records}) == 1
            return [[(offset, len(old)) for offset, old in record.pieces] for record in records]

        assert await primary.objects.read(oid, 3 * UNIT, UNIT) == content[3 * UNIT : 4 * UNIT]
        assert reads() == [(1, UNIT)]
        assert await primary.objects.read(oid, 2 * UNIT, UNIT) == content[2 * UNIT : 3 * UNIT]
        assert reads() == []
        await primary.objects.write(oid, 2 * UNIT, bytes(UNIT))
        assert (reads(), changed()) == ([(1, UNIT)], [[(UNIT, UNIT)], [], [(UNIT, UNIT)]])
        await primary.objects.write(oid, 5 * UNIT, bytes(UNIT))
        assert (reads(), changed()) == ([], [[], [(2 * UNIT, UNIT)], [(2 * UNIT, UNIT)]])


@pytest.mark.parametrize("policy", [TWO_ONE, FOUR_TWO])
async def test_writes_of_any_shape(policy):
    """Single writes and rounds leave the shards that the data model says, through every gateway."""
    async with one_object(policy) as (made, oid, content):
        chance, count = random.Random(7), SHARDS[policy]
        for number in range(12):
            places = [chance.randrange(12) * UNIT + chance.choice((0, 0, 512, 4095)) for _ in range(number % 4 * 5 + 1)]
            writes = [(at, chance.randbytes(chance.choice((1, 512, UNIT, UNIT, 3 * UNIT)))) for at in places]
            for at, data in writes:
                content[at : at + len(data)] = data
            submit = made.sheep[number % count].gateway.submit_write
            results = await all_of(lambda n, done, w=writes, submit=submit: submit(oid, *w[n], done), len(writes))
            assert set(results.values()) == {0}

        data = (policy >> 4) * 2
        stored = [made.content(number, oid, at, PART // data) for at, number in enumerate(holders(made, oid, count))]
        assert stored == naive_shards(content, data, policy & 15, UNIT)


async def test_discards_of_single_blocks(monkeypatch):
    """A discarded block is freed in its shard, and in the parity as soon as the rest of the stripe is."""
    async with one_object(TWO_ONE) as (made, oid, content):
        freed, discard = [], MemoryStore.discard

        def watched(store, key, *, offset_bytes, length_bytes, durable):
            freed.append((key.index, offset_bytes // UNIT, length_bytes // UNIT))
            discard(store, key, offset_bytes=offset_bytes, length_bytes=length_bytes, durable=durable)

        monkeypatch.setattr(MemoryStore, "discard", watched)
        submit = made.sheep[1].gateway.submit_discard
        for first, count, expected in ((1, 1, [(1, 0, 1)]), (0, 1, [(0, 0, 1), (2, 0, 1)])):
            assert await all_of(lambda _, done, at=first, n=count: submit(oid, at * UNIT, n * UNIT, done), 1) == {0: 0}
            assert sorted(freed) == expected
            freed.clear()
        assert await all_of(lambda _, done: submit(oid, 3 * UNIT + 100, 4 * UNIT, done), 1) == {0: 0}

        content[: 2 * UNIT], content[3 * UNIT + 100 : 7 * UNIT + 100] = bytes(2 * UNIT), bytes(4 * UNIT)
        stored = [made.content(number, oid, at, PART // 2) for at, number in enumerate(holders(made, oid, 3))]
        assert stored == naive_shards(content, 2, 1, UNIT)


async def test_untouched_shard_is_missing():
    """The write decodes the block that it cannot read, and is not acknowledged before that shard is back."""
    async with one_object(TWO_ONE) as (made, oid, content):
        second = holders(made, oid, 3)[1]
        made.sheep[second].store.remove(ShardKey(oid, 1))

        await made.sheep[0].objects.write(oid, 0, b"x" * UNIT)

        content[:UNIT] = b"x" * UNIT
        stored = [made.content(number, oid, at, PART // 2) for at, number in enumerate(holders(made, oid, 3))]
        assert stored == naive_shards(content, 2, 1, UNIT)


async def interrupt(made, oid, content, policy, unit, reached):
    """A write of one unit reaches the primary and the nodes of ``reached``; then the primary is gone.

    :returns: the content as it would be after the write.
    """
    order, primary = holders(made, oid, SHARDS[policy]), made.sheep[0]
    await primary.objects.write(oid, 8 * UNIT, bytes(content[8 * UNIT : 9 * UNIT]))  # all have a record before it
    undos = [made.sheep[number].gateway.striped.undo for number in order]
    earlier = undos[0].memory.records[oid].number
    lose_changes(primary, [made.sheep[number].node.id for at, number in enumerate(order) if at and at not in reached])
    primary.gateway.submit_write(oid, unit * UNIT, b"x" * UNIT, lambda *_: None)
    with anyio.fail_after(10):
        while any(undos[at].memory.records[oid].number == earlier for at in (0, *reached)):
            await anyio.sleep(0.005)
    await made.change(*range(1, len(made.sheep)))
    return content[: unit * UNIT] + b"x" * UNIT + content[(unit + 1) * UNIT :]


@pytest.mark.parametrize("unit", [0, 1], ids=["lost shard", "other shard"])
@pytest.mark.parametrize(
    ("policy", "reached"),
    [
        *((TWO_ONE, reached) for count in range(3) for reached in combinations((1, 2), count)),
        *((FOUR_TWO, reached) for reached in ((1, 4, 5), (1, 2, 3, 4, 5))),
        *(
            pytest.param(FOUR_TWO, reached, marks=pytest.mark.slow)
            for reached in ((1,), (4,), (1, 4), (4, 5), (1, 2, 3, 4))
        ),
    ],
)
async def test_partial_write_that_dies_half_way(policy, reached, unit):
    """It stays if all survivors have it, and is rolled back otherwise. The rest of its stripe never changes."""
    async with one_object(policy, spare=1) as (made, oid, before):
        after = await interrupt(made, oid, before, policy, unit, reached)

        contents = {await readable(made.sheep[number], oid, 0, PART) for number in made.members}
        await made.recovered()
        contents |= {await readable(made.sheep[number], oid, 0, PART) for number in made.members}

        assert contents == {bytes(after if len(reached) == SHARDS[policy] - 1 else before)}


async def test_without_records_the_neighbour_is_lost(monkeypatch):
    """Without a rollback, the test above would see garbage in a block that no client wrote."""
    monkeypatch.setattr(ShardUndo, "resolve", lambda self, oid, need, done: done(0))
    async with one_object(TWO_ONE, spare=1) as (made, oid, before):
        await interrupt(made, oid, before, TWO_ONE, 1, (1,))

        assert await readable(made.sheep[1], oid, 0, UNIT) != before[:UNIT]


@pytest.mark.parametrize(("source_shift", "shift"), [(0, 12), (12, 0), (12, 12)])
async def test_copy_between_layouts(source_shift, shift):
    """A copy-on-write has the content of its source, also if that has another stripe unit."""
    async with striped_world(3, TWO_ONE) as made:

        def declare(vid, unit_shift, snapshot=False):
            known = VdiState(vid, 3, snapshot, copy_policy=TWO_ONE, block_size_shift=22, unit_shift=unit_shift)
            for plane in made.sheep:
                plane.state.vdis.put(known)

        source, oid, content = data_oid(VID, 0), data_oid(VID + 1, 0), random_bytes(1, PART)
        declare(VID, source_shift)
        await made.sheep[0].objects.create(source, 0, content)
        declare(VID, source_shift, snapshot=True)
        declare(VID + 1, shift)

        await made.sheep[1].objects.create(oid, 100, b"x", source)

        assert await made.sheep[2].objects.read(oid, 0, PART) == content[:100] + b"x" + content[101:]
