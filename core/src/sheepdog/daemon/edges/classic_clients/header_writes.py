"""Merges a client's write of an inode header into the present header.

Classic clients change a header by writing back what they read, with one field changed. The other fields may be stale by
then, and would make a snapshot writable again, remove a tag, or restore an old size or number of copies. The sheep
therefore reads the header again under the cluster-wide lock, and takes only these fields from the client:

* a tag, which is also remembered for the snapshot that follows (``pending_tags``);
* a larger size, which goes to the working volume if a snapshot was taken meanwhile;
* the VM state, and the counter of a hypervolume's tree.

The number of copies changes with ALTER_VDI_COPY, which the client sends next. A change that is meant for a working
volume and cannot be told from stale data is refused if the volume has become a snapshot. Only sheep change vids, times,
the parent and the name.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import TypeAlias

import anyio

from sheepdog.contracts.services import Buffer
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.catalog.vdi_steps import CHANGED
from sheepdog.daemon.control.cluster.sequencer import ClusterLock
from sheepdog.daemon.edges.classic_clients.pending_tags import SentTags
from sheepdog.daemon.interfaces import Objects, Spawn
from sheepdog.errors import ClusterUnavailable, ReadOnlyObject, SessionLost, SheepdogError, VdiNotFound
from sheepdog.model.ids import INODE_BIT, VID_MASK, VID_SHIFT, is_inode, vid_of
from sheepdog.model.inode import (
    BTREE_COUNTER_OFFSET,
    FIELDS_BYTES,
    NAME_BYTES,
    TAG_OFFSET,
    InodeHeader,
)

RETRY_S = 0.2

Write: TypeAlias = Callable[[Buffer], Awaitable[int]]  # stores the bytes where the client wanted them; a result code


class HeaderWrites:
    """Checks and merges clients' writes to the headers of known volumes."""

    def __init__(self, vdis: Vdis, tags: SentTags, objects: Objects, spawn: Spawn) -> None:
        self._vdis = vdis
        self._tags = tags
        self._objects = objects
        self._spawn = spawn

    def concerns(self, oid: int, offset: int) -> bool:
        """Whether a client's write has to go through ``submit``."""
        return (
            offset < BTREE_COUNTER_OFFSET
            and is_inode(oid)
            and not oid & ~(INODE_BIT | VID_MASK << VID_SHIFT)
            and (self._vdis.state.vdis.get(vid_of(oid)) is not None or vid_of(oid) in self._vdis.state.vdis.spent)
        )

    def submit(
        self,
        oid: int,
        offset: int,
        data: Buffer,
        write: Write,
        wanted: Callable[[], bool],
        done: Callable[[int], None],
        connection: int = 0,
    ) -> None:
        """Calls ``done(result)`` when the change has been made or refused.

        :param wanted: false when the client has disconnected, which ends the retries.
        :param connection: the number of the client's connection.
        """
        apply = partial(self.apply, oid=oid, offset=offset, data=data, write=write, connection=connection)
        self._spawn(self._run, apply, wanted, done)

    async def _run(
        self, apply: Callable[[ClusterLock], Awaitable[int]], wanted: Callable[[], bool], done: Callable[[int], None]
    ) -> None:
        while True:
            try:
                async with self._vdis.sequencer.exclusive() as lock:
                    result = await apply(lock)
            except (ClusterUnavailable, SessionLost) as error:
                if wanted():
                    await anyio.sleep(RETRY_S)
                    continue
                result = error.result
            except SheepdogError as error:
                result = error.result
            break
        done(result)

    async def apply(
        self, lock: ClusterLock, oid: int, offset: int, data: Buffer, write: Write, connection: int = 0
    ) -> int:
        """Merges the fields that the client means to change into the header, and returns the result of storing it.

        :raises VdiNotFound: the volume is deleted.
        :raises ReadOnlyObject: the volume has become a snapshot, and the change cannot apply to its successor.
        """
        vid = vid_of(oid)
        stored = bytes(await self._objects.read(oid, 0, FIELDS_BYTES))
        now = InodeHeader.unpack(stored)
        if now.is_deleted:
            raise VdiNotFound(f"vid={vid:x} is deleted")
        end = min(FIELDS_BYTES, offset + len(data))
        written = InodeHeader.unpack(stored[:offset] + bytes(data[: end - offset]) + stored[end:])
        tag_alone = offset == TAG_OFFSET and len(data) == NAME_BYTES
        if now.is_snapshot and (tag_alone or not written.is_snapshot):
            if tag_alone:  # it was still the working volume when the client read it
                self._tags.put(now.vdi_id, written.tag, connection)
            else:
                await self._elsewhere(lock, now, written)
            return 0
        if not now.is_snapshot and (tag_alone or written.tag not in (b"", now.tag)):
            self._tags.put(vid, written.tag, connection)
        merged = replace(
            now,
            tag=written.tag if tag_alone or written.tag else now.tag,
            vdi_size=max(now.vdi_size, written.vdi_size),
            vm_state_size=written.vm_state_size,
            vm_clock_nsec=written.vm_clock_nsec,
            btree_counter=written.btree_counter,
        )
        result = await write(merged.pack()[offset:end] + bytes(data[end - offset :]))
        if not result and (merged.vdi_size != now.vdi_size or (now.is_snapshot and merged.tag != now.tag)):
            await lock.finish(CHANGED, vid=vid)
        return result

    async def _elsewhere(self, lock: ClusterLock, now: InodeHeader, written: InodeHeader) -> None:
        """Redirects a resize to the working volume, because the client's volume has since become a snapshot."""
        if written.vdi_size > now.vdi_size:
            vid, working = (await self._vdis.lookup(lock, now.name)).found()
            await self._vdis.grow(lock, vid, working, written.vdi_size)
        else:
            raise ReadOnlyObject(f"vid={now.vdi_id:x} has become a snapshot")
