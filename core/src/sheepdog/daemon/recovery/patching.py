"""Resyncs an erasure-coded object by block, at its primary, while no change of it is running.

The primary searches for the newest shards as for a rebuild, but asks only for their ``fingerprints``. From these it
computes the fingerprints that each node should have. A node that lacks its shard but has a stale version of it gets the
blocks in which that version is wrong. Whatever does not fit this scheme is left to the rebuild of whole shards.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TypeAlias

from sheepdog.contracts.redundancy import RedundancyScheme
from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import Buffer, ShardKey
from sheepdog.daemon.objects.placement import Placement
from sheepdog.daemon.recovery import fingerprints
from sheepdog.daemon.recovery.asking import Answer, NotUnderstood
from sheepdog.daemon.recovery.differences import RUNS_MAX, runs_of, worth_comparing
from sheepdog.daemon.recovery.fetch import Finder, Found
from sheepdog.daemon.recovery.standing import Standing
from sheepdog.daemon.recovery.wanted import Wanted
from sheepdog.daemon.runtime.awaiting import each
from sheepdog.daemon.storage.block_sums import BLOCK_BYTES, INSIDE
from sheepdog.wire.without_zeros import Held

Patches: TypeAlias = dict[int, Held]
"""By shard index: the blocks that turn the stale version into the right shard."""


def shard_from(scheme: RedundancyScheme, parts: Mapping[int, Buffer], index: int) -> Buffer:
    """The shard that belongs to the parts. Where these disagree, those with the lowest indexes count."""
    known = {at: parts[at] for at in sorted(parts)[: scheme.shards_to_read]}
    return known[index] if index in known else scheme.rebuild(index, known)


class Patcher:
    """Of one sheep."""

    def __init__(self, finder: Finder, standing: Standing, wanted: Wanted, executor: Executor) -> None:
        self._finder = finder
        self._standing = standing
        self._wanted = wanted
        self._executor = executor

    async def plan(self, oid: int, placement: Placement, there: Mapping[int, Answer]) -> Patches | None:
        """What the nodes without a live shard need; ``None`` if whole shards have to be rebuilt.

        :param there: what each node has answered when it was asked for its live shard.
        :raises SheepdogError: a node does not answer, or the epoch has changed.
        """
        size = placement.shard_bytes
        if not (fingerprints.AVAILABLE and placement.scheme.field_polynomial and worth_comparing(size)):
            return None
        versions = {index: answer.version for index, answer in there.items()}
        stale = [index for index, answer in there.items() if answer.content is None]
        if size & INSIDE or not all(versions[index] for index in stale):
            return None
        if any(one.corrupt or one.reserved for one in there.values()):
            return None
        try:
            return await self._plan(oid, placement, versions, stale)
        except NotUnderstood:
            return None

    async def _plan(
        self, oid: int, placement: Placement, versions: Mapping[int, int], stale: list[int]
    ) -> Patches | None:
        scheme, ask = placement.scheme, self._finder.ask_fingerprints
        asked = {
            index: partial(ask, placement.holders[index], ShardKey(oid, index), placement, version)
            for index, version in versions.items()
        }
        answers = await each(asked)
        have = {index: answer.content for index, answer in answers.items() if answer.content is not None}
        if any(index not in have or answers[index].version != versions[index] for index in versions):
            return None
        found = Found()
        for index in sorted(have.keys() - stale):
            found.add(index, placement.holders[index], answers[index])
        if len(found.parts) < scheme.shards_to_read:
            gathered, skip_own = self._standing.progress.gathered, placement.index in stale
            found = await self._finder.find(oid, placement, scheme.shards_to_read, gathered, skip_own=skip_own, ask=ask)
            if len(found.parts) < scheme.shards_to_read or not await self._wanted.again(oid, found.version):
                return None
        right = {index: shard_from(scheme, found.parts, index) for index in have}
        wrong = {index: fingerprints.differing(have[index], right[index]) for index in have}
        if any(wrong[index] for index in have if index not in stale):
            return None
        if found.reserved or any(answer.reserved for answer in answers.values()):
            return None  # the reservation takes the whole shard anyway
        blocks = sorted({block for index in stale for block in wrong[index]})
        computed = await self._blocks(oid, placement, found, blocks, {index: right[index] for index in stale})
        if computed is None:
            return None
        size = placement.shard_bytes
        return {
            index: Held(size, size, [(block << 12, computed[index][block]) for block in wrong[index]])
            for index in stale
        }

    async def _blocks(
        self, oid: int, placement: Placement, found: Found, blocks: list[int], right: Mapping[int, Buffer]
    ) -> dict[int, dict[int, Buffer]] | None:
        """These blocks of each shard in ``right``, checked by its fingerprints; ``None`` if that fails."""
        scheme, size = placement.scheme, placement.shard_bytes
        runs = runs_of(blocks, size)
        if not blocks or len(runs) > RUNS_MAX:
            return None if blocks else {}
        sources = sorted(found.sources.items())[: scheme.shards_to_read]
        read = self._finder.ask_ranges
        parts = await each(
            {at: partial(read, node, ShardKey(oid, at), placement, version, runs) for at, (node, version) in sources}
        )
        data = {index: part for index, part in parts.items() if part is not None}
        printer = self._finder.fingerprinter(oid, placement)

        def compute() -> dict[int, dict[int, Buffer]] | None:
            computed: dict[int, dict[int, Buffer]] = {}
            for index, prints in right.items():
                view = memoryview(shard_from(scheme, data, index))
                if printer.of(view) != b"".join(fingerprints.within(prints, *run) for run in runs):
                    return None
                computed[index] = {block: view[n << 12 :][:BLOCK_BYTES] for n, block in enumerate(blocks)}
            return computed

        return await self._executor.run(compute) if len(data) == len(parts) else None
