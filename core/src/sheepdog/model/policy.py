"""How many shards an object has, and of which kind: the pair (nr_copies, copy_policy) of inodes and requests."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass

from sheepdog.errors import ConfigError, InvalidParameters
from sheepdog.model.limits import COPIES_MAX, DATA_SHARDS, PARITY_SHARDS_MAX

UNIT_SHIFT = 12  # log2 of the stripe unit of new volumes: one block of a guest and of the store
UNIT_SHIFT_MAX = 16  # sixteen such units are the smallest object

_TEXT = re.compile(r"(\d{1,3})(?::(\d{1,3}))?", re.ASCII)


def data_shards(policy: int) -> int:
    """The number of data shards of a policy byte; 1 for replication."""
    return (policy >> 4) * 2 if policy else 1


def parity_shards(policy: int) -> int:
    """The number of parity shards of a policy byte; 0 for replication."""
    return policy & 0x0F


def policy_byte(data: int, parity: int) -> int:
    """The byte of an erasure code: high nibble d/2, low nibble p.

    :raises InvalidParameters: d is not 2, 4, 8 or 16, or p is not 1..15.
    """
    if data not in DATA_SHARDS or not 1 <= parity <= PARITY_SHARDS_MAX:
        raise InvalidParameters(f"no erasure code {data}:{parity} (data 2, 4, 8 or 16, parity 1 to 15)")
    return data // 2 << 4 | parity


def redundancy_text(copies: int, policy: int) -> str:
    """``2``, or ``4:2`` for an erasure code. It also formats numbers that no volume can have."""
    return f"{data_shards(policy)}:{parity_shards(policy)}" if policy else str(copies)


@dataclass(frozen=True, slots=True)
class CopyPolicy:
    """A redundancy: ``copies`` replicas if ``policy`` is 0, otherwise the shards of the erasure code in that byte.

    ``CopyPolicy(0, 0)`` stands for "unspecified", as in requests that want the cluster's default.

    :param unit_shift: log2 of the stripe unit of data objects; 0 for the plugin's own layout, such as stripes of 512
        bytes. Only the nodes know it (``VdiState``): neither the text nor a client's request has it.
    :raises InvalidParameters: numbers that the data model forbids.
    """

    copies: int
    policy: int = 0
    unit_shift: int = 0

    def __post_init__(self) -> None:
        if not 0 <= self.copies <= COPIES_MAX:
            raise InvalidParameters(f"{self.copies} copies (0 to {COPIES_MAX})")
        if not 0 <= self.unit_shift <= (UNIT_SHIFT_MAX if self.policy else 0):
            raise InvalidParameters(f"no stripe unit 2^{self.unit_shift} with policy 0x{self.policy:02x}")
        if self.policy:
            if self.policy != policy_byte(self.data, parity_shards(self.policy)):
                raise InvalidParameters(f"no copy policy 0x{self.policy:02x}")
            shards = self.data + parity_shards(self.policy)
            if self.copies != shards:
                raise InvalidParameters(f"{self.copies} copies, policy 0x{self.policy:02x} has {shards} shards")

    @classmethod
    def parse(cls, text: str) -> CopyPolicy:
        """Parses the argument of ``-c``: ``3`` (1 to 31 copies) or ``4:2`` (data:parity).

        :raises ConfigError: anything else.
        """
        if match := _TEXT.fullmatch(text):
            first, second = int(match[1]), match[2]
            with suppress(InvalidParameters):
                if second is not None:
                    return cls(first + int(second), policy_byte(first, int(second)))
                if first >= 1:
                    return cls(first)
        raise ConfigError(f"Invalid parameter {text}")

    @property
    def erasure(self) -> bool:
        """Whether it is an erasure code."""
        return self.policy != 0

    @property
    def data(self) -> int:
        """The number of shards needed to read an object: its data shards, or 1 for replication."""
        return data_shards(self.policy)

    @property
    def parity(self) -> int:
        """The number of shards that may be lost: the parity shards, or copies - 1."""
        return self.copies - self.data

    def __str__(self) -> str:
        return redundancy_text(self.copies, self.policy)
