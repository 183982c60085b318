"""Announces a sheep's disks, in a cluster whose vnodes belong to disks.

The record of such a sheep lists its disks with their recorded sizes. When a disk is added, removed, fails or is
reweighted, the sheep announces a new record. Every member then begins an epoch with the new ring, and recovery moves
the objects whose placement has changed. Until that epoch begins, the sheep uses the disks that it has, as it does when
vnodes belong to nodes.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace

import anyio

from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.interfaces import Backend, Spawn
from sheepdog.daemon.state import SheepState
from sheepdog.errors import SheepdogError
from sheepdog.model.node import Node, VnodeMode
from sheepdog.model.ring import node_disk

logger = logging.getLogger(__name__)

RETRY_S = 1.0


def with_disks(node: Node, weights: Mapping[str, int]) -> Node:
    """The record of ``node`` when it has disks with these paths and recorded sizes."""
    return replace(node, disks=tuple(node_disk(*disk) for disk in weights.items()), space=sum(weights.values()))


class DiskList:
    """Keeps the record of this sheep in step with its disks."""

    def __init__(self, state: SheepState, membership: Membership, backend: Backend, spawn: Spawn) -> None:
        self._state = state
        self._membership = membership
        self._backend = backend
        self._spawn = spawn
        self._changes = 0
        self._running = False

    def changed(self) -> None:
        """Announces the current disks soon. It does nothing unless vnodes belong to disks.

        It must be called on the event loop.
        """
        if self._state.mode is not VnodeMode.DISK:
            return
        self._changes += 1
        if not self._running:
            self._running = True
            self._spawn(self._announce)

    async def _announce(self) -> None:
        """Retries until it succeeds, because nothing else would repeat a lost announcement."""
        seen, complained = 0, False
        while seen != self._changes:
            seen = self._changes
            store, me = self._backend.store, self._state.me
            assert store is not None, "a gateway has no disks"
            record = with_disks(me, store.weights())
            if record.shares == me.shares:
                continue  # a size that makes no vnode more or less is not worth an epoch
            try:
                await self._membership.update(record)
                logger.info("announced disks=%d space=%d", len(record.disks), record.space)
                if self._state.formatted:
                    await self._membership.log.write_config()
            except SheepdogError as error:
                if not complained:
                    logger.warning("cannot announce the disks of this sheep, will retry: %s", error)
                complained = True
                seen -= 1
                await anyio.sleep(RETRY_S)
        self._running = False
