"""What a member does with a group snapshot whose sheep has died, while the hosts of some inodes are away."""

from contextlib import suppress
from unittest.mock import AsyncMock, Mock

import pytest

from sheepdog.daemon.control.catalog.pending_children import PendingChildren
from sheepdog.daemon.control.catalog.vdi_child import HEAD_BYTES
from sheepdog.errors import ObjectAbsent, RequestError
from sheepdog.model.absentees import Absentee
from sheepdog.model.ids import inode_oid, vid_of
from sheepdog.model.inode import InodeHeader

VOLUME, CHILD = 0x100, 0x101


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("snap_ctime", "removed"),
    [(0, [inode_oid(CHILD)]), (1, []), (None, [])],
    ids=["the volume is writable", "it is a snapshot", "it is away too"],
)
async def test_a_child_that_is_not_found(snap_ctime, removed):
    """Its inode may only be away. A removal would reach it later, and leave the name without a working volume."""

    async def read(oid, *_):
        if vid_of(oid) == CHILD or snap_ctime is None:
            raise ObjectAbsent(f"oid={oid:016x}")
        return InodeHeader(name=b"vm", vdi_id=VOLUME, snap_ctime=snap_ctime).pack().ljust(HEAD_BYTES, b"\0")

    objects, state = Mock(read=read, remove=AsyncMock()), Mock(vdis=Mock(half_done={}))
    absentees = Mock(of=AsyncMock(return_value=[Absentee("10.0.0.1:7000")]))
    pending = PendingChildren(state, Mock(), Mock(), Mock(), objects, Mock(), absentees, Mock(), Mock())
    pending.prepared(CHILD, VOLUME, VOLUME, [CHILD])

    with suppress(RequestError):
        await pending.resolve(AsyncMock())

    assert [call.args[0] for call in objects.remove.await_args_list] == removed
