"""Comparing and bringing inodes costs what they hold, not their 12.5 MB. Beside old sheep it works as ever."""

from collections import Counter

import pytest

from sheepdog.daemon.data.requests.connection import ClientConnection
from sheepdog.daemon.repair.recovery.run import pace
from sheepdog.daemon.repair.recovery.transfer import asking
from sheepdog.model.ids import inode_oid, vid_of
from sheepdog.model.inode import INODE_BYTES, InodeHeader
from sheepdog.model.vdi_state import VdiState
from sheepdog.wire.extensions import BLOCK_HASHES, WITHOUT_ZEROS
from sheepdog.wire.opcodes import Op

from ..data_plane import random_bytes
from ..recovery_world import world
from .test_recovery_settle import until

pytestmark = [pytest.mark.anyio, pytest.mark.timeout(60)]

HEADER = random_bytes(1, 6000)
REFERENCES = random_bytes(2, 9000)
REFERENCES_AT = 5_000_000
EXPECTED = HEADER + bytes(REFERENCES_AT - len(HEADER)) + REFERENCES
EXPECTED += bytes(INODE_BYTES - len(EXPECTED))


@pytest.fixture
def anyio_backend():
    return "asyncio"


def inode_on(w, *order, without=()):
    """The inode of a volume that has these replica nodes, in this order."""
    wanted = [w.sheep[number].node.id for number in order]
    return next(
        inode_oid(vid)
        for vid in range(1, 100_000)
        if vid not in without and [node.id for node in w.rings[1].holders(inode_oid(vid), 2)][: len(order)] == wanted
    )


async def make(w, oid):
    await w.sheep[0].objects.create(oid, 0, HEADER)
    await w.sheep[0].objects.write(oid, REFERENCES_AT, REFERENCES)


@pytest.fixture
def answered(monkeypatch):
    """Bytes that sheep answered, by opcode."""
    counts = Counter()
    reply = ClientConnection.reply

    def counting(self, request, result, variant=b"", body=b""):
        counts[request.opcode] += len(body)
        reply(self, request, result, variant, body)

    monkeypatch.setattr(ClientConnection, "reply", counting)
    return counts


def released(plane):
    """This sheep does not know the flag, as one of 0.1.0."""
    for opcode in (Op.READ_PEER, Op.GET_HASH):
        handler = plane.dispatcher._handlers[opcode]

        def without_flag(connection, request, _handler=handler):
            request.flags &= ~(WITHOUT_ZEROS | BLOCK_HASHES)
            _handler(connection, request)

        plane.dispatcher._handlers[opcode] = without_flag


@pytest.mark.parametrize("old", [False, True])
async def test_new_copy(make_store, answered, old):
    """A sheep that gets a copy of an inode is sent the blocks with something in them; by an old one, all of it."""
    async with world(3, make_store) as w:
        oid = inode_on(w, 0, 1)
        await make(w, oid)
        if old:
            released(w.sheep[1])
        answered.clear()
        await w.change(1, 2)
        await w.recovered()

        assert w.content(2, oid, length=INODE_BYTES) == EXPECTED
        assert (answered[Op.READ_PEER] < 8 * 4096) != old


async def test_more_than_one_answer(make_store, monkeypatch):
    """An inode that holds more than fits into one answer arrives whole."""
    monkeypatch.setattr(asking, "HELD_BYTES_FIRST", 10_000)
    for name in ("PIECE_BYTES", "PIECE_BYTES_URGENT"):
        monkeypatch.setattr(pace, name, 30_000)
    full = random_bytes(3, 200_000)
    async with world(3, make_store) as w:
        oid = inode_on(w, 0, 1)
        await make(w, oid)
        await w.sheep[0].objects.write(oid, 6_000_000, full)
        await w.change(1, 2)
        await w.recovered()

        assert w.content(2, oid, length=INODE_BYTES) == EXPECTED[:6_000_000] + full + EXPECTED[6_200_000:]


async def test_small_answers_read_little(make_store, monkeypatch):
    """The source reads each byte about once, although the answers are much smaller than its usual reads."""
    for name in ("PIECE_BYTES", "PIECE_BYTES_URGENT"):
        monkeypatch.setattr(pace, name, 256 << 10)
    full, sizes = random_bytes(3, 2 << 20), []
    async with world(3, make_store) as w:
        oid = inode_on(w, 0, 1)
        await make(w, oid)
        await w.sheep[0].objects.write(oid, 6 << 20, full)
        read_into = w.sheep[1].store.read_into

        def counting(key, buffer, *, offset_bytes):
            sizes.append(len(buffer) if 6 << 20 <= offset_bytes < 8 << 20 else 0)
            return read_into(key, buffer, offset_bytes=offset_bytes)

        monkeypatch.setattr(w.sheep[1].store, "read_into", counting)
        await w.change(1, 2)
        await w.recovered()

        assert 0.8 * len(full) < sum(sizes) < 1.2 * len(full)
        assert w.content(2, oid, length=INODE_BYTES)[6 << 20 : 8 << 20] == full


