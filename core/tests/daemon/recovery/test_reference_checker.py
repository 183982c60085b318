"""Whether some volume still uses an object is found out with few questions, however many snapshots there are."""

from contextlib import nullcontext

import pytest

from sheepdog.daemon.data.objects.divergent import DivergentObjects
from sheepdog.daemon.repair.recovery.records.notes import Notes
from sheepdog.daemon.repair.recovery.reference_checker import ReferenceChecker
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.state import SheepState
from sheepdog.model.ids import data_oid, vid_of
from sheepdog.model.inode import MAP_OFFSET
from sheepdog.model.node import Node, NodeId
from sheepdog.model.vdi_state import VdiState

pytestmark = pytest.mark.anyio

DAYS = 365


class Maps:
    """Answers reads of inodes: ``names`` has the map entries that are not zero, by volume and index."""

    def __init__(self, names=None):
        self.names = names or {}
        self.asked = []

    def submit_read(self, oid, offset, length, done):
        self.asked.append(vid_of(oid))
        entry = self.names.get((vid_of(oid), (offset - MAP_OFFSET) // 4), 0) if offset >= MAP_OFFSET else 0
        done(0, entry.to_bytes(4, "little")[:length])


def year(maps):
    """Volume 1 is deleted; a snapshot of each day since, each the parent of the next, and the volume in use."""
    state = SheepState(Node(NodeId.of("127.0.0.1", 1)))
    state.epoch = 2
    state.vdis.put(VdiState(vid=1, deleted=True))
    for vid in range(2, DAYS):
        state.vdis.put(VdiState(vid=vid, name=b"disk", parent_vid=vid - 1, snapshot=vid < DAYS - 1))
    shared = SharedState(state, *[None] * 4, nullcontext(), *[None] * 3, Notes(), DivergentObjects(), False, True)
    return ReferenceChecker(shared, state, shared.batcher, lambda: maps)


async def test_what_the_next_snapshot_has_replaced_nobody_names():
    """One map is read, not that of each day: later ones began with it."""
    maps = Maps({(2, 7): 2})
    wanted = year(maps)

    assert not await wanted.referenced(data_oid(1, 7))
    assert not await wanted.named(data_oid(1, 7))
    assert set(maps.asked) == {2}
    assert not wanted.heirless(data_oid(1, 7))


async def test_what_a_snapshot_names_is_wanted():
    """The nearest one says so."""
    maps = Maps({(2, 7): 1, (3, 7): 1})

    assert await year(maps).referenced(data_oid(1, 7))
    assert set(maps.asked) == {2}


async def test_a_deleted_snapshot_in_between():
    """Its map says nothing any more, so the next one is asked."""
    maps = Maps({(3, 7): 1})
    wanted = year(maps)
    wanted._state.vdis.mark_deleted(2)

    assert await wanted.referenced(data_oid(1, 7))
    assert set(maps.asked) == {3}


@pytest.mark.parametrize("question", ["referenced", "named"])
async def test_a_named_snapshot_with_a_cleared_map(question):
    """The original dog clears the map before it deletes, and an outdated inode gives a deleted snapshot a name."""
    maps = Maps({(3, 7): 1})

    assert await getattr(year(maps), question)(data_oid(1, 7))
    assert set(maps.asked) == {2, 3}


async def test_the_volume_in_use_may_change():
    """What it does not name any more, a clone of an earlier state of it may."""
    wanted = year(maps := Maps())
    vid = DAYS - 1
    wanted._state.vdis.put(VdiState(vid=DAYS, parent_vid=vid))

    assert not await wanted.referenced(data_oid(vid, 7))
    assert set(maps.asked) == {vid, DAYS}
