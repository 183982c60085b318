"""Keeps the summary of one node's shards, and answers the questions of a census or a recovery from it.

The data path only notes which shards it may have created or removed. When a question arrives, a worker thread looks
those up in the store. A census gets the groups that have changed since its last answer. The node lists its whole store
at the first question, after a change of its disks, and then for at most 1/``REST`` of the time, which finds the shards
that were removed from outside.
"""

from __future__ import annotations

import heapq
import logging
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice

import anyio

from sheepdog.contracts.services import Clock
from sheepdog.contracts.store import ObjectStore, ShardKey
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.interfaces import Backend, Spawn
from sheepdog.daemon.repair.recovery.records.groups import INSIDE, LIVE, SHIFT, pack_versions, unpack_versions
from sheepdog.daemon.repair.recovery.records.notes import Notes
from sheepdog.daemon.repair.recovery.records.versions import StaleIndex, VersionReader
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ProtocolError, SheepdogError, StoreBusy, StoreDeviceError, StoreError
from sheepdog.model import btree
from sheepdog.model.ids import is_inode
from sheepdog.model.inode import MAP_ENTRIES, MAP_ENTRY_BYTES, MAP_OFFSET, InodeHeader

logger = logging.getLogger(__name__)

REST = 200  # the pause between two listings of the whole store, as a multiple of their duration
PAGE_GROUPS = 2048  # in one answer
QUESTIONS_MAX = 256
WAIT_S = 2.0  # the longest wait for the store, before the answer says to ask again
FIRST_BYTES = 8 << 10  # read first from an inode or a tree node, to learn how much there is to read

_Table = dict[int, dict[tuple[int, int], int]]  # group -> (shard index, epoch) -> objects


