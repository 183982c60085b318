"""How a disk reports damage to its own files. ``integrity`` acts on it."""

from __future__ import annotations

import logging

from sheepdog.api import StoreDamaged

logger = logging.getLogger(__name__)


class Alarm:
    """The alarm of one disk. Any thread that finds damage raises it, and the repair of that disk clears it."""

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
