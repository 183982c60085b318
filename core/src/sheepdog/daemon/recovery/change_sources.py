"""Asks the serving nodes for the blocks that have changed, and knows whether their answers cover every change."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import TypeAlias

import anyio

from sheepdog.daemon.cluster.messages import Fields
from sheepdog.daemon.recovery.block_record import WHOLE
from sheepdog.daemon.recovery.decide.coverage import covers
from sheepdog.daemon.recovery.groups import all_oids
from sheepdog.daemon.recovery.peer_queries import Ask, ChangesQuery
from sheepdog.daemon.runtime.awaiting import each
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError
from sheepdog.model.node import Node

logger = logging.getLogger(__name__)

ANSWER_S = 5.0
RETRY_S = 0.02

Add: TypeAlias = Callable[[Iterable[tuple[int, int]]], None]  # takes oids with their bitmaps of blocks


class ChangeSources:
    """The position of one node in the records of the others."""

    def __init__(self, state: SheepState, ask: Ask, since: int) -> None:
        """:param since: the changes after this epoch are wanted; with 0, those after the first ``pull``."""
        self._state = state
        self._ask = ask
        self._since = since or state.epoch - 1
        self._from_now = not since
        self._needed: dict[str, int] = {}  # the zones of the nodes that have served since, by name
        self._positions: dict[str, tuple[int, int]] = {}  # by name: as ``since`` and ``after`` of a query
        self._serving: set[str] = set()  # at the last pull
        self.lacks_source = False
        """A node that blocks may have come from has not answered the last ``pull``."""

    async def pull(self, add: Add) -> bool:
        """Passes all new changes to ``add``. Returns False if nodes of several zones cannot tell theirs.

        Each node answers when it has reached this node's epoch, so that no write of an earlier one can follow.
        """
        state, me = self._state, self._state.me.id
        serving = state.ring.vacancies.serving
        self._needed |= {node.id.text: node.zone for node in serving}
        is_serving = me.text in self._serving or any(node.id == me for node in serving)
        # This node may serve one erasure-coded shard of an object, and have another on standby.
        members = [node for node in state.ring.with_disks if node.id != me or is_serving]
        asked = [node for node in members if node.id.text in self._needed or (node.vnodes and not self._positions)]
        answered = await each({node.id.text: partial(self._pull_from, node, add) for node in asked})
        is_first, self._from_now = self._from_now, False
        sources, self._serving = self._serving, {node.id.text for node in serving}
        self.lacks_source = not all(map(answered.get, sources | self._serving))
        needed = [(name, zone) for name, zone in self._needed.items() if name != me.text or is_serving]
        told = [(node.id.text, self._needed.get(node.id.text, node.zone)) for node in asked if answered[node.id.text]]
        return covers(needed, told, redundant=not is_first)  # the first pull must give a position in every record

    async def _pull_from(self, node: Node, add: Add) -> bool:
        name, epoch = node.id.text, self._state.epoch
        while True:
            since, after = self._positions.get(name, (self._since, -1 if self._from_now else 0))
            answer = await self._answer(node, ChangesQuery(self._state.ctime, since, after), epoch)
            if answer is None or "after" not in answer:
                return False
            add(answer["blocks"].items())
            add((oid, WHOLE) for oid in all_oids(answer["objects"]))
            self._needed |= dict(answer["nodes"])
            self._positions[name] = answer["since"], answer["after"]
            if not answer["more"]:
                return True

    async def _answer(self, node: Node, query: ChangesQuery, epoch: int) -> Fields | None:
        """The answer that the node gives in that epoch or a later one; ``None`` if it gives none in time."""
        with anyio.move_on_after(ANSWER_S):
            while any(member.id == node.id for member in self._state.ring.nodes):
                try:
                    if (answer := await self._ask(node.id, query))["epoch"] >= epoch:
                        return answer
                except SheepdogError as error:
                    logger.debug("node=%s has not sent its changes: %s", node.id.text, error)
                await anyio.sleep(RETRY_S)
        return None
