"""How the store reports damage to its own files. ``scrub.damage`` acts on it."""

from __future__ import annotations

import logging
from typing import NamedTuple

from sheepdog.errors import StoreBusy

logger = logging.getLogger(__name__)


class StoreDamaged(StoreBusy):
    """A disk has found a damaged file, and refuses calls until the node has determined which shards are lost."""


class Alarm:
    """Any thread that meets damage on a disk raises its alarm. The repair of that disk clears it."""

    def __init__(self) -> None:
        self.reason = ""
        """Empty while the disk may be used."""
        self.about_index = ""
        """Why the index has to be rewritten, if it has to."""

    def ring(self, reason: str, *, index: bool = False) -> StoreDamaged:
        """Raises the alarm, and returns the error for the caller."""
        if not self.reason:
            logger.error("%s", reason)
        if index:
            self.about_index = self.about_index or reason
        self.reason = self.reason or reason
        return StoreDamaged(reason)

    def check(self) -> None:
        """:raises StoreDamaged: the alarm is raised."""
        if reason := self.reason:
            raise StoreDamaged(reason)


class Finding(NamedTuple):
    """Damage on one disk that is not repaired yet.

    :param lost: how many replicas and shards are known to be lost. A damaged index may have had more.
    :param kept: the files that the index does not account for.
    """

    disk: str
    reasons: tuple[str, ...]
    lost: int
    kept: tuple[str, ...]
