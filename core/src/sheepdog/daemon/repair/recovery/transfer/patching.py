"""Resyncs an erasure-coded object by block, at its primary, while no change of it is running.

The primary searches for the newest shards as for a rebuild, but asks only for their ``fingerprints``. From these it
computes the fingerprints that each node should have. A node that lacks its shard gets the blocks in which its base is
wrong (``patch``). Whatever does not fit this scheme is left to the rebuild of whole shards.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias

from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.objects.placement import Placement
from sheepdog.daemon.data.runtime.awaiting import each
from sheepdog.daemon.repair.recovery.decide.answers import LIVE, Answer, Found
from sheepdog.daemon.repair.recovery.reference_checker import ReferenceChecker
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.repair.recovery.transfer import fingerprints
from sheepdog.daemon.repair.recovery.transfer.asking import NotUnderstood
from sheepdog.daemon.repair.recovery.transfer.batches import Batches
from sheepdog.daemon.repair.recovery.transfer.coded import blocks_from, has_fingerprints, read_parts, shard_from
from sheepdog.daemon.repair.recovery.transfer.differences import runs_of
from sheepdog.daemon.repair.recovery.transfer.fetch import Finder
from sheepdog.daemon.repair.recovery.transfer.patch import RELATIVE, Relative, for_relative
from sheepdog.errors import SheepdogError
from sheepdog.wire.without_zeros import Held, pack

Patches: TypeAlias = dict[int, tuple[int, bytes]]
"""By shard index: the base, and the patch that turns it into the right shard."""


class _SourceMoved(Exception):
    """A node has marked its shard stale since it gave the fingerprints, so the shard has another version now."""


@dataclass(eq=False, repr=False)
class Patcher:
    """Computes the patches for the objects of which this node is the primary."""

    _shared: SharedState
    _executor: Executor
    _finder: Finder
    _references: ReferenceChecker
    _batches: Batches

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
            found = await self._finder.find(
                oid, placement, scheme.shards_to_read, skip_own=placement.index in stale, ask=ask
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
        runs, sources = runs_of(blocks, size), dict(sorted(found.sources.items())[: scheme.shards_to_read])
        parts = await read_parts(self._finder, oid, placement, sources, runs)
        if any(at not in parts and version == LIVE for at, (_, version) in sources.items()):
            raise _SourceMoved
        printer = self._finder.fingerprinter(oid, placement)

        def pack_all() -> Patches | None:
            """``None`` if the computed blocks do not have the right fingerprints."""
            patches: Patches = {}
            for index in stale:
                computed = dict(blocks_from(scheme, parts, index, [(one << 12, one + 1 << 12) for one in blocks]))
                expected = b"".join(fingerprints.within(right[index], *run) for run in runs)
                if blocks and printer.of(b"".join(computed.values())) != expected:
                    return None
                extents = Held(size, size, [(block << 12, computed[block << 12]) for block in wrong[index]])
                if index in relatives:
                    patches[index] = RELATIVE, for_relative(relatives[index], scheme.field_polynomial, extents)
                else:
                    patches[index] = versions[index], pack(extents)
            return patches

        if len(parts) < len(sources):
            return None
        return await self._executor.run(pack_all) if blocks else pack_all()
