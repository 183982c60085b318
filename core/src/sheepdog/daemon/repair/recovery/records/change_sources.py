"""Asks the nodes which objects or blocks have changed, and knows whether their answers cover every change."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple, TypeAlias

import anyio

from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.data.runtime.awaiting import each
from sheepdog.daemon.repair.recovery.decide.coverage import covers
from sheepdog.daemon.repair.recovery.peer_queries import Ask, ChangesQuery, RecordQuery
from sheepdog.daemon.repair.recovery.records.block_record import WHOLE
from sheepdog.daemon.repair.recovery.records.groups import Bitmaps, add_to, all_oids, bitmaps_of
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError
from sheepdog.model.node import Node, NodeId

logger = logging.getLogger(__name__)

ANSWER_S = 5.0
RETRY_S = 0.02
Add: TypeAlias = Callable[[Iterable[tuple[int, int]]], None]  # takes oids with their bitmaps of blocks


class Missed(NamedTuple):
    """What an absent node has missed.

    :param changed: the objects of which its live shard may be outdated.
    :param since: they have changed after this epoch.
    :param zones: of the kept ring under which it catches up before it serves; 0 if it serves at once.
    :param is_coded: that kept ring applies to an erasure code.
    """

    changed: Bitmaps
    since: int
    zones: int
    is_coded: bool


async def changed_in_absence(
    ask: Ask, shared: SharedState, me: Node, members: Sequence[Node], *, last: int, joined: int
) -> Missed | None:
    """What this node has missed; ``None`` if any of its shards may be outdated.

    :param members: of an epoch between ``last`` and now.
    :param last: the last epoch in which this node was a member.
    :param joined: the epoch in which it is a member again, or 0 before the join. Each node answers only when it has
        reached that epoch, so that no later change can miss this node.
    """
    progress = shared.notes.progress
    since = min(last, progress.retired)  # shards that were not checked against an epoch may have missed its changes
    if not since or progress.lost >= since:  # an absent disk does not affect the others
        return None
    others = [node for node in members if node.vnodes and node.zone != me.zone]

    async def record_of(node: NodeId) -> Fields:
        while True:
            answer = await ask(node, RecordQuery(progress.ctime, since))
            if "changed" not in answer or answer["epoch"] >= joined:
                return answer
            await anyio.sleep(RETRY_S)

    answers: dict[NodeId, Fields] = {}
    with anyio.move_on_after(ANSWER_S):
        try:
            answers = await each({node.id: partial(record_of, node.id) for node in others})
        except SheepdogError as error:
            logger.debug("a node has not sent its record of changes: %s", error)
    own, asked = (me.id.text, me.zone), [(node.id.text, node.zone) for node in others]
    if not answers or not all(
        "changed" in one and own in map(tuple, one["nodes"])  # otherwise this node has another address or zone now
        and covers(one["nodes"], asked, redundant=one["redundant"], idle=own if since == last else None)
        for one in answers.values()
    ):  # fmt: skip
        return None
    changed = bitmaps_of([*shared.notes.recall(), *shared.divergent.recent()])  # only this node may have these writes
    for answer in answers.values():
        add_to(changed, answer["changed"])
    zones = min(answer.get("standby", 0) for answer in answers.values())
    return Missed(changed, since, zones, all(answer.get("coded") for answer in answers.values()))


async def changed_since(ask: Ask, state: SheepState, since: int) -> Bitmaps | None:
    """As ``changed_in_absence``, for the shards that a node which has stayed a member handed over after ``since``."""
    query, epoch = RecordQuery(state.ctime, since), state.epoch
    try:
        answers = await each({(one.id.text, one.zone): partial(ask, one.id, query) for one in state.ring.storage})
    except SheepdogError:
        return None
    complete = {node: one for node, one in answers.items() if "changed" in one and one["epoch"] == epoch}
    own = complete.get((state.me.id.text, state.me.zone))
    if own is None or not covers(own["nodes"], complete, redundant=own["redundant"]):
        return None
    changed: Bitmaps = {}
    for answer in complete.values():
        add_to(changed, answer["changed"])
    return changed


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
