"""Computes which members of a Raft cluster should be voters. It does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

VOTERS_MAX = 5  # each membership change waits for a majority of the voters


@dataclass(frozen=True, slots=True)
class Electorate:
    """The current voters, and the members that could become voters.

    :param voters: their Raft addresses, as the members know them.
    :param living: the Raft addresses of all members, sorted.
    :param zones: the zones of the members, by Raft address. If it is empty, zones are ignored.
    """

    voters: tuple[str, ...]
    living: tuple[str, ...]
    zones: Mapping[str, int] = field(default_factory=dict, hash=False)

    def next_change(self) -> tuple[str | None, str] | None:
        """The voter to replace, or None to add one, and the member that takes its place; None if nothing is to change.

        If that member votes already, the other voter is only removed. A voter that is not a member counts as lost, and
        is a follower if it returns. The changes end with an odd number of voters, spread so that no zone holds the
        quorum if possible.
        """
        others = [address for address in self.living if address not in self.voters]
        if lost := [voter for voter in self.voters if voter not in self.living]:
            return (lost[0], others[0]) if others else None
        if spread := self._spread():
            new = [address for address in spread if address not in self.voters]
            old = [voter for voter in self.voters if voter not in spread]
            if len(self.voters) < len(spread):
                return None, new[0]
            return None if self.decisive_zone is None else (old[0], (new or spread)[0])
        hosts = min(len(self.living), VOTERS_MAX)
        wanted = hosts if hosts % 2 else hosts - 1
        return (None, others[0]) if len(self.voters) < wanted else None

    def _spread(self) -> list[str]:
        """The most voters with which no zone has a majority, preferring the current ones. May be empty."""
        for count in range(VOTERS_MAX, 1, -2):
            chosen, taken = [], Counter[int]()
            for address in dict.fromkeys([*self.voters, *self.living]):
                if address in self.zones and taken[self.zones[address]] < count // 2:
                    taken[self.zones[address]] += 1
                    chosen.append(address)
            if len(chosen) >= count:
                return chosen[:count]
        return []

    @property
    def decisive_zone(self) -> int | None:
        """A zone without which the other voters have no majority."""
        votes = Counter(self.zones[voter] for voter in self.voters if voter in self.zones)
        return next((zone for zone, count in votes.most_common(1) if 2 * count >= len(self.voters)), None)

    @property
    def losses(self) -> int:
        """The number of hosts that can fail at once while the others keep the quorum."""
        return (len(self.voters) - 1) // 2
