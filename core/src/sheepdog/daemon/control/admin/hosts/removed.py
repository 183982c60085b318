"""Keeps removed nodes out of the cluster.

A removed node that is running stops. The cluster refuses its directory from then on, unless the operator accepts it,
because it may hold data that the cluster has lost meanwhile. A node with an empty directory may take the address,
and so may a member that changes its own.
"""

from __future__ import annotations

import logging

from sheepdog.daemon.control.cluster.admission import Member
from sheepdog.daemon.control.cluster.host_reports import Report
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.metadata.settings import Settings
from sheepdog.daemon.identity import ACCEPT_FILE
from sheepdog.daemon.interfaces import Lifecycle, Spawn
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError
from sheepdog.model.settings import REMOVED, Change

logger = logging.getLogger(__name__)


class RemovedHosts:
    """Refuses their joins, and stops this node if it is one."""

    def __init__(
        self, state: SheepState, membership: Membership, settings: Settings, lifecycle: Lifecycle, spawn: Spawn
    ) -> None:
        self._state = state
        self._membership = membership
        self._settings = settings
        self._lifecycle = lifecycle
        self._spawn = spawn
        self._stopping = self._clearing = False
        membership.objections.append(self.objection)
        settings.follow(REMOVED, self._changed)
        state.observe(self._check_removed)

    def names(self) -> list[str]:
        return sorted(name.decode("ascii", "replace") for name in self._settings.of(REMOVED))

    def objection(self, member: Member) -> str | None:
        """Why the node must stay out."""
        report = Report.unpack(member.greeting.directory.get("report")) or Report(base="DIRECTORY")
        if (
            member.node.id.text.encode() not in self._settings.of(REMOVED)
            or report.accepted
            or (report.former and report.former.encode() not in self._settings.of(REMOVED))
            or not member.greeting.ctime
        ):
            return None
        return (
            f"{member.node.id.text} was removed from the cluster. Take it out of the host's configuration, or start it "
            f"with an empty directory. To bring it back with its old objects: touch {report.base}/{ACCEPT_FILE}"
        )

    # ---- on the node itself

    def _changed(self, name: bytes | None) -> None:
        me = self._state.me.id.text
        if name == me.encode() and me in self.names() and self._state.settings_complete:
            self._stopping = True
            self._lifecycle.stop(0, "stopping: this sheep was removed from the cluster")
        self._check_removed()

    def _check_removed(self) -> None:
        listed = self._state.me.id.text.encode() in self._settings.of(REMOVED)
        if not listed or not self._state.serving or self._stopping or self._clearing:
            return
        me = next((one for one in self._membership.members() if one.node.id == self._state.me.id), None)
        if me is not None and (why := self.objection(me)):  # it has joined while the cluster waited for members
            self._stopping = True
            self._lifecycle.stop(1, why)
        else:
            self._clearing = True
            self._spawn(self._clear)

    async def _clear(self) -> None:
        """Clears the removal of this address, which this sheep has taken over by joining."""
        try:
            await self._settings.change([Change(REMOVED, self._state.me.id.text.encode(), None)])
        except SheepdogError as error:
            logger.info("this sheep is still listed as removed: %s", error)  # the next change of state tries again
        self._clearing = False
