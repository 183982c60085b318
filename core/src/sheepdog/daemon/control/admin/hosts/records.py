"""The table ``host``: each node records its host name, its id and its role, which stay until it is removed."""

from __future__ import annotations

import logging
import random
from dataclasses import dataclass, replace

from sheepdog.contracts.modules.tables import Table
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.metadata.settings import Settings
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError
from sheepdog.model.hosts import HostRow
from sheepdog.model.node import NodeId
from sheepdog.model.settings import HOST, REMOVED

logger = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class HostRows:
    """Keeps this node's row up to date."""

    _state: SheepState
    _membership: Membership
    _settings: Settings
    _hostname: str
    _rng: random.Random
    _spawn: Spawn

    def __post_init__(self) -> None:
        self._writing = False
        self._table = Table(self._settings, HOST, HostRow, lambda _: self._write_if_due())
        self._settings.follow(REMOVED, lambda _: self._write_if_due())
        self._state.observe(self._write_if_due)

    def of(self, node: NodeId) -> HostRow:
        return self._table.records.get(node.text, HostRow())

    def hostnames(self) -> dict[str, str]:
        """By the ``address:port`` of each node that has not been removed."""
        return {node: row.hostname for node, row in self._table.records.items()}

    def _wanted(self) -> HostRow:
        return replace(self.of(self._state.me.id), hostname=self._hostname, witness=self._membership.witness)

    def _is_due(self) -> bool:
        me, settings = self._state.me.id, self._settings
        if not self._state.serving or me.text.encode() in settings.of(REMOVED):
            return False
        return not self.of(me).id or self.of(me) != self._wanted()

    def _write_if_due(self) -> None:
        if not self._writing and self._is_due():
            self._writing = True
            self._spawn(self._write)

    async def _write(self) -> None:
        try:
            if self._is_due():
                row = replace(self._wanted(), id=self._wanted().id or f"{self._rng.getrandbits(64):016x}")
                await self._settings.change_even_if_full([self._table.change(self._state.me.id.text, row)])
        except SheepdogError as error:
            logger.info("this host is not recorded yet: %s", error)  # the next change of state tries again
        finally:
            self._writing = False
