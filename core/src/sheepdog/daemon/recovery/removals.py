"""Passes the nodes that the operator has removed to recovery, which then retries the shards that awaited them."""

from __future__ import annotations

from collections.abc import Iterable

from sheepdog.daemon.recovery.recovery import Recovery
from sheepdog.daemon.state import OK, SheepState


def nodes_removed(recovery: Recovery, state: SheepState, addresses: Iterable[str]) -> None:
    """:param addresses: those of all removed nodes."""
    shared = recovery.shared
    before, shared.removed_nodes = shared.removed_nodes, frozenset(addresses)
    if shared.removed_nodes - before and state.status is OK and recovery.status().unfinished:
        recovery.membership_changed(state.ring, False)
