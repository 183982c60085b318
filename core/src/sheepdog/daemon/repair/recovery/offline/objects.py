"""Reads ranges of objects from the chosen versions, and says how far each block can be trusted."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from sheepdog.contracts.redundancy import RedundancyScheme
from sheepdog.contracts.stopped_disks import ShardContent, Trust
from sheepdog.daemon.data.storage.block_sums import INSIDE, block_count
from sheepdog.daemon.repair.recovery.offline.ages import Ages
from sheepdog.daemon.repair.recovery.offline.choice import Choice, Held
from sheepdog.daemon.repair.recovery.offline.stripes import resolve


class Merged(NamedTuple):
    """The best of several versions of a shard."""

    content: ShardContent
    rivals: dict[int, list[bytearray]]
    """For the blocks in which versions differ that may each be the newest, the other contents."""

    def without_rivals(self) -> ShardContent:
        """The content, in which those blocks are doubtful."""
        for block in self.rivals:
            self.content.limit(Trust.DOUBTFUL, block, block + 1)
        return self.content


def merge(versions: Sequence[Held], is_newest: Callable[[Held], bool], offset: int, length: int) -> Merged:
    """Takes each block from the first version with the highest trust. Blocks of older versions are doubtful."""
    best, rivals = ShardContent.zeros(length, Trust.UNREADABLE), dict[int, list[bytearray]]()
    for held in versions:
        newest, undated = is_newest(held), not held.source.dated
        inside = min(length, held.version.size - offset)
        if inside <= 0 or not (newest or undated or Trust.UNREADABLE in best.trust):
            continue
        content = held.source.node.read(held.key, held.version, offset, inside)
        if not newest:
            content.limit(Trust.DOUBTFUL)
        if content == best:
            continue
        if inside == length and not any(best.trust):
            best = content
            continue
        for block, trust in enumerate(content.trust):
            data, known = content.data[block << 12 : block + 1 << 12], best.trust[block]
            place = slice(block << 12, (block << 12) + len(data))
            if known > Trust.DOUBTFUL and (trust > Trust.DOUBTFUL or (trust and undated)) and data != best.data[place]:
                rivals.setdefault(block, []).append(data)
            elif trust > known:
                best.data[place], best.trust[block] = data, trust
    return Merged(best, rivals)


def decode(ages: Ages, oid: int, scheme: RedundancyScheme, choice: Choice, offset: int, length: int) -> ShardContent:
    """A range of an erasure-coded object. It begins with a stripe."""
    need = scheme.shards_to_read
    stripe = resolve(ages, oid, choice, need)
    shards = _by_index(stripe.shards)
    content, fits = _decode(scheme, shards, offset, length, newest=True), stripe.fits
    if need < len(shards) <= 2 * need and (not fits or ages.is_marked(oid)):
        check = _decode(scheme, dict(sorted(shards.items())[-need:]), offset, length, newest=True)
        if min(content.trust + check.trust) > Trust.DOUBTFUL:
            fits = check.data == content.data
    if stripe.rivalled or not fits:
        content.limit(Trust.DOUBTFUL)
    if Trust.UNREADABLE in content.trust:
        older = _decode(scheme, _by_index([*stripe.shards, *choice.versions]), offset, length, newest=False)
        for block in (block for block, trust in enumerate(older.trust) if trust > content.trust[block]):
            content.data[block << 12 : block + 1 << 12] = older.data[block << 12 : block + 1 << 12]
            content.trust[block] = Trust.DOUBTFUL
    return content


def _by_index(versions: Sequence[Held]) -> dict[int, list[Held]]:
    found: dict[int, list[Held]] = {}
    for held in versions:
        found.setdefault(held.key.index, []).append(held)
    return found


def _decode(
    scheme: RedundancyScheme, shards: Mapping[int, Sequence[Held]], offset: int, length: int, *, newest: bool
) -> ShardContent:
    """Prefers the data shards. If they are of different ages, each still has bytes that a guest has written."""
    content, need = ShardContent.zeros(length, Trust.UNREADABLE), scheme.shards_to_read

    def fill(first: int, end: int) -> None:
        usable, begin, count = sorted(shards), offset + (first << 12), (end - first) << 12
        while len(usable) >= need and (plan := scheme.plan_read(begin, count, usable[:need])) is not None:
            parts, trusts = {}, {}
            for part in plan:
                before = part.offset_bytes & INSIDE
                wide = block_count(before + part.length_bytes) << 12
                found = merge(shards[part.index], lambda _: newest, part.offset_bytes - before, wide).without_rivals()
                parts[part], trusts[part.index] = found.data[before:][: part.length_bytes], min(found.trust)
            if all(trusts.values()):
                content.data[first << 12 : end << 12] = scheme.join(parts, offset_bytes=begin, length_bytes=count)
                content.trust[first:end] = bytes([min(trusts.values())]) * (end - first)
                return
            usable = [at for at in usable if trusts.get(at, True)]
        if end - first > 1:
            fill(first, (first + end) // 2)
            fill((first + end) // 2, end)

    if len(shards) >= need:
        fill(0, len(content.trust))
    return content
