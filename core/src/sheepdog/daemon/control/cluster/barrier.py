"""Waits until every member has seen what this sheep has seen.

A broadcast is applied by each member in its own time. Before an acknowledged change may be relied on through any
gateway, every member is asked directly whether it has come this far.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

import anyio

from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.transfer import BARRIER, RETRY_S, WAIT_S
from sheepdog.daemon.interfaces import Gateway, PeerCaller
from sheepdog.errors import ClusterUnavailable, RequestError, TransportError
from sheepdog.model.node import NodeId
from sheepdog.wire.header import Request, Response
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

PATIENCE_S = 60.0  # a member that is silent for so long without being declared dead is not waited for
FAILING_S = 10.0  # a failed fence or flush is repeated for so long, in which a node with a failed disk leaves the ring
FAILING_RETRY_S = 0.5


class Barrier:
    """Asks the other members for their position, and answers them."""

    def __init__(self, membership: Membership, peers: PeerCaller, gateway: Gateway, clock: Clock) -> None:
        self._membership = membership
        self._peers = peers
        self._gateway = gateway
        self._clock = clock

    async def wait(self) -> bool:
        """Waits until each member has handled all events that this sheep has, and stored its metadata, or has left.

        Returns False if a member was silent for too long. A caller whose next step relies on the members uses
        ``confirm`` instead.

        :raises ClusterUnavailable: this sheep has not been a member all the time.
        """
        return not await self._silent_members(0)

    async def confirm(self, *, drain_vid: int = 0) -> None:
        """As ``wait``, but never returns without the answer of each member.

        :param drain_vid: also, writes to data objects of this volume that were under way anywhere are complete,
            and durable.
        :raises ClusterUnavailable: also, a member was silent for too long.
        :raises RequestError: a fence or flush keeps failing; the error has its result.
        """
        if silent := await self._silent_members(drain_vid):
            what = "has not finished the volume's writes" if drain_vid else "has not confirmed the change"
            raise ClusterUnavailable(
                f"{min(silent).text} {what} within {PATIENCE_S:.0f} s; see 'dog cluster health', and try again"
            )

    async def _silent_members(self, drain_vid: int) -> list[NodeId]:
        position, term, silent = self._membership.position, self._membership.term, list[NodeId]()

        async def here(step: Callable[[int], Awaitable[int]]) -> int:
            if drain_vid and not silent:
                with anyio.move_on_after(PATIENCE_S):
                    return await self._repeat(step, drain_vid)
                silent.append(self._membership.state.me.id)
            return 0

        async with anyio.create_task_group() as tasks:
            for node in self._membership.other_members():
                tasks.start_soon(self._wait_for, node, position, drain_vid, silent)
            await self._membership.metadata.ensure_stored()
            result = await here(self._gateway.drain)
        if drain_vid:  # a member that has left meanwhile has not answered, and only the next epoch stops its writes
            await self._membership.event_handled()
        result = result or await here(self._gateway.flush)
        if term is None or self._membership.term is not term:  # without a membership, there was no one to wait for
            raise ClusterUnavailable("this sheep left the cluster while it waited for the others")
        if result:
            cause = "has no space left" if result == Result.NO_SPACE else f"answers with result 0x{result:02x}"
            raise RequestError(
                f"the volume's writes cannot be made durable, because a node {cause}; see 'dog cluster health', and "
                "try again",
                result=result,
            )
        return silent

    async def _repeat(self, step: Callable[[int], Awaitable[int]], vid: int) -> int:
        """Runs the step until it succeeds or has been failing for ``FAILING_S``. Returns its last result."""
        result = await step(vid)
        deadline = self._clock.monotonic() + FAILING_S
        while result and self._membership.admitted and self._clock.monotonic() < deadline:
            await anyio.sleep(FAILING_RETRY_S)
            result = await step(vid)
        return result

    async def _wait_for(self, node: NodeId, position: int, drain_vid: int, silent: list[NodeId]) -> None:
        deadline = self._clock.monotonic() + PATIENCE_S
        while node in self._membership.other_members():
            try:
                request = Request(BARRIER, oid=position, cow_oid=drain_vid)
                response = await self._peers.call(node, request)
                if response.result == Result.SUCCESS:
                    return
                if response.result != Result.AGAIN:
                    # It is ending or not serving: it answers no client either until it joins again.
                    logger.debug("node=%s answers a barrier with result=0x%02x", node.text, response.result)
            except TransportError as error:
                logger.debug("cannot query node=%s: %s", node.text, error)
            if self._clock.monotonic() > deadline:
                logger.warning("node=%s did not catch up within %.0f s", node.text, PATIENCE_S)
                silent.append(node)
                return
            await anyio.sleep(RETRY_S)

    async def answer(self, request: Request) -> Response:
        """BARRIER: SUCCESS once this sheep has reached that position, or AGAIN after a while."""
        with anyio.move_on_after(WAIT_S):
            await self._membership.reached(request.oid)
            await self._membership.metadata.ensure_stored()
            if not request.cow_oid or not await self._gateway.drain(request.cow_oid):
                return Response(Result.SUCCESS)
        return Response(Result.AGAIN)
