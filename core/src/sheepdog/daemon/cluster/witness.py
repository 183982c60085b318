"""Makes sure that a witness of release 1.3 knows which storage host has the newest data.

When all storage but one zone is gone, no write passes a second host any more. After an outage, such a witness knows of
that epoch only from its own epoch log, so the epoch begins only when the witness has stored it. Later releases ask the
voters (``resume``), and need no data path for that.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import anyio

from sheepdog.daemon.cluster.epoch_log import EpochLog
from sheepdog.model.node import NodeId
from sheepdog.model.ring import Ring

ANSWER_S = 1.0
ASK_S = 0.01


async def witnessed(
    log: EpochLog, epoch: int, before: Ring, ring: Ring, witnesses: Callable[[], Sequence[NodeId]]
) -> None:
    """Returns when the epoch may begin.

    :param witnesses: those that are members, and of which no ``Left`` has arrived.
    """
    confirmed, pause_s = set[NodeId](), ASK_S
    while ring.zones == 1 < before.zones and (awaited := [node for node in witnesses() if node not in confirmed]):
        with anyio.move_on_after(ANSWER_S):
            record = await log.fetch(awaited[:1], epoch)
            if record is not None and [node.id for node in record.nodes] == [node.id for node in ring.nodes]:
                confirmed.add(awaited[0])
                continue
        await anyio.sleep(pause_s)
        pause_s = min(2 * pause_s, ANSWER_S / 4)