@dataclass(eq=False, repr=False)
class Inventory:
    """The shards of a node that has a store."""

    _state: SheepState
    _backend: Backend
    _shards: Shards
    _stale: StaleIndex
    _notes: Notes
    _clock: Clock
    _spawn: Spawn

    def __post_init__(self) -> None:
        self._groups: dict[int, bytes] = {}  # as ``pack_versions`` makes them
        self._with_stale: set[int] = set()  # the groups that have stale versions
        self._list_at = 0.0
        self._resets = self._edition = -1  # of the stale index, when it was last read
        self._unsent: dict[int, None] = {}
        self._answered: object = None  # the number of the last question
        self._updating: anyio.Event | None = None
        self._begun = self._ended = 0  # the numbers of the last update that has begun, and of the last successful one
        self._questions: dict[object, int] = {}  # the latest ones, each with the first update that began after it

    async def changes(self, after: object, number: object, *, update: bool) -> Fields:
        """The groups that have changed since the answer to the question ``after``, or all if that was not the last one.

        :param number: names this question. The caller repeats it while the answer says ``busy``.
        :param update: the answer is to show the store as it was at some time after the question first came.
        """
        if not await self._updated(number if update else None):
            return {"busy": True}
        whole = after is None or after != self._answered
        if whole:
            self._unsent = dict.fromkeys(self._groups)
        page = {group: self._groups.get(group, b"") for group in islice(reversed(self._unsent), PAGE_GROUPS)}
        for _ in page:
            self._unsent.popitem()
        self._answered = number
        progress = self._notes.progress
        lossy, clean = (progress.lossy, progress.clean_epoch) if progress.ctime == self._state.ctime else (0, 0)
        return {
            "whole": whole, "groups": page, "more": bool(self._unsent), "lossy": lossy, "clean": clean,
            "recovering": self._backend.recovery.status().unfinished,
        }  # fmt: skip

    async def objects(self, number: object, after: int) -> Fields:
        """For a node that recovers: a page of the groups from ``after`` on, unless the question has to be repeated.

        :param number: as for ``changes``. It is the same for all pages.
        """
        if not await self._updated(number):
            return {}
        groups = heapq.nsmallest(PAGE_GROUPS + 1, (group for group in self._groups if group >= after))
        page = {group: self._groups[group] for group in groups[:PAGE_GROUPS]}
        return {"groups": page, "next": groups[-1] if len(groups) > PAGE_GROUPS else 0}

    async def _updated(self, number: object) -> bool:
        """Waits a while for an update that began after this question first came. Returns whether one has ended."""
        if number is None:
            return True
        wanted = self._questions.setdefault(number, self._begun + 1)
        if len(self._questions) > QUESTIONS_MAX:
            del self._questions[next(iter(self._questions))]
        with anyio.move_on_after(WAIT_S):
            while self._ended < wanted:
                if self._updating is None:
                    self._updating = anyio.Event()
                    self._spawn(self._update, self._updating)
                await self._updating.wait()
        return self._ended >= wanted

    async def _update(self, ended: anyio.Event) -> None:
        self._begun += 1
        began, resets = self._clock.monotonic(), self._stale.resets
        touched = None if resets != self._resets or began >= self._list_at else self._shards.touched.keys
        self._shards.touched.keys = set(self._shards.changing())  # a change in flight is looked up again next time
        try:
            changed = await self._backend.use(partial(self._read_groups, touched))
        except SheepdogError as error:
            logger.info("the census cannot list the store yet: %s", error)
            self._shards.touched.keys = None
            await anyio.sleep(WAIT_S / 4)
        else:
            for group, packed in changed.items():
                self._unsent[group] = None
                if packed:
                    self._groups[group] = packed
                else:
                    del self._groups[group]
            if touched is None:
                ended_at = self._clock.monotonic()
                self._resets, self._list_at = resets, ended_at + REST * (ended_at - began)
            self._ended = self._begun
        finally:
            self._updating = None
            ended.set()

    # ---- on a worker thread

    def _read_groups(self, touched: Collection[ShardKey] | None, store: ObjectStore) -> dict[int, bytes]:
        """Returns the groups that have changed. Live shards come first, so none is missed while it is marked stale."""
        table: _Table = {}
        if touched is None:
            table = {group: {} for group in self._groups}
            _add(table, ((key, LIVE) for key in store.keys()))  # noqa: SIM118  a store is no mapping
        live = store.existing(list(touched or ()))
        for key in touched or ():
            row, bit = self._row(table, key.oid >> SHIFT), 1 << (key.oid & INSIDE)
            row[key.index, LIVE] = row.get((key.index, LIVE), 0) & ~bit | bit * (key in live)
        edition = self._stale.edition
        if touched is None or edition != self._edition:
            stale = self._stale.newest_versions()
            groups = {key.oid >> SHIFT for key in stale}
            for group in groups | self._with_stale:
                table[group] = {which: bits for which, bits in self._row(table, group).items() if which[1] == LIVE}
            _add(table, stale.items())
            self._with_stale, self._edition = groups, edition
        packed = (
            (group, pack_versions([(*k, bits) for k, bits in row.items() if bits])) for group, row in table.items()
        )
        return {group: now for group, now in packed if now != self._groups.get(group, b"")}

    def _row(self, table: _Table, group: int) -> dict[tuple[int, int], int]:
        if group not in table:
            table[group] = {
                (index, epoch): bits for index, epoch, bits in unpack_versions(self._groups.get(group, b""))
            }
        return table[group]

    # ---- block maps

    async def maps(self, oids: Sequence[int], bytes_max: int) -> list[bytes | int | None]:
        """The inodes up to the end of their maps, or the tree nodes, without the zeros at their ends.

        The item is ``None`` for one that cannot be read here, and its length for one of more than ``bytes_max`` bytes.
        """
        return await self._backend.use(lambda store: [self._read_map(store, oid, bytes_max) for oid in oids])

    def _read_map(self, store: ObjectStore, oid: int, bytes_max: int) -> bytes | int | None:
        reader = VersionReader(lambda: self._shards.store, self._stale)

        def read(length: int) -> bytearray | None:
            content = bytearray(length)
            return content if reader.read(ShardKey(oid), 1, memoryview(content), 0)[0] >= 0 else None

        try:
            content = read(FIRST_BYTES)
            if content is not None and (length := _length(oid, content)) > FIRST_BYTES:
                if length > bytes_max:
                    return length
                content = read(length)
        except (StoreBusy, StoreDeviceError):
            raise
        except (StoreError, ProtocolError) as error:
            logger.debug("the census cannot read oid=%016x: %s", oid, error)
            return None
        return None if content is None else bytes(content.rstrip(b"\0"))


def _add(table: _Table, versions: Iterable[tuple[ShardKey, int]]) -> None:
    for (oid, index), epoch in versions:
        row = table.setdefault(oid >> SHIFT, {})
        row[index, epoch] = row.get((index, epoch), 0) | 1 << (oid & INSIDE)


def _length(oid: int, begin: bytearray) -> int:
    """Of the part of an inode or a tree node that can refer to objects."""
    if not is_inode(oid):
        return btree.used_bytes_max(begin)
    header = InodeHeader.unpack(begin)
    if header.is_hypervolume:
        return MAP_OFFSET + btree.used_bytes_max(begin[MAP_OFFSET:])
    return MAP_OFFSET + min(header.objects, MAP_ENTRIES) * MAP_ENTRY_BYTES
