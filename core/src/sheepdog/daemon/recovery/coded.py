"""Computes blocks of an erasure-coded shard from the same blocks of the other shards."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from sheepdog.contracts.redundancy import RedundancyScheme
from sheepdog.contracts.store import Buffer, ShardKey
from sheepdog.daemon.objects.placement import Placement
from sheepdog.daemon.recovery import fingerprints
from sheepdog.daemon.recovery.asking import Asker
from sheepdog.daemon.recovery.differences import RUNS_MAX, worth_comparing
from sheepdog.daemon.recovery.patch import Run, placed
from sheepdog.daemon.runtime.awaiting import each
from sheepdog.daemon.storage.block_sums import INSIDE
from sheepdog.model.node import NodeId


def shard_from(scheme: RedundancyScheme, parts: Mapping[int, Buffer], index: int) -> Buffer:
    """The shard that belongs to the parts. Where these disagree, those with the lowest indexes count."""
    known = {at: parts[at] for at in sorted(parts)[: scheme.shards_to_read]}
    assert index in known or len(known) == scheme.shards_to_read, "too few shards would decode to garbage"
    return known[index] if index in known else scheme.rebuild(index, known)


def has_fingerprints(placement: Placement) -> bool:
    size, linear = placement.shard_bytes, bool(placement.scheme.field_polynomial)
    return fingerprints.AVAILABLE and linear and worth_comparing(size) and not size & INSIDE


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
