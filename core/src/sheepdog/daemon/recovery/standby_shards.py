"""Makes a standby shard of an erasure-coded object from the shards of the serving nodes, while guests write to it.

The primary takes no part, so no write waits. The shards that are read may therefore be from before and after a write,
and the result may be wrong in the blocks of that write. The records of the serving nodes name these blocks, and
``catch_up`` replaces them before the node serves the shard.

A node that has a stale version reads only the blocks whose ``fingerprints`` differ.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import Buffer, ShardKey
from sheepdog.daemon.objects.placement import Placement
from sheepdog.daemon.recovery import fingerprints
from sheepdog.daemon.recovery.asking import NotUnderstood
from sheepdog.daemon.recovery.differences import RUNS_MAX, content_of, runs_of
from sheepdog.daemon.recovery.fetch import Ask, Finder, Found
from sheepdog.daemon.recovery.patching import has_fingerprints, shard_from
from sheepdog.daemon.recovery.shard_writer import ShardWriter
from sheepdog.daemon.recovery.shared_state import SharedState
from sheepdog.daemon.recovery.versions import LIVE
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ObjectNotFound, ShardCorrupt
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

    async def make(self, key: ShardKey, placement: Placement, stale: int) -> int:
        """Returns the result. With NO_OBJ, the shard is left to the recovery that follows the layout.

        :param stale: the epoch of this node's newest stale version of the shard, or 0.
        :raises SheepdogError: a node does not answer, the epoch has changed, or the shard cannot be stored.
        """
        generation, made = self._shared.generation, None
        if not self._release(key):
            return Result.NO_OBJ
        if stale and has_fingerprints(placement):
            with suppress(NotUnderstood, ObjectNotFound, ShardCorrupt):
                made = await self._patched(key, placement, stale)
        if (made := made or await self._whole(key, placement)) is None:
            return Result.NO_OBJ
        if self._shared.generation != generation:
            return Result.OLD_NODE_VER
        content, found = made
        sparse = self._state.sparse(key.oid, reserve=found.reserved)
        await self._writer.store_standby(key, content, sparse=sparse, vouched=found.vouched)
        return 0

    async def _whole(self, key: ShardKey, placement: Placement) -> tuple[Buffer, Found] | None:
        if (found := await _ask_enough(self._finder.ask, key, placement, placement.shard_bytes)) is None:
            return None
        return await self._executor.run(partial(shard_from, placement.scheme, found.parts, key.index)), found

    async def _patched(self, key: ShardKey, placement: Placement, stale: int) -> tuple[Buffer, Found] | None:
        """The stale version with its outdated blocks replaced; ``None`` if the whole shard has to be read."""
        finder, scheme, size = self._finder, placement.scheme, placement.shard_bytes
        content = await self._executor.run(partial(content_of, self._writer.shards.store, key, stale))
        found = await _ask_enough(finder.ask_fingerprints, key, placement, fingerprints.length_for(size))
        if found is None or len(content) != size:
            return None
        ours = await self._executor.run(partial(finder.fingerprinter(key.oid, placement).of, content))
        runs = runs_of(fingerprints.differing(ours, shard_from(scheme, found.parts, key.index)), size)
        if len(runs) > RUNS_MAX:
            return None
        if not runs:
            return content, found
        parts: dict[int, Buffer] = {}
        for index, (node, _) in found.sources.items():
            if (part := await finder.ask_ranges(node, ShardKey(key.oid, index), placement, LIVE, runs)) is None:
                return None
            parts[index] = part
        blocks = memoryview(await self._executor.run(partial(shard_from, scheme, parts, key.index)))
        for begin, end in runs:
            content[begin:end], blocks = blocks[: end - begin], blocks[end - begin :]
        return content, found


async def _ask_enough(ask: Ask, key: ShardKey, placement: Placement, length: int) -> Found | None:
    """An answer of that length from the node that serves the shard's index, or else from D other nodes."""
    found = Found()
    for index in sorted(placement.positions, key=lambda index: index != key.index):
        node = placement.positions[index]
        answer = await ask(node, ShardKey(key.oid, index), placement, LIVE)
        if answer.content is not None and len(answer.content) == length:
            found.add(index, node, answer)
        if key.index in found.parts or len(found.parts) == placement.scheme.shards_to_read:
            return found
    return None
