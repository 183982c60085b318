"""Ends the kept ring of an epoch (``model.vacancies``) when the members have caught up, or cannot wait for that."""

from __future__ import annotations

import logging
from dataclasses import dataclass

import anyio

from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.interfaces import Backend, Spawn
from sheepdog.daemon.state import OK, SheepState
from sheepdog.errors import SheepdogError
from sheepdog.model.node import NodeId
from sheepdog.model.vacancies import NO_VACANCIES, Vacancies

logger = logging.getLogger(__name__)

END = "vacancies.end"
POLL_S = 0.05
RETRY_S = 0.5


@dataclass(eq=False, repr=False)
class KeptRingWatch:
    """Proposes the epoch without a kept ring. Any member may, and only the first proposal for an epoch counts."""

    _state: SheepState
    _membership: Membership
    _backend: Backend
    _spawn: Spawn

    def __post_init__(self) -> None:
        self._watching = False
        self._membership.sequencer.register(END, self._apply)
        self._state.observe(self._state_changed)

    def _has_vacancies(self) -> bool:
        return self._state.status is OK and bool(self._state.ring.vacancies)

    def _state_changed(self) -> None:
        if self._has_vacancies() and not self._watching:
            self._watching = True
            self._spawn(self._watch)

    async def _watch(self) -> None:
        state, recovery = self._state, self._backend.recovery
        try:
            while self._has_vacancies():
                kept, oldest = state.ring.vacancies.kept, self._membership.oldest
                if oldest and not state.allows_vacancies:
                    await self._end("they are switched off", filled=False)
                elif kept and recovery.has_lost_disk and not state.ring.vacancies.is_idle(state.me.id):
                    await self._end(f"{state.me.id.text} has lost a disk", filled=False)
                elif kept and oldest and recovery.is_filled:
                    await self._end("all members have caught up", filled=True)
                await anyio.sleep(POLL_S if recovery.status().awaited == () and kept else RETRY_S)
        finally:
            self._watching = False

    async def _end(self, why: str, *, filled: bool) -> None:
        try:
            await self._membership.sequencer.submit(END, epoch=self._state.epoch, why=why, filled=filled)
        except SheepdogError as error:
            logger.debug("the vacancies cannot be ended now: %s", error)
            await anyio.sleep(RETRY_S)

    async def _apply(self, fields: Fields, sender: NodeId) -> None:
        state = self._state
        if self._has_vacancies() and messages.integer(fields, "epoch") == state.epoch:
            logger.info("the vacancies of epoch %d end: %s", state.epoch, messages.text(fields, "why"))
            sick = state.ring.vacancies.sick.intersection(node.id for node in state.members)
            await self._membership.begin_epoch(
                vacancies=Vacancies(sick=sick) if messages.integer(fields, "filled") else NO_VACANCIES
            )
