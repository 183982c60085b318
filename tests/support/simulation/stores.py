"""The stores of simulated nodes."""

from __future__ import annotations

from tests.support.fakes.store import MemoryStore

from sheepdog.contracts.store import ShardKey
from sheepdog.contracts.store_interfaces import BlockSharing


class SimulatedStore(MemoryStore, BlockSharing):
    """A memory store that claims to share blocks, so that the clones of a thin cluster get overlays."""

    def can_share(self, key: ShardKey, source: ShardKey) -> bool:
        return False
