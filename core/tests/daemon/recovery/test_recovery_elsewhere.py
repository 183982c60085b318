"""Copies that lie where the history of the cluster would not have them are found, and never in place of newer ones."""

from __future__ import annotations

from dataclasses import replace

import pytest

from sheepdog.contracts.store import ShardKey
from sheepdog.errors import SheepdogError
from sheepdog.model.ids import attribute_oid, data_oid, index_of, inode_oid
from sheepdog.model.inode import MAP_OFFSET
from sheepdog.model.node import NodeId
from sheepdog.model.ring import Ring
from sheepdog.model.vdi_state import VdiState

from ..data_plane import random_bytes
from ..recovery_world import OBJECT, VID, digest, world

pytestmark = [pytest.mark.anyio, pytest.mark.timeout(60)]


@pytest.fixture
def anyio_backend():
    return "asyncio"


def former(w, epoch, *addresses):
    """Makes the members of ``epoch`` nodes with these addresses, which no node has now."""
    w.rings[epoch] = Ring([replace(w.node(0), id=NodeId.of("10.9.9.9", port), zone=port) for port in addresses])


async def test_new_addresses(make_store):
    """Nodes that all have new addresses recover every object, from whichever node has it."""
    async with world(3, make_store) as w:
        contents = {data_oid(VID, index): random_bytes(index, OBJECT) for index in range(6)}
        for index, (oid, content) in enumerate(contents.items()):
            for number in (index % 3, (index + 1) % 3):
                w.put(number, oid, content)
        former(w, 1, 1, 2, 3)
        w.members = []
        await w.change(0, 1, 2)
        await w.recovered()

        for oid, content in contents.items():
            assert len(w.holders(oid)) == 2
            assert {digest(w.content(number, oid)) for number in w.holders(oid)} == {digest(content)}
        assert {plane.recovery.shared.progress.clean_epoch for plane in w.sheep} == {w.epoch}


async def test_new_addresses_one_after_the_other(make_store):
    """What only a sheep has that joins later, under another address, is found when it is there and not before."""
    async with world(2, make_store, copies=1) as w:
        oid, content = data_oid(VID, 1), random_bytes(1, OBJECT)
        w.put(1, oid, content)
        former(w, 1, 1, 2)
        w.members = []
        await w.change(0)
        await w.recovered()
        with pytest.raises(SheepdogError):
            await w.sheep[0].objects.read(oid, 0, 512)
        await w.change(0, 1)
        await w.recovered()

        assert digest(await w.sheep[0].objects.read(oid, 0, OBJECT)) == digest(content)


async def test_older_than_the_doubt(make_store):
    """A replica that is older than an epoch whose nodes are absent may lack writes, and is neither served nor lost.

    Once its volume is deleted, it no longer counts as missing.
    """
    async with world(2, make_store, copies=1) as w:
        oid, content = data_oid(VID, 1), random_bytes(1, OBJECT)
        w.put(0, oid, content)
        former(w, 1, 1, 2)
        former(w, 2, 1)
        w.epoch, w.members = 2, []
        await w.change(0, 1)
        await w.recovered()

        assert w.holders(oid) == []
        assert (ShardKey(oid), 1) in w.stale(0)
        assert any(plane.recovery.status().unfinished for plane in w.sheep)

        for plane in w.sheep:
            plane.state.vdis.put(VdiState(vid=VID, copies=1, block_size_shift=22))
            plane.state.vdis.mark_deleted(VID)
            plane.recovery.volume_deleted()
        await w.recovered()
        assert not any(plane.recovery.status().unfinished for plane in w.sheep)


async def test_unchecked_under_the_former_address(make_store):
    """What a sheep had not checked against an epoch before it ended, and got another address, does not count as valid
    in that epoch."""
    async with world(1, make_store, copies=1) as w:
        oid = data_oid(VID, 1)
        w.put(0, oid, random_bytes(1, OBJECT))
        former(w, 1, 1, 2)
        former(w, 2, 1, 2)
        w.epoch, w.members, w.last_epoch[0] = 2, [], 2
        w.sheep[0].recovery.shared.notes.progress.ctime = w.sheep[0].state.ctime
        w.sheep[0].recovery.shared.notes.progress.retired = 1
        await w.change(0)
        await w.recovered()

        assert w.stale(0) == [(ShardKey(oid), 1)]
        assert w.holders(oid) == []


@pytest.mark.parametrize("epoch", [1, 7])
async def test_under_any_epoch(make_store, epoch):
    """An object that no node can have changed is found in any node's stale area if a volume references it.

    The epoch of the stale version does not matter then.
    """
    async with world(2, make_store, copies=1) as w:
        oid, content = w.object_on(1, copies=1), random_bytes(1, OBJECT)
        inode = bytearray(MAP_OFFSET + 4 * index_of(oid) + 4)
        inode[-4:] = VID.to_bytes(4, "little")
        for plane in w.sheep:
            plane.state.vdis.put(VdiState(vid=VID, copies=1, block_size_shift=22))
        await w.sheep[0].objects.create(inode_oid(VID), 0, inode)
        await w.recovered()
        w.put(0, oid, content)
        w.sheep[0].store.retire(ShardKey(oid), epoch)
        w.sheep[0].recovery.stale.forget()
        w.restart()
        await w.recovered()

        assert w.has(1, oid)
        assert digest(w.content(1, oid)) == digest(content)


async def test_attributes_stay_removed(make_store):
    """Nothing tells an attribute that was removed from one that is still wanted: an old one does not come back so."""
    async with world(2, make_store, copies=1) as w:
        oid = attribute_oid(VID, 5)
        await w.recovered()
        holder = next(n for n in (0, 1) if w.rings[1].holders(oid, 1)[0].id == w.sheep[n].node.id)
        w.put(1 - holder, oid, bytes(512))
        w.sheep[1 - holder].store.retire(ShardKey(oid), 1)
        w.sheep[1 - holder].recovery.stale.forget()
        w.restart()
        await w.recovered()

        assert w.holders(oid) == []
