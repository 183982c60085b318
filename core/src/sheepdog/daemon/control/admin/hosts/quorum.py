"""The commands behind ``dog cluster restore-quorum``. A node serves them in any status, also without a session.

============== ============ =================================================================================
do             more fields  the answer
============== ============ =================================================================================
quorum         present      ``voters`` and ``answers_at`` as ``ClusterDriver.servers`` says, ``admitted``,
                            ``serving``, the node's last ``epoch`` and its ``members``, and the ``gap``: which
                            data may be missing if only the ``present`` nodes are left; ``doubtful``: its
                            lease has expired, but its session has not ended yet; ``abstains``: its server has lost
                            its log
restore-quorum server       nothing; the node calls ``ClusterDriver.restore_quorum``
============== ============ =================================================================================
"""

from __future__ import annotations

import logging

from sheepdog.contracts.cluster import ClusterDriver
from sheepdog.daemon.control.cluster.coverage import find_gap, redundancies
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.interfaces import Backend
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ConfigError, InvalidParameters
from sheepdog.wire import commands

logger = logging.getLogger(__name__)


class Quorum:
    """Answers for one node."""

    def __init__(self, state: SheepState, membership: Membership, driver: ClusterDriver, backend: Backend) -> None:
        self._state = state
        self._membership = membership
        self._driver = driver
        self._backend = backend

    async def describe(self, command: commands.Quorum) -> Fields:
        state, present = self._state, command.present
        try:
            voters, own = await self._driver.servers(state.me)
        except ConfigError:
            if not command.any_driver:
                raise
            voters, own = (), None
        epochs = range(max(1, min(self._backend.recovery.clean_epoch, state.epoch)), state.epoch + 1)
        gap = await find_gap(
            epochs, self._membership.epoch_ring, redundancies(state), lambda node, _: node.text in present
        )
        return {
            "voters": list(voters), "answers_at": own, "admitted": self._membership.admitted, "serving": state.serving,
            "epoch": state.epoch, "members": [node.id.text for node in self._membership.epoch_nodes], "gap": gap,
            "node": state.me.id.text, "exchanging": self._membership.metadata.is_awaited(),
            "doubtful": not state.alive(), "abstains": await self._membership.abstains(),
        }  # fmt: skip

    async def restore(self, command: commands.RestoreQuorum) -> Fields:
        if self._membership.admitted:
            raise InvalidParameters(f"{self._state.me.id.text} is a member of a cluster that has a quorum")
        server = command.server
        await self._driver.restore_quorum(self._state.me, server)
        logger.warning("the operator restores the quorum, with %s as the only voter", server)
        return {}
