"""Records which running hosts a voter may have helped to continue before it was a member.

A Raft voter votes from the moment its sheep begins to join, which can be many seconds before that sheep has stored an
epoch. With this vote, hosts that had lost their quorum begin epochs and acknowledge writes. After an outage in that
time, the voter must not pass for proof that they have not (``resume``). So it asks the members of its last epoch
whether they still run, before each join and until it is admitted, and stores those that do.
"""

from __future__ import annotations

from dataclasses import dataclass

import anyio

from sheepdog.daemon.cluster.generations import Generations
from sheepdog.daemon.cluster.membership import Membership
from sheepdog.daemon.requests.probes import Probes
from sheepdog.daemon.state import SheepState
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.node import NodeId

ASKED_MAX = 16
ANSWER_S = 1.0
LOOK_S = 1.0


@dataclass(eq=False, repr=False)
class Votes:
    """Of one sheep. ``run`` is its background task.

    :param _resumes: the sheep runs with ``--resume-after``. Without that, its cluster waits for all members anyway.
    """

    _state: SheepState
    _membership: Membership
    _generations: Generations
    _probes: Probes
    _resumes: bool

    def __post_init__(self) -> None:
        self._wake = anyio.Event()
        self._state.observe(self._state_changed)

    def _state_changed(self) -> None:
        if self._state.status is ClusterStatus.WAIT:
            self._wake.set()

    async def run(self) -> None:
        """Until cancelled."""
        while self._resumes:
            await anyio.sleep(LOOK_S)
            if self._state.status is not ClusterStatus.WAIT:
                self._wake = anyio.Event()
                await self._wake.wait()
            elif self._membership.admitted:
                await self._generations.tell_votes()
            else:
                await self.look()

    async def look(self) -> None:
        """The hosts that run now are on record, if this sheep is a voter."""
        membership, running = self._membership, list[NodeId]()
        if not self._resumes:
            return

        async def ask(node: NodeId) -> None:
            if await self._probes.runs(node):
                running.append(node)

        with anyio.move_on_after(ANSWER_S):
            async with anyio.create_task_group() as tasks:
                for node in [one.id for one in membership.epoch_nodes if one.id != self._state.me.id][:ASKED_MAX]:
                    tasks.start_soon(ask, node)
        if running and await membership.own_server() != "" and not membership.admitted:
            await self._generations.vote_with(running)
