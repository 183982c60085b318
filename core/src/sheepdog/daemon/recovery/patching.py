"""Resyncs an erasure-coded object by block, at its primary, while no change of it is running.

The primary searches for the newest shards as for a rebuild, but asks only for their ``fingerprints``. From these it
computes the fingerprints that each node should have. A node that lacks its shard gets the blocks in which its base is
wrong (``patch_bases``). Whatever does not fit this scheme is left to the rebuild of whole shards.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import TypeAlias

from sheepdog.contracts.redundancy import RedundancyScheme
from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import Buffer, ShardKey
from sheepdog.daemon.objects.placement import Placement
from sheepdog.daemon.recovery import fingerprints
from sheepdog.daemon.recovery.asking import Answer, NotUnderstood
from sheepdog.daemon.recovery.batches import Batches
from sheepdog.daemon.recovery.differences import RUNS_MAX, runs_of, worth_comparing
from sheepdog.daemon.recovery.fetch import Finder, Found
from sheepdog.daemon.recovery.patch_bases import RELATIVE, Relative, for_relative
from sheepdog.daemon.recovery.reference_checker import ReferenceChecker
from sheepdog.daemon.recovery.shared_state import SharedState
from sheepdog.daemon.recovery.versions import LIVE
from sheepdog.daemon.runtime.awaiting import each
from sheepdog.daemon.storage.block_sums import BLOCK_BYTES, INSIDE
from sheepdog.errors import SheepdogError
from sheepdog.model.node import NodeId
from sheepdog.wire.without_zeros import Held, pack

Patches: TypeAlias = dict[int, tuple[int, bytes]]
"""By shard index: the base, and the patch that turns it into the right shard."""


def shard_from(scheme: RedundancyScheme, parts: Mapping[int, Buffer], index: int) -> Buffer:
    """The shard that belongs to the parts. Where these disagree, those with the lowest indexes count."""
    known = {at: parts[at] for at in sorted(parts)[: scheme.shards_to_read]}
    assert index in known or len(known) == scheme.shards_to_read, "too few shards would decode to garbage"
    return known[index] if index in known else scheme.rebuild(index, known)


def has_fingerprints(placement: Placement) -> bool:
    size, linear = placement.shard_bytes, bool(placement.scheme.field_polynomial)
    return fingerprints.AVAILABLE and linear and worth_comparing(size) and not size & INSIDE


class _SourceMoved(Exception):
    """A node has marked its shard stale since it gave the fingerprints, so the shard has another version now."""


class Patcher:
    """Computes the patches for the objects of which this node is the primary."""

    def __init__(
        self,
        finder: Finder,
        shared: SharedState,
        references: ReferenceChecker,
        executor: Executor,
        batches: Batches | None,
    ) -> None:
        self._batches = batches
        self._finder = finder
        self._shared = shared
        self._references = references
        self._executor = executor

    async def plan(self, oid: int, placement: Placement, there: Mapping[int, Answer]) -> Patches | None:
        """The patches for the nodes without a live shard; ``None`` if whole shards have to be rebuilt.

        :param there: what each node has answered when it was asked for its live shard.
        :raises SheepdogError: a node does not answer, or the epoch has changed.
        """
        if not has_fingerprints(placement):
            return None
        versions = {index: answer.version for index, answer in there.items() if answer.version}
        stale = [index for index, answer in there.items() if answer.content is None]
        if any(one.corrupt or one.reserved for one in there.values()):
            return None
        relatives = await self._relatives(oid, placement, [index for index in stale if index not in versions])
        if relatives is None:
            return None
        for _ in range(placement.scheme.shards_to_read + 1):  # each source moves at most once
            try:
                return await self._plan(oid, placement, versions, stale, relatives)
            except _SourceMoved:
                continue
            except NotUnderstood:
                break
        return None

    async def disagree(self, oid: int, placement: Placement) -> bool:
        """Whether the fingerprints show that the live shards do not fit together, as they do during a write, too."""
        if not has_fingerprints(placement) or self._shared.needs_resync(oid):
            return False
        ask, scheme = self._finder.ask_fingerprints, placement.scheme
        asked = {at: partial(ask, node, ShardKey(oid, at), placement, LIVE) for at, node in placement.positions.items()}
        try:
            have = {at: one.content for at, one in (await each(asked)).items() if one.content is not None}
        except SheepdogError:
            return False
        spare = sorted(have)[scheme.shards_to_read :]
        return any(fingerprints.differing(have[at], shard_from(scheme, have, at)) for at in spare)

    async def _relatives(self, oid: int, placement: Placement, indexes: list[int]) -> dict[int, Relative] | None:
        """The bases of the nodes that have no version of their shards; ``None`` unless each names one."""
        if self._batches is None:
            return None if indexes else {}
        ask, field = self._batches.relative, placement.scheme.field_polynomial
        answers = await each({at: partial(ask, placement.positions[at], ShardKey(oid, at), field) for at in indexes})
        length = fingerprints.length_for(placement.shard_bytes)
        found = {at: one for at, one in answers.items() if one and len(one.fingerprints) == (length if one.oid else 0)}
        return found if len(found) == len(indexes) else None

    async def _plan(
        self,
        oid: int,
        placement: Placement,
        versions: Mapping[int, int],
        stale: list[int],
        relatives: Mapping[int, Relative],
    ) -> Patches | None:
        scheme, ask = placement.scheme, self._finder.ask_fingerprints
        asked = {
            index: partial(ask, placement.positions[index], ShardKey(oid, index), placement, version)
            for index, version in versions.items()
        }
        answers = await each(asked)
        have = {index: answer.content for index, answer in answers.items() if answer.content is not None}
        if any(index not in have or answers[index].version != versions[index] for index in versions):
            return None
        size, found = placement.shard_bytes, Found()
        have |= {index: one.fingerprints or bytes(fingerprints.length_for(size)) for index, one in relatives.items()}
        for index in sorted(have.keys() - stale):
            found.add(index, placement.positions[index], answers[index])
        if len(found.parts) < scheme.shards_to_read:
            clean_epoch, skip_own = self._shared.progress.clean_epoch, placement.index in stale
            found = await self._finder.find(
                oid, placement, scheme.shards_to_read, clean_epoch, skip_own=skip_own, ask=ask
            )
            if len(found.parts) < scheme.shards_to_read or not await self._references.again(oid, found.version):
                return None
        right = {index: shard_from(scheme, found.parts, index) for index in have}
        wrong = {index: fingerprints.differing(have[index], right[index]) for index in have}
        if any(wrong[index] for index in have if index not in stale):
            return None
        if found.reserved or any(answer.reserved for answer in answers.values()):
            return None  # the reservation takes the whole shard anyway
        blocks = sorted({block for index in stale for block in wrong[index]})
        if relatives and len(blocks) << 12 > size // 2:
            return None  # whole shards cost less CPU, and hardly more traffic
        computed = await self._blocks(oid, placement, found, blocks, {index: right[index] for index in stale})
        if computed is None:
            return None

        def patch(index: int) -> tuple[int, bytes]:
            extents = Held(size, size, [(block << 12, computed[index][block]) for block in wrong[index]])
            if index in relatives:
                return RELATIVE, for_relative(relatives[index], scheme.field_polynomial, extents)
            return versions[index], pack(extents)

        return {index: patch(index) for index in stale}

    async def _blocks(
        self, oid: int, placement: Placement, found: Found, blocks: list[int], right: Mapping[int, Buffer]
    ) -> dict[int, dict[int, Buffer]] | None:
        """These blocks of each shard in ``right``, checked by its fingerprints; ``None`` if that fails.

        :raises _SourceMoved: a shard that was live cannot be read as such any more.
        """
        scheme, size = placement.scheme, placement.shard_bytes
        runs = runs_of(blocks, size)
        if not blocks:
            return {}
        sources = sorted(found.sources.items())[: scheme.shards_to_read]
        read = self._finder.ask_ranges if len(runs) <= RUNS_MAX else self._ranges_of_whole
        parts = await each(
            {at: partial(read, node, ShardKey(oid, at), placement, version, runs) for at, (node, version) in sources}
        )
        if any(parts[at] is None and version == LIVE for at, (_, version) in sources):
            raise _SourceMoved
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

    async def _ranges_of_whole(
        self, node: NodeId, key: ShardKey, placement: Placement, version: int, runs: Sequence[tuple[int, int]]
    ) -> Buffer | None:
        """As ``Finder.ask_ranges``, for so many ranges that it is cheaper to fetch all that the shard stores."""
        answer = await self._finder.ask(node, key, placement, version)
        if answer.content is None or answer.version != version or len(answer.content) != placement.shard_bytes:
            return None
        content = memoryview(answer.content)
        return b"".join(content[begin:end] for begin, end in runs)
