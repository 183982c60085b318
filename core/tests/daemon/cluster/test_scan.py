"""What a sheep believes of the inodes on its disks when it starts."""

from __future__ import annotations

import logging
from dataclasses import replace

import pytest
from tests.support.fakes.store import MemoryMedium, MemoryStore

from sheepdog.contracts.store import ShardKey, StoreOptions
from sheepdog.daemon.control.cluster.local_volumes import local_states
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import InodeHeader

ALIVE = InodeHeader(name=b"a", vdi_id=0xA, nr_copies=2, vdi_size=1 << 20, block_size_shift=22)


@pytest.fixture
def store():
    return MemoryStore(StoreOptions(("disk",)), MemoryMedium())


def keep(store, vid: int, data: bytes) -> None:
    store.create(ShardKey(inode_oid(vid)), data, offset_bytes=0, size_bytes=len(data), sparse=False, durable=True)


def test_deleted(store):
    """A volume whose name was wiped is deleted."""
    keep(store, 0xA, ALIVE.pack())
    keep(store, 0xB, replace(ALIVE, name=b"", vdi_id=0xB).pack())

    assert [(state.vid, state.deleted) for state in local_states(store)] == [(0xA, False), (0xB, True)]


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(bytes(len(ALIVE.pack())), id="zeros"),
        pytest.param(b"", id="nothing"),
        pytest.param(ALIVE.pack()[:100], id="cut"),
        pytest.param(replace(ALIVE, name=b"", vdi_id=0xB).pack(), id="another"),
    ],
)
def test_lost_bytes(store, caplog, data):
    """An inode that a crash left without its bytes is ignored.

    It must not count as deleted, because a volume that one sheep reports as deleted is deleted everywhere.
    """
    keep(store, 0xA, data)
    with caplog.at_level(logging.WARNING):
        states = local_states(store)

    assert states == []
    assert "cannot be read at start" in caplog.text


def retire(store, vid: int, epoch: int) -> None:
    store.retire(ShardKey(inode_oid(vid)), epoch)


def test_set_aside(store):
    """A volume with only stale inodes exists, as their newest version says. A live inode wins."""
    keep(store, 0xA, replace(ALIVE, snap_ctime=1).pack())
    retire(store, 0xA, 12)
    keep(store, 0xA, ALIVE.pack())
    retire(store, 0xA, 3)
    keep(store, 0xB, replace(ALIVE, name=b"old", vdi_id=0xB).pack())
    retire(store, 0xB, 4)
    keep(store, 0xB, replace(ALIVE, name=b"b", vdi_id=0xB).pack())

    found = local_states(store)
    assert [(state.vid, state.name, state.snapshot) for state in found] == [(0xA, b"a", True), (0xB, b"b", False)]


def test_set_aside_deleted(store):
    """That a volume was deleted is not believed of an old inode: the number is taken, and its inode will tell."""
    keep(store, 0xA, replace(ALIVE, name=b"").pack())
    retire(store, 0xA, 3)

    assert [(state.vid, state.deleted) for state in local_states(store)] == [(0xA, False)]


def test_set_aside_with_recycling(store):
    """Where vids are recycled, stale inodes may be of freed vids, and count only if there is no live inode."""
    keep(store, 0xA, ALIVE.pack())
    retire(store, 0xA, 3)
    assert [state.vid for state in local_states(store, recycle=True)] == [0xA]

    keep(store, 0xB, replace(ALIVE, vdi_id=0xB).pack())
    assert [state.vid for state in local_states(store, recycle=True)] == [0xB]