@pytest.mark.parametrize("old", [False, True])
async def test_unchanged_copy(make_store, monkeypatch, answered, old):
    """A returning node revives its replica if that equals the others. Only an old release hashes all of it."""
    async with world(3, make_store) as w:
        same, changed = inode_on(w, 0, 1), inode_on(w, 1, 0)
        for oid in (same, changed):
            await make(w, oid)
        await w.change(1, 2)
        await w.recovered()
        await w.sheep[1].objects.write(changed, 20, b"changed")
        for plane in w.sheep[1:] if old else ():
            released(plane)
        whole = []
        for plane in w.sheep:
            digest = plane.store.digest
            monkeypatch.setattr(
                plane.store, "digest", lambda key, _digest=digest, **more: whole.append(key) or _digest(key, **more)
            )
        revived = []
        revive = w.sheep[0].store.revive
        monkeypatch.setattr(
            w.sheep[0].store, "revive", lambda key, epoch: revived.append(key.oid) or revive(key, epoch)
        )
        await w.change(0, 1, 2)
        await w.recovered()

        assert revived == [same]
        assert bool(whole) == old
        assert w.content(0, same, length=INODE_BYTES) == EXPECTED
        assert w.content(0, changed, length=INODE_BYTES) == EXPECTED[:20] + b"changed" + EXPECTED[27:]


@pytest.mark.parametrize("old", [False, True])
async def test_settled(make_store, monkeypatch, old):
    """Copies of an inode that differ become the primary's. Only an old node gets zeros, and all in one request."""
    async with world(3, make_store, copies=3) as w:
        oid = inode_on(w, 0, 1)
        await make(w, oid)
        other = next(number for number in (1, 2) if w.has(number, oid))
        w.put(other, oid, b"other" * 1000 + bytes(INODE_BYTES - 5000))
        if old:
            released(w.sheep[other])
        pushed = []
        change = w.sheep[0].recovery.resyncer._change

        async def counting(opcode, node, key, offset, data, placement, **how):
            pushed.append(len(data))
            return await change(opcode, node, key, offset, data, placement, **how)

        monkeypatch.setattr(w.sheep[0].recovery.resyncer, "_change", counting)
        w.sheep[other].divergent.oids[oid] = None
        await until(lambda: not w.sheep[other].divergent.oids)

        assert [w.content(number, oid, length=INODE_BYTES) == EXPECTED for number in range(3)] == [True] * 3
        assert len(pushed) == 1 if old else sum(pushed) < 8 * 4096


def know(w, vid, *, deleted):
    """What the volume tables say."""
    for plane in w.sheep:
        plane.state.vdis.make(vid)
        plane.state.vdis.put(VdiState(vid=vid, copies=2, block_size_shift=22, deleted=deleted))
        (plane.state.vdis.deleted.add if deleted else plane.state.vdis.deleted.discard)(vid)


async def away_with_deleted(w, count):
    """Node 0 has left with that many tombstones, which have not changed since."""
    vids = []
    for _ in range(count):
        oid = inode_on(w, 0, 1, without=vids)
        vids.append(vid_of(oid))
        know(w, vids[-1], deleted=True)
        await w.sheep[0].objects.create(oid, 0, InodeHeader(vdi_id=vids[-1], nr_copies=2, block_size_shift=22).pack())
    await w.change(1, 2)
    await w.recovered()
    return vids


def count_calls(monkeypatch, store, *names):
    calls = Counter()
    for name in names:
        real = getattr(store, name)
        monkeypatch.setattr(
            store, name, lambda *given, _name=name, _real=real, **more: calls.update([_name]) or _real(*given, **more)
        )
    return calls


async def test_deleted_volumes_cost_nothing(make_store, monkeypatch, answered):
    """A returning node keeps its tombstones: none is marked stale, compared or fetched."""
    async with world(3, make_store) as w:
        vids = await away_with_deleted(w, 5)
        calls = count_calls(monkeypatch, w.sheep[0].store, "retire", "revive", "create", "receive")
        answered.clear()
        await w.change(0, 1, 2)
        await w.recovered()

        assert not calls
        assert (answered[Op.GET_HASH], answered[Op.READ_PEER]) == (0, 0)
        assert all(w.has(0, inode_oid(vid)) for vid in vids)


async def test_number_that_lives_again(make_store):
    """If the number of a deleted volume was given to another one in the absence of a sheep, that one's inode is what it
    has and serves."""
    async with world(3, make_store) as w:
        again, still = await away_with_deleted(w, 2)
        header = InodeHeader(name=b"new", vdi_size=1 << 30, vdi_id=again, nr_copies=2, block_size_shift=22).pack()
        await w.sheep[1].objects.create(inode_oid(again), 0, header)
        for plane in w.sheep[1:]:
            plane.state.vdis.deleted.discard(again)
            plane.state.vdis.put(VdiState(vid=again, copies=2, block_size_shift=22, name=b"new", snap_id=1))
        await w.sheep[0].recovery.retire_all(w.last_epoch[0])
        w.members.append(0)  # it has done what it does before it joins, and learns the cluster's table by joining
        know(w, again, deleted=False)
        await w.change(0, 1, 2)

        assert bytes(await w.sheep[0].objects.read(inode_oid(again), 0, len(header))) == header
        await w.recovered()
        assert w.content(0, inode_oid(again), length=len(header)) == header
        assert w.has(0, inode_oid(still))
