"""The moves between disk classes as jobs. Recovery does the work, and a move is done when its epoch is clean."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from sheepdog.contracts.modules.jobs import Kind, Work
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.interfaces import Backend
from sheepdog.model.class_health import move_id, move_text
from sheepdog.model.jobs import CANCELLED, DELETED, DONE, JobRecord, Outcome
from sheepdog.model.settings import IDENTITY


class ClassMoves(Kind):
    """Finds the moves in the classes of the present epoch."""

    name = "class move"
    at_once = 0

    def __init__(self, vdis: Vdis, backend: Backend, cancel_move: Callable[[bytes, int], Awaitable[object]]) -> None:
        """:param cancel_move: as ``DiskClasses.cancel_move``."""
        self._vdis = vdis
        self._backend = backend
        self._cancel_move = cancel_move
        vdis.jobs.add(self)

    def unfinished(self) -> dict[str, tuple[int, bytes, str]]:
        """By id, the epoch, the volume's name and the class of each move."""
        state, clean_epoch = self._vdis.state, self._backend.recovery.clean_epoch
        return {
            move_id(move.epoch): (move.epoch, living.name, move.disk_class)
            for anchor, move in state.ring.classes.moved.items()
            if move.epoch > clean_epoch and (living := state.vdis.get(next(state.vdis.living(anchor), 0)))
        }

    def wanted(self) -> list[Work]:
        return [
            Work(number, move_text(volume, disk_class), self._vdis.settings.text(IDENTITY, volume) or "")
            for number, (_, volume, disk_class) in self.unfinished().items()
        ]

    @asynccontextmanager
    async def recorded(self, why: str) -> AsyncIterator[None]:
        """Records the move that the block begins, and that the one which it replaces has ended for this reason."""
        before, records = {work.id: work for work in self.wanted()}, self._vdis.jobs.records
        epochs = {move_id(move.epoch) for move in self._vdis.state.ring.classes.moved.values()}
        yield
        moved = self._vdis.state.ring.classes.moved
        now, unfinished = {move_id(move.epoch) for move in moved.values()}, {work.id: work for work in self.wanted()}
        changes = [records.ended(self.name, before[one], Outcome(CANCELLED, why)) for one in before.keys() - now]
        changes += [records.started(self.name, unfinished.get(one) or Work(one, "move")) for one in now - epochs]
        await self._vdis.settings.change_even_if_full(changes)

    async def outcome(self, number: str, record: JobRecord) -> Outcome:
        clean = int(number.removeprefix("move-")) <= self._backend.recovery.clean_epoch
        return Outcome(DONE) if clean else Outcome(CANCELLED, DELETED)

    async def cancel(self, number: str) -> None:
        async with self._vdis.sequencer.exclusive() as lock:
            if (move := self.unfinished().get(number)) is not None:
                await self._cancel_move(move[1], (await self._vdis.lookup(lock, move[1])).found()[0])
