"""The lists of voters, which are stored in the log itself.

A list of voters is an entry of the log, and takes effect when it is appended, even before it is committed (section 4.1
of Ongaro's thesis). Each list differs from the previous one by a single server, so any majorities of the two overlap.
The command line only gives the initial list. If each server used its own list, two of them could each find a majority
while the lists are being changed.
"""

from __future__ import annotations

import pickle
from dataclasses import dataclass

import cbor2

MARK = "sheepdog voters"  # finds these entries without unpickling every command
REGULAR = b"\0"  # how the library marks a call of ours


@dataclass(frozen=True, slots=True)
class Voters:
    """A list of voters.

    :param index: the index of its entry in the log; 0 for the cluster's initial list.
    """

    index: int
    addresses: tuple[str, ...]


def voters_in(command: bytes) -> tuple[tuple[str, ...], int] | None:
    """The list of voters in a command of the library's log and the index of the previous list, or None."""
    if command[:1] != REGULAR or MARK.encode() not in command:
        return None
    # our own log, which was pickled by the library and came over its authenticated connections
    call = pickle.loads(command[1:])
    if not isinstance(call, tuple) or len(call) != 2:
        return None
    try:
        _, _, mark, addresses, before, *_ = cbor2.loads(call[1][0])
    except cbor2.CBORDecodeError, TypeError, ValueError, IndexError:
        return None
    if mark != MARK or not isinstance(addresses, list):  # another entry that contains the same text
        return None
    return tuple(map(str, addresses)), int(before)


class VoterLists:
    """The lists of voters in a log. The journal keeps them up to date."""

    def __init__(self, first: Voters) -> None:
        self.first = first
        """The list that applied at the beginning of the log."""
        self._later: list[Voters] = []
        self.known: Voters | None = None
        """A committed list that a damaged log has lost. It applies until the log has it again, or its successor."""

    @property
    def newest(self) -> Voters:
        logged = self._later[-1] if self._later else self.first
        return self.known if self.known is not None and self.known.index > logged.index else logged

    def at(self, index: int) -> Voters:
        """The list that applied at this entry."""
        return next((voters for voters in reversed(self._later) if voters.index <= index), self.first)

    def added(self, command: bytes, index: int) -> None:
        """Records that this entry was appended to the log."""
        found = voters_in(command)
        if found is not None:
            self._later.append(Voters(index, found[0]))
            if self.known is not None and found[1] == self.known.index:
                self.known = None

    def cut(self, index: int) -> None:
        """Records that the entries from this index on were removed."""
        self._later = [voters for voters in self._later if voters.index < index]

    def restart(self, first: Voters) -> None:
        """Records that a snapshot has replaced the whole log."""
        self.first = first
        self._later.clear()
