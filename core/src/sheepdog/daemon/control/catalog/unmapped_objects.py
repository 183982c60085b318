"""Frees the objects that an interrupted restore, import or mirror run has written and not yet put into the map.

The deletion of a volume frees what its map names, so these would stay for ever.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from contextlib import suppress

from sheepdog.daemon.control.catalog.object_search import ObjectSearch
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.interfaces import Spawn
from sheepdog.errors import ObjectNotFound, SheepdogError
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.ids import index_of, inode_oid
from sheepdog.model.inode import MAP_ENTRY_BYTES, MAP_OFFSET, InodeHeader, allocated
from sheepdog.model.overlays import volume_of

logger = logging.getLogger(__name__)


class UnmappedObjects:
    """Finds and frees those objects."""

    def __init__(self, vdis: Vdis, search: ObjectSearch, spawn: Spawn) -> None:
        """:param search: for data objects."""
        self._vdis = vdis
        self.search = search
        self._spawn = spawn

    async def free(self, vid: int, heir: InodeHeader | None = None) -> None:
        """Frees all objects of an incomplete volume that was just deleted, in the background.

        :param heir: a new volume on top of it, whose objects stay. Call this under the lock.
        """
        if self._vdis.state.flags & ClusterFlag.RECYCLE_VID:
            return  # the vid may be reused during the search; its recycling frees the objects
        kept: set[int] = set()
        if heir is not None and heir.objects:
            entries = await self._vdis.objects.read(inode_oid(heir.vdi_id), MAP_OFFSET, heir.objects * MAP_ENTRY_BYTES)
            kept = {
                index for index, owner in allocated(memoryview(entries).cast("B").cast("I")) if volume_of(owner) == vid
            }
        self._spawn(self._run, vid, kept, self._vdis.state.ctime)

    async def _run(self, vid: int, kept: Collection[int], cluster: int) -> None:
        await self._vdis.deletions.finished(vid)
        try:
            for oid in await self.search.find([vid]):
                if index_of(oid) not in kept and self._vdis.state.ctime == cluster:
                    with suppress(ObjectNotFound):
                        await self._vdis.objects.remove(oid)
        except SheepdogError as error:
            logger.warning("vid=%x was incomplete, and some of its objects may not be freed: %s", vid, error)
