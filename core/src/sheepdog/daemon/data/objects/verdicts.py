"""Decides without I/O which shards of an object are right: by their checksums, or else by comparing them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass
from enum import IntEnum
from struct import Struct
from typing import TypeVar

from sheepdog.contracts.redundancy import RedundancyScheme
from sheepdog.contracts.store import Buffer

_OUTCOME = Struct("<BBB")

T = TypeVar("T")


class Verdict(IntEnum):
    """The result of a node's check of its own shard."""

    MISSING = 0
    UNKNOWN = 1  # some of it has no checksum
    RIGHT = 2
    CORRUPT = 3


@dataclass(frozen=True, slots=True)
class Inspection:
    """A node's report on its shard. The digest is of the stored bytes, even if they are corrupt.

    :param is_unproven: the node may lack a write, whatever its checksums say (``recovery.unproven``).
    """

    verdict: Verdict
    digest: bytes = bytes(20)
    is_unproven: bool = False


@dataclass(frozen=True, slots=True)
class Outcome:
    """The outcome of comparing an object's shards.

    :param damaged: shards that were corrupt, missing or different from the right one.
    :param repaired: how many of them are right now.
    :param undecided: they differ, or are corrupt, and nothing tells what would be right.
    """

    damaged: int = 0
    repaired: int = 0
    undecided: bool = False

    def pack(self) -> bytes:
        return _OUTCOME.pack(min(self.damaged, 255), min(self.repaired, 255), self.undecided)

    @classmethod
    def unpack(cls, variant: bytes) -> Outcome:
        damaged, repaired, undecided = _OUTCOME.unpack_from(variant)
        return cls(damaged, repaired, bool(undecided))


def best_of(inspections: Mapping[T, Inspection], *, by_majority: bool = False) -> bytes | None:
    """The digest of the right replica, or ``None`` if that cannot be decided.

    :param by_majority: a majority of replicas that are not corrupt wins over a minority with right checksums. The
        minority was then written on purpose, and the operator asks for the original's behavior.
    """
    corrupt = {inspection.digest for inspection in inspections.values() if inspection.verdict is Verdict.CORRUPT}
    right = Counter(inspection.digest for inspection in inspections.values() if inspection.verdict is Verdict.RIGHT)
    if len(right) == 1 and not by_majority:
        return next(iter(right))
    # A copy without checksums is not right if it equals one whose checksums say that it is wrong.
    votes = right + Counter(
        inspection.digest
        for inspection in inspections.values()
        if inspection.verdict is Verdict.UNKNOWN and inspection.digest not in corrupt
    )
    if not votes:
        return None
    best, count = votes.most_common(1)[0]
    if count * 2 > votes.total():
        return best
    return next(iter(right)) if len(right) == 1 else None


def corrupt_knows_more(inspections: Iterable[Inspection]) -> bool:
    """Whether the good blocks of a corrupt replica are more certain than any replica that is whole."""
    verdicts = {
        Verdict.UNKNOWN if one.is_unproven and one.verdict is Verdict.RIGHT else one.verdict for one in inspections
    }
    return verdicts - {Verdict.MISSING} == {Verdict.CORRUPT, Verdict.UNKNOWN}


def judge_shards(
    scheme: RedundancyScheme, parts: Mapping[int, Buffer], right: Set[int], indexes: Iterable[int]
) -> dict[int, Buffer] | None:
    """The right content of each wrong or missing shard, or ``None`` if it is unclear which are wrong.

    :param parts: the shards that are not known to be wrong, by index.
    :param right: the indexes of those whose checksums are right.
    :param indexes: of the shards that there should be.
    """
    need = scheme.shards_to_read
    checked = {index: parts[index] for index in right}
    if len(right) > need and not _fit(scheme, checked):
        return None  # each matches its checksums, but they are of different changes
    if len(right) >= need:
        base: Mapping[int, Buffer] = checked
    elif len(parts) < need:
        return None
    elif _fit(scheme, parts):
        base = parts
    else:
        # One of them is wrong: without it the others fit, if enough are left for that to mean something.
        suspects = [
            index
            for index in parts
            if index not in right
            and len(parts) - 1 > need
            and _fit(scheme, {other: shard for other, shard in parts.items() if other != index})
        ]
        if len(suspects) != 1:
            return None
        base = {index: shard for index, shard in parts.items() if index != suspects[0]}
    whole = _rebuilt(scheme, base, scheme.shards)
    return {
        index: whole[index] for index in indexes if index not in parts or bytes(parts[index]) != bytes(whole[index])
    }


def _rebuilt(scheme: RedundancyScheme, parts: Mapping[int, Buffer], count: int) -> list[Buffer]:
    """All shards, computed from the first sufficient ones of ``parts``."""
    need = scheme.shards_to_read
    known = {index: parts[index] for index in sorted(parts)[:need]}
    data = {index: known[index] if index in known else scheme.rebuild(index, known) for index in range(need)}
    return [data[index] if index < need else scheme.rebuild(index, data) for index in range(count)]


def _fit(scheme: RedundancyScheme, parts: Mapping[int, Buffer]) -> bool:
    whole = _rebuilt(scheme, parts, max(parts) + 1)
    return all(bytes(whole[index]) == bytes(shard) for index, shard in parts.items())
