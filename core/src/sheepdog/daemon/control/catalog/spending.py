"""Replaces the tombstones of deleted volumes with a few bytes of metadata (``model.spent_ids``).

The state and the inode of a deleted vid are needed as long as it has objects, because they say where those are. The
oldest member looks for the vids that have none, and broadcasts them. Every member then drops their states, and replaces
their rows in the same record of its metadata. Each node removes its replicas of their inodes later, when all members
have stored that record (``recovery.run.sweep``). So a crash at any point leaves the tombstone, the record, or both.

A vid is spent only if all of this holds:

* Its deletion has ended, and its inode is a tombstone.
* The epoch is clean, and no member has a version of any other object with that vid.
* No block map of a descendant names it, and all of those maps can be read. The first rule cannot see the objects whose
  replicas are all on absent hosts. A map gains an entry of an ancestor only when its volume is created, so the maps of
  new descendants are read last, under the cluster-wide lock.
* It is not the anchor of another vid, nor the root of a family.
* It is not the hash of a volume's name, because that vid gives its redundancy to the volume's attributes.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

import anyio
from anyio.lowlevel import checkpoint

from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.catalog.pending_children import number_lists
from sheepdog.daemon.control.catalog.returned_references import read_entries
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.jobs.runner import logging_errors
from sheepdog.daemon.data.runtime.awaiting import each
from sheepdog.daemon.interfaces import Backend, Spawn
from sheepdog.errors import ProtocolError, SheepdogError
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.hashing import vdi_hash
from sheepdog.model.inode import MAP_ENTRIES
from sheepdog.model.limits import VID_MAX
from sheepdog.model.node import NodeId
from sheepdog.model.overlays import volume_of
from sheepdog.model.spent_ids import SpentId

logger = logging.getLogger(__name__)

SPEND = "vdi.spent"

DELAY_S = 30.0  # so that the deletions of one run of the schedules share a pass
DELETIONS_MAX = 16  # after so many, a pass begins without that delay
AGAIN_S = 3600.0  # an overwrite can free the last object of a vid too
REST = 4  # the pause after a pass, as a multiple of its duration
VIDS_MAX = 1024  # in one broadcast
READS_AT_ONCE = 8
STEP_ENTRIES = 1 << 16  # of a map, in one read


class Spending:
    """The passes of the oldest member, and their step on every member."""

    def __init__(self, vdis: Vdis, backend: Backend, clock: Clock, spawn: Spawn) -> None:
        self._vdis = vdis
        self._state = vdis.state
        self._backend = backend
        self._clock = clock
        self._spawn = spawn
        self._running = False
        self._deletions = 0  # since the last pass
        self._news = anyio.Event()
        self._hashes: dict[bytes, int] = {}  # by name
        vdis.sequencer.register(SPEND, self._apply)
        vdis.settings.record_after(SPEND)
        vdis.deletions.on_ended.append(self._deleted)
        vdis.state.observe(self._wake)

    # ---- when

    @property
    def _is_ours(self) -> bool:
        state = self._state
        return state.thin and not state.flags & ClusterFlag.RECYCLE_VID and self._vdis.membership.oldest

    def _deleted(self) -> None:
        self._deletions += 1
        self._wake()

    def _wake(self) -> None:
        self._news.set()
        if not self._running and self._is_ours:
            self._running = True
            self._spawn(self._run)

    async def _wait_for_news(self, limit_s: float) -> None:
        with anyio.move_on_after(limit_s):
            await self._news.wait()
        self._news = anyio.Event()

    async def _run(self) -> None:
        try:
            while self._is_ours and self._state.vdis.tombstones():
                with anyio.move_on_after(DELAY_S):
                    while self._deletions < DELETIONS_MAX:
                        await self._wait_for_news(DELAY_S)
                self._deletions, self._news = 0, anyio.Event()
                began, finished = self._clock.monotonic(), False
                with logging_errors("the tombstones of deleted volumes"):
                    finished = await self.spend()
                await anyio.sleep(min(REST * (self._clock.monotonic() - began), AGAIN_S))
                if finished:
                    await self._wait_for_news(AGAIN_S)
        finally:
            self._running = False

    # ---- one pass

    async def spend(self) -> bool:
        """Spends the vids that nothing needs. Returns False if another pass may find more without a further deletion.

        :raises SheepdogError: the pass has ended early.
        """
        state, vdis = self._state, self._vdis
        table, view = state.vdis, (state.ctime, state.epoch)
        if not (self._is_ours and vdis.jobs.leads() and self._backend.recovery.whole()) or vdis.deletions.is_searching:
            return False
        candidates = self._candidates()
        if not candidates:
            return True
        vids = candidates - await self._backend.recovery.vids_with_objects()
        ordered, read = sorted(vids), set[int]()
        for first in range(0, len(ordered), VIDS_MAX):
            records = await self._records([vid for vid in ordered[first : first + VIDS_MAX] if vid in vids])
            await self._keep_named(vids, read)
            if not any(one.vid in vids for one in records):
                continue
            async with vdis.sequencer.exclusive() as lock:
                await vdis.half_done.resolve(lock)
                await self._keep_named(vids, read)
                vids &= self._candidates()
                if state.vdis is not table or view != (state.ctime, state.epoch):
                    return False
                await lock.finish(SPEND, ids=[list(one) for one in records if one.vid in vids])
        return self._candidates() <= candidates

    def _candidates(self) -> set[int]:
        """The vids that the volume table does not need."""
        table = self._state.vdis
        found = {vid for vid in table.tombstones() if table.is_dispensable(vid)}.difference(table.anchors.values())
        if found:
            self._hashes = {name: self._hashes.get(name) or vdi_hash(name) for name in table.names()}
        return found.difference(self._hashes.values())

    async def _records(self, vids: Sequence[int]) -> list[SpentId]:
        """The records of those vids whose inode can be read, and is a tombstone."""
        found: list[SpentId] = []

        async def read(vid: int) -> None:
            with suppress(SheepdogError):
                header = await self._vdis.stored_header(vid)
                if header.is_deleted and not header.vdi_size and header.vdi_id == vid:
                    snapshot = self._state.vdis.readonly(vid)
                    found.append(SpentId(vid, header.parent_vdi_id & VID_MAX, header.snap_id, snapshot))

        await each({vid: partial(read, vid) for vid in vids}, at_once=READS_AT_ONCE)
        return sorted(found)

    async def _keep_named(self, vids: set[int], read: set[int]) -> None:
        """Takes the vids out of the set that the map of a descendant names, or may name.

        :param read: the descendants that need not be read again. Those that this call reads are added.
        """
        table = self._state.vdis
        for heir in sorted(table.heirs(vids) - read):
            try:
                vids -= await self._owners(heir)
            except SheepdogError as error:
                logger.info("keeping the tombstones of the ancestors of vid=%x for now: %s", heir, error)
                vids -= table.possible_ancestors(heir, vids)
            read.add(heir)

    async def _owners(self, vid: int) -> set[int]:
        """The vids whose objects the volume's map names.

        :raises SheepdogError: the map cannot be read.
        """
        header = await self._vdis.stored_header(vid)
        if header.vdi_id != vid:
            raise ProtocolError(f"its inode says that it belongs to vid={header.vdi_id:x}")
        owners: set[int] = set()
        count = 0 if header.is_hypervolume else min(header.objects, MAP_ENTRIES)  # a hypervolume shares no objects
        for first in range(0, count, STEP_ENTRIES):
            owners.update(await read_entries(self._vdis.objects, vid, first, min(STEP_ENTRIES, count - first)))
            await checkpoint()
        return set(map(volume_of, owners))

    # ---- on every member

    async def _apply(self, fields: Fields, sender: NodeId) -> None:
        table = self._state.vdis
        records = {one[0]: SpentId(one[0], one[1], one[2], bool(one[3])) for one in number_lists(fields.get("ids"), 4)}
        if not all(0 <= one.parent <= VID_MAX and 0 <= one.snap_id < 1 << 32 for one in records.values()):
            raise ProtocolError("the record of a spent vid is out of range")
        if spent := [one for vid, one in records.items() if table.is_dispensable(vid)]:
            table.spend(spent)
            logger.info("deleted volumes that need no inode any more: %d", len(spent))
            self._backend.recovery.vids_spent({one.vid for one in spent})
