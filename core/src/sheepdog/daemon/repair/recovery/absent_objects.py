"""Tells an object that does not exist from one whose hosts or disks are away.

NO_OBJ from the gateway only says that no present node has the object. That is enough for a guest, whose block map says
which objects exist. Attributes and the blocks of hypervolumes have no such map, so their callers need a proof. If a
node that had the object's place is away, the search of recovery supplies it: in each epoch, some present node must show
that the object was not written then.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

import anyio

from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.cluster.absentees import Absentees
from sheepdog.daemon.control.cluster.coverage import EPOCHS_MAX
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.interfaces import Absences
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.repair.recovery.transfer.fetch import Finder
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ObjectAbsent, ObjectNotFound, RequestError, SheepdogError, StoreError, TransportError
from sheepdog.model.absentees import Absentee, absentees_text
from sheepdog.model.ids import attribute_oid
from sheepdog.model.policy import data_shards
from sheepdog.wire.results import Result

T = TypeVar("T")

SILENCE_S, PAUSE_S = 10.0, 0.25  # a silent member is asked for so long, and then counts as away


@dataclass(eq=False, repr=False)
class AbsentObjects(Absences):
    """Asks the members. A classic cluster waits for no host, so nothing is absent there."""

    _shared: SharedState
    _state: SheepState
    _placer: Placer
    _clock: Clock
    _finder: Finder
    _absentees: Absentees

    def __post_init__(self) -> None:
        self._complete_in = (0, 0)  # the cluster and epoch in which nothing is away; each loss begins a new epoch

    async def certain(self, oid: int, request: Callable[[], Awaitable[T]]) -> T:
        """As in ``Absences``."""
        while True:
            began = self._view
            try:
                return await request()
            except ObjectNotFound as error:
                away = await self._may_have(oid)
                if self._state.thin and self._view != began:
                    continue  # the object may have returned with its host
                if away:
                    raise _absent(f"oid={oid:016x} is out of reach", error, away) from None
                raise
            except StoreError as error:
                error.objects = (oid,)
                raise await self.explained(error) from error.__cause__

    async def explained(self, error: SheepdogError) -> SheepdogError:
        """As in ``Absences``."""
        lacks_data = isinstance(error, ObjectNotFound) or error.result in (Result.EIO, Result.VDI_READ)
        if lacks_data and not error.absent and (away := await self._absentees.of(error.objects)):
            return _absent(str(error), error, away)
        return error

    async def attributes(self, numbers: Collection[int]) -> dict[int, str]:
        """As in ``Absences``."""
        if not (await self._away() and (away := await self._absentees.of(every=True))):
            return {}
        members, handed_over = {node.id for node in self._state.ring.nodes}, self._shared.progress.clean_epoch_of
        names, zones = {one.node for one in away}, set[tuple[int, int]]()  # those that are away, and all
        for epoch in range(self._state.epoch, max(self._state.epoch - EPOCHS_MAX, 0), -1):
            if (ring := await self._finder.ring(epoch)) is not None:
                lacking = {
                    node.zone
                    for node in ring.storage
                    if node.id.text in names and (node.id in members or handed_over.get(node.id.text, 0) <= epoch)
                }
                zones.add((len(lacking), len({node.zone for node in ring.storage})))
        copies = {number: self._placer.placement(attribute_oid(number, 0)).copies for number in numbers}
        unsafe = {count for count in set(copies.values()) if any(gone >= min(count, of or 1) for gone, of in zones)}
        return dict.fromkeys((number for number in numbers if copies[number] in unsafe), absentees_text(away))

    @property
    def _view(self) -> tuple[int, int]:
        return self._state.ctime, self._state.epoch

    async def _away(self) -> Sequence[Absentee]:
        """All that may return with some object."""
        if (view := self._view) == self._complete_in:
            return ()
        is_serving = self._state.serving
        if not (away := await self._absentees.of()) and is_serving:
            self._complete_in = view
        return away

    async def _may_have(self, oid: int) -> Sequence[Absentee]:
        """Those that may return with an object which no present node has. The answer is void after a new epoch."""
        view, deadline_s = self._view, self._clock.monotonic() + SILENCE_S
        if not (await self._away() and (away := await self._absentees.of([oid]))):
            return ()
        placement, ask = self._placer.placement(oid), partial(self._finder.ask, length=0)
        need = 1 if placement.identical else data_shards(placement.policy)
        while self._view == view and self._clock.monotonic() < deadline_s:
            try:
                found = await self._finder.find(oid, placement, need, skip_own=False, ask=ask)
            except (TransportError, RequestError):
                await anyio.sleep(PAUSE_S)
            else:
                return away if found.doubtful and len(found.parts) < need else ()
        return away


def _absent(what: str, cause: SheepdogError, away: Sequence[Absentee]) -> ObjectAbsent:
    error = ObjectAbsent(f"{what}; {absentees_text(away)}")
    error.absent, error.objects, error.unwritten = absentees_text(away), cause.objects, cause.unwritten
    return error
