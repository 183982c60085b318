"""Keeps the writes to a clone's overlays (``model.overlays``) apart from whatever replaces an overlay.

Only the gateway with the map lease writes to an overlay, and it keeps the lease until those writes have ended. It can
therefore copy an overlay without missing a write: it makes the index busy, and waits for the writes in flight.
"""

from __future__ import annotations

from collections.abc import Callable


class OverlayWrites:
    """The overlay writes of one open volume."""

    def __init__(self, idle: Callable[[], None]) -> None:
        """:param idle: is called when the last write to an overlay has ended."""
        self._idle = idle
        self.in_flight: dict[int, int] = {}  # by index
        self.retired: set[int] = set()
        """Indexes whose overlay has been copied. If the map write fails, the inode may name either of the two objects,
        so the overlay takes no more writes, and the next write copies it again."""
        self._after: dict[int, Callable[[], None]] = {}

    def began(self, index: int) -> None:
        assert index not in self._after, f"a write to object {index} begins while the index is busy"
        self.in_flight[index] = self.in_flight.get(index, 0) + 1

    def ended(self, index: int) -> None:
        if (count := self.in_flight.pop(index)) > 1:
            self.in_flight[index] = count - 1
        else:
            self._after.pop(index, self._idle)()

    def drain(self, index: int, then: Callable[[], None]) -> None:
        """Calls ``then()`` as soon as no write to the overlay of a busy index is in flight."""
        if index in self.in_flight:
            self._after[index] = then
        else:
            then()
