"""Makes a standby shard of an erasure-coded object from the shards of the serving nodes, while guests write to it.

The primary takes no part, so no write waits. The shards that are read may therefore be from before and after a write,
and the result may be wrong in the blocks of that write. The records of the serving nodes name these blocks, and
``catch_up`` replaces them before the node serves the shard.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.objects.placement import Placement
from sheepdog.daemon.recovery.fetch import Finder, Found
from sheepdog.daemon.recovery.patching import shard_from
from sheepdog.daemon.recovery.shard_writer import ShardWriter
from sheepdog.daemon.recovery.shared_state import SharedState
from sheepdog.daemon.recovery.versions import LIVE
from sheepdog.daemon.state import SheepState
from sheepdog.wire.results import Result


@dataclass(eq=False, repr=False)
class StandbyShards:
    """Of one node.

    :param _release: is ``ShardUndo.release``.
    """

    _state: SheepState
    _shared: SharedState
    _finder: Finder
    _writer: ShardWriter
    _executor: Executor
    _release: Callable[[ShardKey], bool]

    async def make(self, key: ShardKey, placement: Placement) -> int:
        """Returns the result. With NO_OBJ, the shard is left to the recovery that follows the layout.

        :raises SheepdogError: a node does not answer, the epoch has changed, or the shard cannot be stored.
        """
        generation, scheme, found = self._shared.generation, placement.scheme, Found()
        if not self._release(key):
            return Result.NO_OBJ
        for index in sorted(placement.positions, key=lambda index: index != key.index):
            node = placement.positions[index]
            answer = await self._finder.ask(node, ShardKey(key.oid, index), placement, LIVE)
            if answer.content is not None and len(answer.content) == placement.shard_bytes:
                found.add(index, node, answer)
            if key.index in found.parts or len(found.parts) == scheme.shards_to_read:
                break
        else:
            return Result.NO_OBJ
        content = await self._executor.run(lambda: shard_from(scheme, found.parts, key.index))
        if self._shared.generation != generation:
            return Result.OLD_NODE_VER
        sparse = self._state.sparse(key.oid, reserve=found.reserved)
        await self._writer.store_standby(key, content, sparse=sparse, vouched=found.vouched)
        return 0
