"""Acts on damage to the files of a store that checks itself (``SelfChecking``).

When a disk raises its alarm, the node has it repaired, records that it has lost shards, and starts recovery. The store
keeps the damaged files until every object that a volume references is stored without them. The node reads the block
maps to find that out, because an object whose replicas are all lost is in no node's list.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any

import anyio
from anyio.lowlevel import checkpoint

from sheepdog.contracts.services import Clock, Executor
from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.contracts.store_interfaces import Integrity
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.interfaces import Objects
from sheepdog.daemon.repair.recovery.recovery import Recovery
from sheepdog.daemon.repair.recovery.transfer.fetch import indexes
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError, StoreDeviceError
from sheepdog.model.block_maps import BlockMap, read_block_map
from sheepdog.model.ids import inode_oid
from sheepdog.model.store_health import COPY_ON_WRITE

logger = logging.getLogger(__name__)

POLL_S = 1.0  # between two polls for alarms that threads have raised outside of a request
AGAIN_S = 600.0  # until volumes that lack objects are read again, unless a recovery or a deletion comes first
AT_ONCE = 256  # objects that are placed without yielding
NAMED_MAX = 5  # reasons and volumes in a health report


@dataclass(eq=False, repr=False)
class DamageWatch:
    """Watches the store of one node for damage. ``run`` is its background task."""

    _state: SheepState
    _shards: Shards | None
    _placer: Placer
    _recovery: Recovery
    _objects: Objects
    _executor: Executor
    _clock: Clock

    def __post_init__(self) -> None:
        self._wake = anyio.Event()
        self._changing = anyio.Lock()
        self._to_recover = False
        self._served: Integrity | None = None  # that of the store with which the node has served
        self._lacking: list[int] = []  # the vids that lack objects
        self._counted = (0, 0.0)  # the generation of recovery, and the time, when those were found
        self._pause_s = POLL_S

    def wake(self) -> None:
        """Makes the watch check the store now."""
        self._wake.set()

    @property
    def _integrity(self) -> Integrity | None:
        return None if self._shards is None or self._state.lacks_disks else self._shards.store.abilities.integrity

    @property
    def is_unassessed(self) -> bool:
        """Whether damage was found, and its shards are not hidden yet."""
        return self._integrity is not None and self._integrity.alarmed

    def facts(self) -> dict[str, Any]:  # Any: what CBOR carries
        """The facts from which ``model.store_health`` makes its report."""
        integrity = self._integrity
        if integrity is None:
            return {}
        kinds = {_text(path): kind for path, kind in integrity.filesystems().items() if kind in COPY_ON_WRITE}
        facts: dict[str, Any] = {"copy_on_write": kinds} if kinds else {}
        if not (findings := integrity.findings()):
            return facts
        known = filter(None, map(self._state.vdis.get, self._lacking))
        disks = [
            {"disk": _text(disk), "reasons": list(map(_text, reasons[:NAMED_MAX])), "lost": lost, "kept": len(kept)}
            for disk, reasons, lost, kept in findings
        ]
        return facts | {"store_damage": disks, "store_lacks": list(islice({one.name: 0 for one in known}, NAMED_MAX))}

    async def verify(self, *, again: bool = True) -> None:
        """Has the store read and verify all its metadata. ``run`` then repairs any damage."""
        if (integrity := self._integrity) is not None:
            await self._guarded(partial(self._executor.run, partial(integrity.verify, again=again)))
            self._wake.set()

    async def run(self, repairing: Callable[[], bool]) -> None:
        """Repairs damage until cancelled.

        :param repairing: says whether the scrub has corrupt shards to repair.
        """
        while self._integrity is None:  # a format or a conversion may bring such a store
            await self._wake.wait()
            self._wake = anyio.Event()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(partial(self.verify, again=False))
            tasks.start_soon(self._release_all, repairing)
            while True:
                with anyio.move_on_after(POLL_S):
                    await self._wake.wait()
                self._wake = anyio.Event()
                await self._guarded(self._repair)

    async def _guarded(self, step: Callable[[], Any]) -> None:  # Any: an awaitable
        assert self._shards is not None, "only a sheep with a store has damage"
        try:
            await step()
        except StoreDeviceError as error:
            self._shards.disk_failed(error)
            await anyio.sleep(POLL_S)
        except SheepdogError as error:
            logger.info("damage in the store is not dealt with yet: %s", error)

    async def _repair(self) -> None:
        integrity, state = self._integrity, self._state
        if integrity is not None and integrity.alarmed:
            async with self._changing:
                await self._executor.run(integrity.repair)
                if integrity.has_lost:
                    await self._recovery.data_lost(state.epoch)
                    self._to_recover = True
                integrity.resume()  # no await until recovery knows of the loss
        if state.serving and self._shards is not None:
            if self._to_recover:
                self._to_recover = False
                self._recovery.lost_disk()
            # An outdated node has marked its shards stale by now.
            if integrity is not None and integrity is not self._served:
                await self._executor.run(integrity.clear_outdated)
                self._served = integrity

    # ---- releasing the damaged files

    async def _release_all(self, repairing: Callable[[], bool]) -> None:
        while True:
            await anyio.sleep(POLL_S)
            await self._guarded(partial(self._release, repairing))

    async def _release(self, repairing: Callable[[], bool]) -> None:
        integrity, recovery = self._integrity, self._recovery
        if integrity is None or integrity.alarmed or self._to_recover or not self._state.serving:
            return
        findings, generation = integrity.findings(), recovery.shared.generation
        full = bool(recovery.missing.no_room)  # the kept packs may take the space that the rebuild needs
        if not findings:
            self._lacking = []
        elif (recovery.status().in_recovery and not full) or not self._is_due(repairing()):
            return
        else:
            self._lacking = await self._volumes_lacking()
            self._counted = generation, self._clock.monotonic()
            if self._lacking or repairing() or not (full or recovery.whole()):
                return
        async with self._changing:
            if (findings or integrity.untidy) and recovery.shared.generation == generation and not self._to_recover:
                await self._executor.run(partial(integrity.release, findings))
                for finding in findings:
                    logger.info("%s: the cluster has all objects, and the damaged files are removed", finding.disk)

    def _is_due(self, repairing: bool) -> bool:
        """Whether to read the block maps."""
        generation, when_s = self._counted
        if generation != self._recovery.shared.generation or self._clock.monotonic() - when_s > AGAIN_S:
            return True
        if not self._lacking:
            return not repairing and (self._recovery.whole() or bool(self._recovery.missing.no_room))
        # A busy volume may only have seemed to lack an object, so the first repetitions come early.
        deleted = self._state.vdis.deleted
        return any(vid in deleted for vid in self._lacking) or self._clock.monotonic() - when_s > self._pause_s

    async def _volumes_lacking(self) -> list[int]:
        """The vids that reference an object which would be lost without the damaged files.

        :raises SheepdogError: a node does not answer, or the epoch has changed.
        """
        assert self._shards is not None, "only a sheep with a store has damage"
        vdis, store = self._state.vdis, self._shards.store
        vids = list(vdis.existing())
        listed = await self._recovery.listed_elsewhere()
        here = await self._executor.run(lambda: set(store.keys()))
        found: set[int] = set()
        lacking: list[int] = []
        for vid in vids:
            try:
                oids = [inode_oid(vid), *(await self._block_map(vid)).objects.values()]
            except SheepdogError:
                lacking.append(vid)
                continue
            for number, oid in enumerate(oids):
                if number % AT_ONCE == AT_ONCE - 1:
                    await checkpoint()
                if oid not in found and not await self._is_stored(oid, here, listed):
                    lacking.append(vid)
                    break
                found.add(oid)
        self._pause_s = min(2 * self._pause_s, AGAIN_S) if lacking and lacking == self._lacking else POLL_S
        return lacking

    async def _block_map(self, vid: int) -> BlockMap:
        reads = read_block_map(vid)
        wanted = next(reads)
        while True:
            data = await self._objects.read(*wanted)
            try:
                wanted = reads.send(data)
            except StopIteration as end:
                found: BlockMap = end.value
                return found

    async def _is_stored(self, oid: int, here: set[ShardKey], listed: set[int]) -> bool:
        placement = self._placer.placement(oid)
        if placement.local and ShardKey(oid, REPLICA if placement.identical else placement.index) in here:
            return True
        if not placement.local and oid in listed:
            return True
        live = 0  # it may have been created since the lists were made
        for node, index in zip(placement.replica_nodes, indexes(placement), strict=True):
            answer = await self._recovery.finder.ask(node, ShardKey(oid, index), placement, self._state.epoch, length=0)
            live += answer.is_intact
        return live >= placement.scheme.shards_to_read


def _text(text: str) -> str:
    """A path need not be UTF-8, and CBOR's texts must be."""
    return text.encode(errors="replace").decode()
