"""What the cluster records about a volume that gets another redundancy, or is flattened (docs/move.md)."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from enum import IntEnum
from typing import NamedTuple

from sheepdog.errors import ConfigError, InvalidParameters
from sheepdog.model.policy import CopyPolicy, parity_shards


class Pass(IntEnum):
    """Which of its objects a member stages."""

    PRIMARIES = 1  # those of which it is the primary, which does the work once
    ALL = 2  # all that it stores, so that an object which its primary lacks is not left behind
    ATTRIBUTES = 3  # these can change, so they are staged last, under the cluster-wide lock


def replicas_between(codes: Iterable[CopyPolicy], wanted: CopyPolicy) -> CopyPolicy:
    """The replication that a move passes through, because two codes or stripe units would share shard keys."""
    parity = max(parity_shards(code.policy) for code in (wanted, *codes))
    return CopyPolicy(min(parity + 1, wanted.copies))


class Intent(NamedTuple):
    """The work that a volume waits for.

    :param token: random; it distinguishes this work from earlier and later work on the same volume. That of a move ends
        with the former redundancy.
    :param redundancy: the one that the volume and its snapshots are to have; ``None`` if it is only flattened.
    """

    token: str
    redundancy: CopyPolicy | None

    @classmethod
    def new(cls, random_bits: int, redundancy: CopyPolicy | None, former: CopyPolicy | None) -> Intent:
        """:param random_bits: 48 of them."""
        numbers = [former.copies, former.policy, former.unit_shift][: 3 if former.unit_shift else 2] if former else []
        return cls(f"{random_bits:012x}{bytes(numbers).hex()}", redundancy)

    @property
    def former(self) -> CopyPolicy | None:
        """The redundancy that the volume had before this move, and before the unfinished ones that it replaces."""
        try:
            return CopyPolicy(*bytes.fromhex(self.token[12:])) if len(self.token) in (16, 18) else None
        except (ValueError, InvalidParameters):
            return None

    @property
    def returns(self) -> bool:
        """Whether this move only undoes an unfinished one."""
        return self.redundancy is not None and self.redundancy == self.former

    def pack(self) -> str:
        """Returns the text of the setting. Only a redundancy with a stripe unit has a third field."""
        if self.redundancy is None:
            return self.token
        unit_shift = self.redundancy.unit_shift
        return f"{self.token} {self.redundancy}" + (f" {unit_shift}" if unit_shift else "")

    @classmethod
    def unpack(cls, text: str | None) -> Intent | None:
        """Parses the text of a setting; ``None`` if there is none, or it is invalid."""
        token, _, rest = (text or "").partition(" ")
        redundancy, _, unit_shift = rest.partition(" ")
        try:
            wanted = replace(CopyPolicy.parse(redundancy), unit_shift=int(unit_shift or 0)) if rest else None
        except (ConfigError, InvalidParameters, ValueError):
            return None
        return cls(token, wanted) if token else None

    @property
    def job_id(self) -> str:
        """As ``dog cluster jobs`` shows it."""
        return f"{'flatten' if self.redundancy is None else 'move'}-{self.token}"

    def job_text(self, name: bytes) -> str:
        """The description of the job."""
        shown = name.decode(errors="replace")
        return (
            f"flattening of {shown}" if self.redundancy is None else f"move of {shown} to redundancy {self.redundancy}"
        )
