"""Counts what a thin cluster would lose if the operator gave up disks of this node.

The census knows which node has a shard, but not on which disk. So the count is an upper bound: an absent disk may have
every object that cannot be read now, and a working one every object that only its node has.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from sheepdog.daemon.control.admin.hosts.survey import unreadable_text
from sheepdog.daemon.data.storage.disk_labels import read_label
from sheepdog.daemon.interfaces import Backend
from sheepdog.daemon.repair.census.service import Censuses
from sheepdog.daemon.state import SheepState


@dataclass(eq=False, repr=False)
class DiskLosses:
    """Each answer is a refusal that names the volumes and the way out, or ``None`` if nothing would be lost.

    :param _gap: why the other hosts may lack data of this node, judged from the epochs alone.
    """

    _state: SheepState
    _backend: Backend
    _censuses: Censuses
    _gap: Callable[[], Awaitable[str | None]]

    def others_count_on(self, paths: Sequence[str]) -> bool:
        """Whether the same count on another node would include shards on these disks."""
        return self._state.thin and self._state.serving and any(path in self._backend.paths() for path in paths)

    async def of_unplug(self, paths: Sequence[str]) -> str | None:
        """For disks that the node is to forget."""
        if not self._state.thin:
            return None
        working = [path for path in paths if path in self._backend.paths() and await self._has_shards(path)]
        if working and (loss := await self._count(working, without_node=True)):
            return f"{loss}. Move the objects to another disk first, with 'dog node md replace' or 'dog node drain'"
        unused = [path for path in paths if path in self._backend.failed or self._state.lacks_disks]
        return await self._of_absent(unused)

    async def of_plug(self, paths: Sequence[str]) -> str | None:
        """For directories that the node is to erase. A new disk takes the place of an absent one with its path."""
        if not self._state.thin:
            return None
        new = [path for path in paths if path not in self._backend.paths()]
        return await self._of_absent(
            [path for path in new if path in self._backend.failed or await self._was_disk(path)]
        )

    async def _of_absent(self, paths: Sequence[str]) -> str | None:
        if paths and (loss := await self._count(paths, without_node=False)):
            return f"{loss}. Bring back the disks and hosts that are away"
        return None

    async def _count(self, paths: Sequence[str], *, without_node: bool) -> str | None:
        gone, where = [self._state.me.id] * without_node, ", ".join(paths)
        census = await self._censuses.take(without=gone)
        if census.objects.unreadable and gone:  # such a count includes an object that a guest has dropped during it
            census = await self._censuses.take(without=gone)
        if census.objects.unreadable:
            return unreadable_text(census, f"may be lost with {where}")
        # A cluster that does not run may not even know all its volumes.
        if not (census.counted and self._state.serving and not census.silent) and (gap := await self._gap()):
            return f"the cluster cannot count its objects now, so every volume may lose data with {where}: {gap}"
        return None

    async def _has_shards(self, path: str) -> bool:
        return await self._backend.use(lambda store: not store.drains_disks or store.uses_disk(path))

    async def _was_disk(self, path: str) -> bool:
        with suppress(OSError):  # the store reports a directory that cannot be read
            return await self._backend.store_executor.run(lambda: read_label(path)) is not None
        return False
