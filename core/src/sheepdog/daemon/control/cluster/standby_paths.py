"""Checks the paths that carry no request of a guest, so that a broken one is known before a host fails.

A witness probes its data path to each member in both directions. It only reports what it finds: ``connectivity`` acts
when a request needs the path. The cluster driver reports the connections between its own servers.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import Any

import anyio

from sheepdog.contracts.services import Clock
from sheepdog.daemon.data.requests.probes import Probes
from sheepdog.daemon.data.runtime.awaiting import each
from sheepdog.daemon.state import OK, SheepState
from sheepdog.model.node import NodeId

logger = logging.getLogger(__name__)

PERIOD_S = 10.0  # longer than the default detection time, so that a dead host is no member at the second probe
CONNECTED_S = 15.0  # after a sheep has begun to serve, all others have had time to connect to it


class StandbyPaths:
    """The paths of one sheep. ``run`` is the background task of a witness."""

    def __init__(self, state: SheepState, probes: Probes, clock: Clock) -> None:
        self._state = state
        self._probes = probes
        self._clock = clock
        self._broken: set[NodeId] = set()
        self._suspects: set[NodeId] = set()  # their last probe has failed
        self._serving_since_s: float | None = None
        state.observe(self._state_changed)

    def _state_changed(self) -> None:
        members = {node.id for node in self._state.members} if self._state.status is OK else set()
        self._broken &= members
        self._suspects &= members
        if not members:
            self._serving_since_s = None
        elif self._serving_since_s is None:
            self._serving_since_s = self._clock.monotonic()

    def facts(self) -> dict[str, Any]:  # Any: what CBOR carries
        """For ``model.path_health``."""
        since_s = self._serving_since_s
        established = since_s is not None and self._clock.monotonic() - since_s > CONNECTED_S
        return {"broken_paths": [node.text for node in sorted(self._broken)], "established": established}

    async def run(self) -> None:
        """Probes until cancelled."""
        state = self._state
        while True:
            await anyio.sleep(PERIOD_S)
            others = [node.id for node in state.members if node.id != state.me.id and state.status is OK]
            contacts = await each({node: partial(self._probes.contact, node) for node in others})
            failed = {node for node, contact in contacts.items() if contact is None or not contact.reaches_us}
            for node in sorted(failed & self._suspects - self._broken):
                logger.warning("the data path between this witness and node=%s is broken", node.text)
            self._broken, self._suspects = failed & self._suspects, failed
            self._state_changed()
