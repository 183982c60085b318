"""Decides how far a node trusts its data, from what it has found in its directories.

A start, a store that is opened again and a disk that returns all collect ``Finding`` flags. ``trust_after`` is the only
place that draws conclusions from them, and the daemon's ``apply_trust`` the only one that acts on those.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Flag, auto


class Finding(Flag):
    """What differs from the state in which the node has left its directories."""

    NOTHING = 0
    MOVED = auto()
    """The disks, or their paths, are not those of the previous run."""
    LOST = auto()
    """Shards are gone, with a disk or through damage."""
    OUTDATED = auto()
    """Any live shard may be an old version: a disk is an old copy, or a write log was damaged."""
    LACKS_LOG = auto()
    """A disk whose shards are all stale may lack the writes that a log of the base directory had for it."""
    FEWER_DISKS = auto()
    """The running node has lost shards or continues without a disk, and has not served since."""
    NO_DISKS = auto()
    """The node runs without any disk for now."""
    ACCEPTED = auto()
    """The operator has accepted the base directory as it is."""
    EMPTY = auto()
    """The base directory has never been part of this cluster."""
    WAS_MEMBER = auto()
    """The cluster's last epoch has a member with this address."""
    OTHER_ADDRESS = auto()
    """The base directory was last used under another address."""
    OLD_COPY = auto()
    """The cluster knows a later generation of the base directory."""
    REPLACEABLE = auto()
    """The other hosts have everything that the old copy contains or should contain."""


INCOMPLETE = Finding.LOST | Finding.OUTDATED | Finding.FEWER_DISKS
"""After these, the host has to fetch objects that it once had."""


@dataclass(frozen=True, slots=True)
class Trust:
    """What a node has to do before it serves. The default is full trust.

    :param recovers: recovery has to run, even after a clean shutdown.
    :param erases: the node erases its objects.
    :param lost_until: if not 0, its lack of a shard proves nothing up to this epoch.
    :param is_suspect: the versions up to that epoch may lack acknowledged writes, so all other sources come first.
    :param stale_under: if not 0, all live shards become stale versions of this epoch.
    :param has_all_back: a disk that was absent, and is in use now, has all that it had.
    """

    recovers: bool = False
    erases: bool = False
    lost_until: int = 0
    is_suspect: bool = False
    stale_under: int = 0
    has_all_back: bool = True


def trust_after(found: Finding, *, last: int, newest: int) -> Trust:
    """How far the data is trusted after these findings.

    :param last: the last epoch in which the node has used these disks, by its own log; 0 if that has none.
    :param newest: the last one in which it may have, if that log cannot be believed. A dead node counts as a member of
        the epochs that begin before it is dropped. Its lack of a shard may be the only proof that an object did not
        change in them, so ``last`` counts wherever it can.
    """
    is_empty, is_accepted = Finding.EMPTY in found, Finding.ACCEPTED in found
    is_old = bool(found & (Finding.OLD_COPY | Finding.OUTDATED)) or (Finding.OTHER_ADDRESS in found and is_accepted)
    erases = Finding.OLD_COPY | Finding.REPLACEABLE in found
    is_emptied = is_empty and bool(found & (Finding.OLD_COPY | Finding.WAS_MEMBER))
    has_lost = erases or is_emptied or bool(found & (Finding.LOST | Finding.LACKS_LOG))
    # Shards that are out of reach cannot be marked stale. After a loss, all are compared when the disks are back.
    marks_later = is_old and Finding.NO_DISKS in found
    lacks_epochs = bool(found & (Finding.EMPTY | Finding.OTHER_ADDRESS | Finding.OLD_COPY)) or not last
    return Trust(
        recovers=is_old or bool(found & (Finding.MOVED | Finding.LOST | Finding.FEWER_DISKS)),
        erases=erases,
        lost_until=(newest if lacks_epochs else last) if has_lost or marks_later else 0,
        is_suspect=has_lost and not is_accepted and bool(found & (Finding.OUTDATED | Finding.LACKS_LOG)),
        stale_under=last or 1 if is_old and not (marks_later or is_empty) else 0,
        has_all_back=not is_old,
    )
