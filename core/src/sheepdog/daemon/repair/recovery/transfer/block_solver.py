"""Decides without I/O what belongs into a block that is bad in some shards of an object.

The same block of all shards is a *row*. Any ``shards_to_read`` blocks of a row determine the others; for replicas that
is one. A block of unknown age, such as one of a stale version, counts only if checksums prove that it is current.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import combinations, islice

from sheepdog.contracts.redundancy import RedundancyScheme
from sheepdog.contracts.store import Buffer
from sheepdog.daemon.data.storage.block_sums import sum_of
from sheepdog.daemon.repair.recovery.decide.answers import Checksums
from sheepdog.daemon.repair.recovery.transfer.coded import shard_from

TRIES_MAX = 256  # combinations of candidates for one row


def checksums_of_row(intact: Mapping[int, Buffer], bad: Sequence[tuple[int, Checksums]]) -> Checksums:
    """All that the current shards know about the checksums of a row.

    :param intact: its good blocks, by shard index.
    :param bad: the shard index of each bad one, and what that says.
    """
    own = {(index, sum_of(block)) for index, block in intact.items()}
    own.update(pair for index, checksums in bad for pair in checksums if pair[0] == index)
    with_others = own.union(*(checksums for _, checksums in bad))
    # A placeholder's checksums of the other shards are outdated if the row has changed since.
    return frozenset(with_others if len(dict(with_others)) == len(with_others) else own)


def solve(
    scheme: RedundancyScheme, intact: Mapping[int, Buffer], known: Checksums, candidates: Iterable[tuple[int, bytes]]
) -> Mapping[int, Buffer]:
    """The blocks of the row that are certain, by shard index. They may be too few to compute the others.

    :param candidates: blocks of any age and state, each with its shard index.
    """
    need, certain, doubtful = scheme.shards_to_read, dict(intact), list[tuple[int, bytes]]()
    for index, block in dict.fromkeys(candidates):
        if _matches(index, block, known):
            certain.setdefault(index, block)
        else:
            doubtful.append((index, block))
    if len(certain) >= need:
        return certain
    others = [pair for pair in doubtful if pair[0] not in certain]
    for chosen in islice(combinations(others, need - len(certain)), TRIES_MAX):
        if len(tried := certain | dict(chosen)) == need:
            proved = (index for index in dict(known) if _matches(index, shard_from(scheme, tried, index), known))
            if len({*certain, *proved}) >= need:
                return tried
    return certain


def _matches(index: int, block: Buffer, known: Checksums) -> bool:
    """It allows for one wrong bit in the checksum, which may be what has made the block look bad."""
    found = sum_of(block)
    return any(its == index and (found ^ checksum).bit_count() <= 1 for its, checksum in known)
