"""Finds the clients that have a volume open anywhere in the cluster.

Each sheep knows the clients of its own front ends and asks the other sheep for theirs. Clients of the classic protocol
are known only by their locks, in clusters that have locks. A host to which the volume is attached counts as a user.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import anyio
import cbor2

from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.metadata.settings import Settings
from sheepdog.daemon.interfaces import PeerCaller
from sheepdog.daemon.state import SheepState
from sheepdog.errors import TransportError, VdiLocked
from sheepdog.model.node import NodeId
from sheepdog.wire.extensions import VOLUME_USERS
from sheepdog.wire.header import Request, Response
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

ANSWER_S = 5.0  # a member that is silent for longer is ignored
NAMED_MAX = 16  # per sheep, so that an answer is short


@dataclass(eq=False, repr=False)
class Users:
    """Asks the other sheep for their clients, and answers them.

    :param _here: names the clients that have a volume open through this sheep.
    """

    _state: SheepState
    _membership: Membership
    _settings: Settings
    _peers: PeerCaller
    _here: Callable[[int], Sequence[str]]

    async def of(self, vid: int, *, locks: bool = True) -> list[str]:
        """Who has the volume open or attached.

        :param locks: the sheep that holds its lock counts, too.
        """
        found = {self._state.me.id: list(self._here(vid))}
        async with anyio.create_task_group() as tasks:
            for node in self._membership.other_members():
                tasks.start_soon(self._ask, node, vid, found)
        known = self._state.vdis.get(vid)
        if locks and known is not None:
            for node in known.lock_owners:
                if not found.get(node):
                    found[node] = ["its lock owner"]
        users = [f"{user} at node {node.text}" for node in sorted(found, key=NodeId.pack) for user in found[node]]
        if known is not None and not known.snapshot:
            await self._settings.complete()
            users += [f"the attached host {host}" for host in sorted(self._state.writers.get(known.name, ()))]
        return users

    async def elsewhere(self, vid: int) -> bool:
        """Whether a client may have the volume open through another sheep: one that does not answer counts as well."""
        found: dict[NodeId, list[str]] = {}
        others = self._membership.other_members()
        async with anyio.create_task_group() as tasks:
            for node in others:
                tasks.start_soon(self._ask, node, vid, found)
        return any(found.get(node, True) for node in others)

    async def refuse(self, vid: int, *, locks: bool = True) -> None:
        """Checks that no client has the volume open.

        :raises VdiLocked: one has; the message names it.
        """
        users = await self.of(vid, locks=locks)
        if users:
            raise VdiLocked("it is in use by " + ", ".join(users))

    async def _ask(self, node: NodeId, vid: int, found: dict[NodeId, list[str]]) -> None:
        with anyio.move_on_after(ANSWER_S):
            try:
                response = await self._peers.call(node, Request(VOLUME_USERS, oid=vid))
                if response.result == Result.SUCCESS:
                    found[node] = [str(user) for user in cbor2.loads(response.body)]
            except (TransportError, ValueError, TypeError) as error:
                logger.info("node=%s did not report which clients have vid=%x open: %s", node.text, vid, error)

    async def answer(self, request: Request) -> Response:
        """VOLUME_USERS."""
        return Response(body=cbor2.dumps(list(self._here(request.oid))[:NAMED_MAX]))
