"""Maintenance of hosts: a setting that makes recovery wait for them (``recovery.run.deferral``), and its expiry.

A member that sees the setting being made counts the duration on its monotonic clock, so wall clocks do not matter. One
that learns of it later has only the wall clock. It stops waiting when that says so, but it ends the maintenance for the
whole cluster only if it is the oldest member, which means that no better informed one is left.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from dataclasses import dataclass
from math import ceil

import anyio

from sheepdog.api import InvalidParameters, Node, NodeId, SheepdogError, plural
from sheepdog.modules import (
    Awaited,
    Maintenance,
    ModuleContext,
    Survey,
    host_rules,
    node_names,
    unsafe,
)
from sheepdog_module_hosts.tables import HostTables

logger = logging.getLogger(__name__)

POLL_S = 1.0


@dataclass(frozen=True, slots=True)
class _Entry:
    """:param witnessed: this sheep saw the setting being made."""

    awaited: Awaited
    version: int
    witnessed: bool


class HostMaintenance:
    """The nodes that are in maintenance, as one sheep knows them."""

    def __init__(self, context: ModuleContext, tables: HostTables) -> None:
        self._context = context
        self._state = context.state
        self._settings = context.tables
        self._table = tables.maintenance
        self._surveyor = context.hosts
        self._member = context.member
        self._clock = context.services.clock
        self._entries: dict[bytes, _Entry] = {}
        self._watching = False
        self._table.follow(self._changed)

    def nodes(self) -> dict[NodeId, Node]:
        """The nodes in maintenance, with their records from when it began."""
        return {entry.awaited.node.id: entry.awaited.node for entry in self._entries.values()}

    def left_s(self) -> dict[str, int]:
        """The seconds until each one's maintenance expires, at least 1 for as long as the setting exists."""
        now_s = self._clock.monotonic()
        awaited = (entry.awaited for entry in self._entries.values())
        return {one.node.id.text: max(ceil(one.until_s - now_s), 1) for one in awaited}

    async def begin(self, nodes: Collection[Node], duration_s: int) -> None:
        """Puts the nodes into maintenance for that long from now. The caller holds the cluster-wide lock.

        :raises RequestError: HALT, the cluster cannot do without them and the others that are in maintenance.
        :raises InvalidParameters: the duration is too long.
        """
        if duration_s > host_rules.MAINTENANCE_MAX_S:
            raise InvalidParameters(
                f"maintenance lasts at most {host_rules.MAINTENANCE_MAX_S // 3600} h; "
                "repeat the command in time to extend it"
            )
        await self.check(nodes)
        began = int(self._clock.time())
        await self._settings.change(
            [self._table.change(node.id.text.encode(), Maintenance(node, began, duration_s)) for node in nodes]
        )
        logger.info("maintenance of %s begins, for %d s", node_names(nodes), duration_s)

    async def end(self, nodes: Collection[Node]) -> None:
        """Ends the maintenance of the nodes. Recovery no longer waits for those that are absent."""
        await self._settings.change([self._table.change(node.id.text.encode(), None) for node in nodes])

    async def check(self, nodes: Collection[Node]) -> None:
        """:raises RequestError: as ``begin``."""
        planned = self.nodes()
        present = {node.id for node in self._state.ring.nodes}
        if all(node.id not in present for node in nodes):
            return  # the host is down already, so the command takes nothing away
        survey = await self._surveyor.counted_survey()
        gone = {*planned, *(node.id for node in nodes)}
        obstacle = await self._surveyor.data_obstacle(survey, gone) or _quorum_obstacle(survey, gone)
        self._surveyor.check_unchanged(survey)
        if obstacle is not None:
            others = [node for node in planned.values() if all(node.id != own.id for own in nodes)]
            advice = f"End the maintenance of {node_names(others)} first" if others else "See 'dog cluster health'"
            raise unsafe(f"the cluster cannot do without {node_names(nodes)} now: {obstacle}. {advice}")

    # ---- following the setting

    def _changed(self, name: bytes | None) -> None:
        # After a total outage, settings also change when the members bring in those that they have stored.
        witnessed = name is not None and self._state.settings_complete
        before, self._entries = self._entries, {}
        for key, setting in self._table.rows.items():
            if key in before and before[key].version == setting.version:
                self._entries[key] = before[key]
            elif (found := self._table.get(key)) is not None:
                left_s = found.duration_s if witnessed else found.left_s(self._clock.time())
                awaited = Awaited(found.node, self._clock.monotonic() + left_s)
                self._entries[key] = _Entry(awaited, setting.version, witnessed)
        ended = name.decode("ascii", "replace") if name is not None and witnessed and name not in self._entries else ""
        self._member.await_nodes([entry.awaited for entry in self._entries.values()], ended)
        if self._entries and not self._watching:
            self._watching = True
            self._context.spawn(self._watch)

    async def _watch(self) -> None:
        while self._entries:
            await anyio.sleep(POLL_S)
            now_s = self._clock.monotonic()
            expired = [
                self._table.change(name, None, entry.version)  # not if an operator has just extended it
                for name, entry in self._entries.items()
                if entry.awaited.until_s <= now_s and (entry.witnessed or self._member.oldest)
            ]
            if expired and self._state.serving:
                try:
                    await self._settings.change(expired)
                    logger.warning("the maintenance of %s has expired", ", ".join(one.name.decode() for one in expired))
                except SheepdogError as error:
                    logger.debug("the maintenance was not ended by this sheep: %s", error)
        self._watching = False


def _quorum_obstacle(survey: Survey, gone: Collection[NodeId]) -> str | None:
    """Why the cluster would stop without these members. Only the Raft driver reports its voters."""
    voters = survey.voters
    left = len(set(voters).intersection(survey.raft_addresses(gone)))
    if voters and 2 * left <= len(voters):
        return f"only {left} of {plural(len(voters), 'raft voter')} would be left, and the cluster needs a majority"
    return None
