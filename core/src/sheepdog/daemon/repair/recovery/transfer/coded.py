"""Computes blocks of an erasure-coded shard from the same blocks of the other shards.

The primary takes no part in making a standby shard, so no write waits. The shards that are read may therefore be from
before and after a write, and the result may be wrong in the blocks of that write. The records of the serving nodes name
these blocks, and ``catch_up`` replaces them before the node serves the shard.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from sheepdog.contracts.redundancy import RedundancyScheme
from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import Buffer, ShardKey
from sheepdog.daemon.data.objects.placement import Placement
from sheepdog.daemon.data.runtime.awaiting import each
from sheepdog.daemon.data.storage.block_sums import INSIDE
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.recovery.decide.answers import LIVE, Found
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.repair.recovery.transfer import fingerprints
from sheepdog.daemon.repair.recovery.transfer.asking import Asker, NotUnderstood
from sheepdog.daemon.repair.recovery.transfer.differences import RUNS_MAX, content_of, runs_of, worth_comparing
from sheepdog.daemon.repair.recovery.transfer.fetch import Finder, ShardQuestion
from sheepdog.daemon.repair.recovery.transfer.patch import Patch, Run, placed
from sheepdog.daemon.repair.recovery.transfer.shard_writer import ShardWriter
from sheepdog.errors import ObjectNotFound, ShardCorrupt
from sheepdog.model.node import NodeId
from sheepdog.wire.results import Result


def shard_from(scheme: RedundancyScheme, parts: Mapping[int, Buffer], index: int) -> Buffer:
    """The shard that belongs to the parts. Where these disagree, those with the lowest indexes count."""
    known = {at: parts[at] for at in sorted(parts)[: scheme.shards_to_read]}
    assert index in known or len(known) == scheme.shards_to_read, "too few shards would decode to garbage"
    return known[index] if index in known else scheme.rebuild(index, known)


def has_fingerprints(placement: Placement) -> bool:
    size, linear = placement.shard_bytes, bool(placement.scheme.field_polynomial)
    return linear and worth_comparing(size) and not size & INSIDE


def blocks_from(
    scheme: RedundancyScheme, parts: Mapping[int, Buffer], index: int, runs: Sequence[Run]
) -> list[tuple[int, Buffer]]:
    """The offset and the data of these runs of a shard. Each part has the same runs, concatenated."""
    return placed(parts[index] if index in parts else shard_from(scheme, parts, index), runs) if runs else []


async def read_parts(
    asker: Asker, oid: int, placement: Placement, sources: Mapping[int, tuple[NodeId, int]], runs: Sequence[Run]
) -> dict[int, Buffer]:
    """The parts for ``blocks_from``. It leaves out the sources (as in ``Found``) that no longer have their version."""

    async def read(node: NodeId, version: int, key: ShardKey) -> Buffer | None:
        if len(runs) <= RUNS_MAX:
            return (await asker.ask_ranges(node, key, placement, version, runs)).content
        answer = await asker.ask(node, key, placement, version)  # that is cheaper than so many requests
        if answer.content is None or answer.version != version or len(answer.content) != placement.shard_bytes:
            return None
        return b"".join(memoryview(answer.content)[begin:end] for begin, end in runs)

    parts = await each({at: partial(read, *source, ShardKey(oid, at)) for at, source in sources.items()})
    return {at: part for at, part in parts.items() if part is not None}


@dataclass(eq=False, repr=False)
class StandbyShards:
    """Makes standby shards. A node that has a stale version reads only the blocks whose ``fingerprints`` differ.

    :param _release: is ``ShardUndo.release``.
    """

    _shared: SharedState
    _shards: Shards
    _executor: Executor
    _writer: ShardWriter
    _finder: Finder
    _release: Callable[[ShardKey], bool]

    async def make(self, key: ShardKey, placement: Placement, stale: int) -> int:
        """Returns the result. With NO_OBJ, the shard is left to the recovery that follows the kept ring.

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
        await self._writer.store_standby(key, made)
        return 0

    async def _whole(self, key: ShardKey, placement: Placement) -> Patch | None:
        if (found := await _ask_enough(self._finder.ask, key, placement, placement.shard_bytes)) is None:
            return None
        content = await self._executor.run(partial(shard_from, placement.scheme, found.parts, key.index))
        return Patch(len(content), [(0, content)], reserved=found.reserved, verified=found.vouched)

    async def _patched(self, key: ShardKey, placement: Placement, stale: int) -> Patch | None:
        """The stale version with its outdated blocks replaced; ``None`` if the whole shard has to be read."""
        finder, scheme, size = self._finder, placement.scheme, placement.shard_bytes
        content = await self._executor.run(partial(content_of, self._shards.store, key, stale))
        found = await _ask_enough(finder.ask_fingerprints, key, placement, fingerprints.length_for(size))
        if found is None or len(content) != size:
            return None
        ours = await self._executor.run(partial(finder.fingerprinter(key.oid, placement).of, content))
        runs = runs_of(fingerprints.differing(ours, shard_from(scheme, found.parts, key.index)), size)
        if len(parts := await read_parts(finder, key.oid, placement, found.sources, runs)) < len(found.sources):
            return None
        blocks = await self._executor.run(partial(blocks_from, scheme, parts, key.index, runs))
        return Patch(size, blocks, base=lambda: content, reserved=found.reserved, verified=found.vouched)


async def _ask_enough(ask: ShardQuestion, key: ShardKey, placement: Placement, length: int) -> Found | None:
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
