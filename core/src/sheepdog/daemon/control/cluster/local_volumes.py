"""What the inodes on this sheep's own disks say about volumes; read once at start.

An inode whose name was wiped belongs to a deleted volume: its number stays taken, and the mark is set here so that it
survives a restart of all sheep. An inode of zeros is ignored. A crashed file system can leave a file with its size but
without its bytes, and a volume that any sheep takes for deleted would be deleted everywhere.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Any

from sheepdog.contracts.store import Buffer, ObjectStore, ShardKey
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.vdi_table import VdiTable
from sheepdog.errors import ProtocolError, StoreError
from sheepdog.model.anchors import RECORD_END, recorded_anchor, recorded_class, recorded_origins, recorded_scheme
from sheepdog.model.ids import INODE_BIT, VID_MASK, is_inode, vid_of
from sheepdog.model.inode import InodeHeader
from sheepdog.model.vdi_state import VdiState

logger = logging.getLogger(__name__)


def state_of(vid: int, header: InodeHeader, anchor: int = 0, disk_class: str = "") -> VdiState:
    """The state that an inode's header implies."""
    return VdiState(
        vid=vid,
        copies=header.nr_copies,
        snapshot=header.is_snapshot,
        deleted=header.is_deleted,
        copy_policy=header.copy_policy,
        block_size_shift=header.block_size_shift,
        parent_vid=header.parent_vdi_id & 0xFFFFFF,
        name=header.name,
        snap_id=header.snap_id if header.name else 0,
        anchor=anchor,
        disk_class=disk_class,
    )


def recorded_state(inode: Buffer, ctime: int) -> VdiState:
    """The state that the beginning of an inode implies in the cluster ``ctime``.

    :raises ProtocolError: it has no header.
    """
    header = InodeHeader.unpack(inode)
    where = inode, ctime, header.vdi_id
    state = state_of(header.vdi_id, header, recorded_anchor(*where), recorded_class(*where))
    revision, copies, policy, unit_shift = recorded_scheme(*where) or (0, state.copies, state.copy_policy, 0)
    state = replace(state, revision=revision, copies=copies, copy_policy=policy, unit_shift=unit_shift)
    return replace(state, origins=recorded_origins(*where))


def local_states(store: ObjectStore, *, ctime: int = 0, recycle: bool = False) -> list[VdiState]:
    """The states of all volumes whose inode is stored here, ordered by vid. Runs on a worker thread.

    An inode that cannot be read, or is not that of its volume, is left out with a warning: other sheep hold copies.

    :param ctime: the identity of the cluster.
    :param recycle: the cluster recycles the vids of deleted families. That removes their live inodes but not the stale
        ones, so stale inodes count only if there is no live one, as after a change of address.
    """
    states = {}
    for key in store.inode_keys():
        if _of_volume(key.oid):
            state = _state_in(store, key, None, ctime)
            if state is not None:
                states[state.vid] = state
    if not (recycle and states):
        for vid, state in _stale_volumes(store, ctime).items():
            states.setdefault(vid, state)
    return [states[vid] for vid in sorted(states)]


def _stale_volumes(store: ObjectStore, ctime: int) -> dict[int, VdiState]:
    """The volumes that have a stale inode here, each according to its newest version.

    This sheep was away, or has a new address. Until recovery has restored the inodes, it may be the only node that
    knows these volumes. A deletion in a stale inode is ignored, because the vid may have been given to a volume that
    was loaded since. A real deletion shows again when the live inode is read.
    """
    newest: dict[ShardKey, int] = {}
    for key, epoch in store.stale_keys():
        if _of_volume(key.oid):
            newest[key] = max(epoch, newest.get(key, 0))
    states = (_state_in(store, key, epoch, ctime) for key, epoch in newest.items())
    return {state.vid: replace(state, deleted=False) for state in states if state is not None}


def _of_volume(oid: int) -> bool:
    return is_inode(oid) and not oid & ~(INODE_BIT | VID_MASK << 32) and bool(vid_of(oid))


def _state_in(store: ObjectStore, key: ShardKey, epoch: int | None, ctime: int) -> VdiState | None:
    """The state in the live inode, or in its stale version of ``epoch``."""
    view = memoryview(bytearray(RECORD_END))
    try:
        if epoch is None:
            count = store.read_into(key, view, offset_bytes=0)
        else:
            count = store.read_stale_into(key, epoch, view, offset_bytes=0)
        state = recorded_state(view[:count], ctime)
        if state.vid != vid_of(key.oid):
            raise ProtocolError(f"it says that it belongs to vid={state.vid:06x}")
        return state
    except (StoreError, ProtocolError) as error:
        logger.warning("inode oid=%016x cannot be read at start: %s", key.oid, error)
        return None


def inventory(vdis: VdiTable) -> tuple[list[VdiState], list[Any]]:
    """The volumes to report when rejoining. Unfinished ones are listed apart, as they may have been rolled back."""
    unfinished = []
    retired = set()
    for vid, (base, old) in sorted(vdis.half_done.items()):
        state = vdis.get(vid)
        if state is not None:
            unfinished.append([vid, base, old, messages.pack_state(state)])
            retired.add(old)
    return [
        replace(state, snapshot=False) if state.vid in retired else state
        for state in vdis.states()
        if state.vid not in vdis.half_done
    ], unfinished
