"""The file ``volumes.known``, which a cluster keeps until it has the feature ``metadata`` (``catalog.vid_rows``).

Sheep learn which volumes exist from the inodes when they start. If all sheep start while the only nodes with some
volume's inode are absent, no member would know that volume, and its name and vid would be reused. So each sheep saves
its volume table. It loads that when it is the first member. When it joins a cluster, it announces the volumes that are
unknown there.

The file is a sequence of records, each with its length and checksum, and a later one wins. It may be deleted while all
inodes are available and no volume is being moved.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import anyio
import cbor2

from sheepdog.daemon.catalog.vid_rows import kept
from sheepdog.daemon.cluster import messages
from sheepdog.daemon.interfaces import Backend
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ProtocolError, SheepdogError
from sheepdog.model.features import Feature
from sheepdog.model.vdi_state import VdiState
from sheepdog.toolkit.records import pack_record, read_records

logger = logging.getLogger(__name__)

SAVE_S = 1.0  # between two checks for changes
SPARE_RECORDS = 1000  # superseded records that are not worth rewriting the file

Tell = Callable[[Sequence[VdiState]], Awaitable[None]]


def pack(ctime: int, states: Iterable[VdiState], forgotten: Iterable[int] = ()) -> bytes:
    """One record, with the current volumes of the cluster ``ctime`` and the vids that are free again."""
    records: list[list[Any]] = [messages.pack_state(kept(state)) for state in states if state.name or state.deleted]
    records += [[vid] for vid in forgotten]
    return pack_record(cbor2.dumps([ctime, records]))


def unpack(data: bytes, ctime: int) -> dict[int, VdiState]:
    """The volumes of the cluster ``ctime``, from the records up to the first damaged one."""
    found: dict[int, VdiState] = {}
    for body, _ in read_records(data):
        try:
            cluster, records = cbor2.loads(body)
            if cluster != ctime:
                return {}
            for record in records:
                if len(record) == 1:
                    found.pop(record[0], None)
                else:
                    state = messages.unpack_state(record)
                    found[state.vid] = state
        except (cbor2.CBORDecodeError, ProtocolError, ValueError, TypeError):
            break
    return found


@dataclass(eq=False, repr=False)
class KnownVolumes:
    """Keeps the file of one node.

    :param _admitted: whether this sheep is a member, and has the state of the others.
    """

    _state: SheepState
    _backend: Backend
    _admitted: Callable[[], bool]

    def __post_init__(self) -> None:
        self._remembered: dict[int, VdiState] = {}  # by an earlier process; not in the cluster's table yet
        self._remembered_of = 0  # the cluster that this is about
        self._table: object = None  # what the file is about
        self._ctime = 0
        self._records = 0
        self._saving = anyio.Lock()

    async def load(self) -> None:
        """Reads what an earlier process has saved."""
        self._remembered_of = self._state.ctime
        data = await self._backend.executor.run(self._backend.storedir.read_known_volumes)
        self._remembered = unpack(data, self._remembered_of)
        # The file learns of a new redundancy before the inode does, so every member merges these.
        self._state.vdis.merge(state for state in self._remembered.values() if state.revision)

    def remembered(self) -> list[VdiState]:
        """The volumes that an earlier process has saved, for the first member's table. They are returned only once."""
        found, self._remembered = self._remembered, {}
        return list(found.values())

    async def run(self, tell: Tell) -> None:
        """Keeps the file up to date until cancelled.

        :param tell: makes volumes known to the cluster.
        """
        while True:
            await anyio.sleep(SAVE_S)
            if self._admitted() and self._state.ctime and (self._remembered or (self._in_use and self._news())):
                try:
                    await self._tell_unknown(tell)
                except SheepdogError as error:
                    logger.info("the cluster has not yet learned all volumes that this sheep knows: %s", error)
                await self.save()

    @property
    def _in_use(self) -> bool:
        return Feature.METADATA not in self._state.features.on

    def _news(self) -> bool:
        """Whether there may be something to announce or to save. An exact answer would cost more."""
        table = self._state.vdis
        return bool(table.touched) or table is not self._table or self._ctime != self._state.ctime

    async def _tell_unknown(self, tell: Tell) -> None:
        if self._remembered and self._remembered_of == self._state.ctime:
            in_use = self._state.vdis.in_use
            unknown = [state for vid, state in sorted(self._remembered.items()) if vid not in in_use]
            if unknown:
                await tell(unknown)
        self._remembered = {}

    async def save(self) -> None:
        """Writes the table to the file, without unfinished volumes. A failure is logged, and the next call retries."""
        async with self._saving:
            state = self._state
            table, ctime = state.vdis, state.ctime
            if self._remembered or not ctime or not self._in_use:
                return  # the file's volumes must reach the cluster first
            whole = table is not self._table or ctime != self._ctime or self._records > 2 * len(table) + SPARE_RECORDS
            changes = table.take_changes(whole=whole)
            if not changes and not whole:
                return
            states = [known for known in changes.values() if known is not None]
            gone = [vid for vid, known in changes.items() if known is None and not whole]
            self._table = None  # until it is written
            write = self._backend.storedir.write_known_volumes
            try:
                await self._backend.executor.run(lambda: write(pack(ctime, states, gone), more=not whole))
            except SheepdogError as error:
                logger.warning("cannot store the list of volumes: %s", error)
                return
            self._table, self._ctime = table, ctime
            self._records = len(states) + len(gone) + (0 if whole else self._records)
