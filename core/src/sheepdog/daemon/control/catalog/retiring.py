"""Turns a working volume into a snapshot of another name, without a successor. The trash keeps volumes that way."""

from __future__ import annotations

from dataclasses import replace

from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.cluster.sequencer import ClusterLock
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import SNAP_CTIME_OFFSET
from sheepdog.model.node import NodeId
from sheepdog.model.timestamps import pack_time

MOVED = "vdi.trashed"


class Retiring:
    """The operation, and its step on every member."""

    def __init__(self, vdis: Vdis) -> None:
        self._vdis = vdis
        vdis.sequencer.register(MOVED, self._apply)
        vdis.settings.record_after(MOVED)

    async def retire(self, lock: ClusterLock, vid: int, name: bytes, target: bytes, time_s: int) -> None:
        """See ``Catalog.retire``."""
        known = self._vdis.state.vdis.get(vid)
        if known is not None and not known.deleted and known.name != target:
            frozen = replace(await self._vdis.header(vid), name=target, tag=name, snap_ctime=pack_time(max(time_s, 1)))
            await self._vdis.objects.write(inode_oid(vid), 0, frozen.pack()[: SNAP_CTIME_OFFSET + 8])
            await lock.change(MOVED, vid=vid, old=name, new=target)
        await self._vdis.barrier.confirm(drain_vid=vid)

    async def _apply(self, fields: Fields, sender: NodeId) -> None:
        vid, table = messages.integer(fields, "vid"), self._vdis.state.vdis
        self._vdis.steps.close(vid, messages.octets(fields, "old"))
        if (known := table.get(vid)) is not None:
            table.put(replace(known, name=messages.octets(fields, "new"), snapshot=True))
