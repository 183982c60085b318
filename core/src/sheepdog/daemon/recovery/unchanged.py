"""Finds out which objects have changed since an epoch, from the ``change_record`` of the nodes."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import anyio

from sheepdog.daemon.cluster.messages import Fields
from sheepdog.daemon.recovery.decide.coverage import covers
from sheepdog.daemon.recovery.groups import Bitmaps, add_to, bitmaps_of
from sheepdog.daemon.recovery.peer_queries import Ask, RecordQuery
from sheepdog.daemon.recovery.shared_state import SharedState
from sheepdog.daemon.runtime.awaiting import each
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError
from sheepdog.model.node import Node, NodeId

logger = logging.getLogger(__name__)

ANSWER_S = 5.0
RETRY_S = 0.02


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
    ask: Ask, shared: SharedState, me: Node, members: Sequence[Node], *, last: int, joined: int, lossy: int
) -> Missed | None:
    """What this node has missed; ``None`` if any of its shards may be outdated.

    :param members: of an epoch between ``last`` and now.
    :param last: the last epoch in which this node was a member.
    :param joined: the epoch in which it is a member again, or 0 before the join. Each node answers only when it has
        reached that epoch, so that no later change can miss this node.
    :param lossy: as ``Progress.lossy``, for the disks that the node has now.
    """
    progress = shared.notes.progress
    since = min(last, progress.retired)  # shards that were not checked against an epoch may have missed its changes
    if not since or lossy >= since:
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
