"""Limits on connections that have not authenticated yet: how many there may be, and for how long.

When there are too many, the oldest one of the host that has the most is closed. A flood from one host therefore
displaces its own connections, and clients on other hosts still get through.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from functools import partial

from sheepdog.contracts.transport import Channel
from sheepdog.toolkit.net.streams import call_later

logger = logging.getLogger(__name__)

COUNT_MAX = 256
TIMEOUT_S = 30.0


class Handshakes:
    """The unauthenticated connections of one listener."""

    def __init__(self, count_max: int = COUNT_MAX, timeout_s: float = TIMEOUT_S) -> None:
        self._count_max = count_max
        self._timeout_s = timeout_s
        self._timers: dict[Channel, Callable[[], None]] = {}  # oldest first

    def __len__(self) -> int:
        return len(self._timers)

    def begin(self, channel: Channel) -> None:
        """Starts the timer that aborts the connection unless ``end`` is called. Repeating it changes nothing."""
        if channel not in self._timers:
            if len(self._timers) >= self._count_max:
                self.make_room()
            self._timers[channel] = call_later(self._timeout_s, partial(self._abort, channel, "timed out"))

    def end(self, channel: Channel) -> None:
        """Stops the timer of a connection that has authenticated or ended."""
        cancel = self._timers.pop(channel, None)
        if cancel is not None:
            cancel()

    def make_room(self) -> None:
        """Aborts the oldest connection of the host that has the most. There must be one."""
        ((host, _),) = Counter(map(_host, self._timers)).most_common(1)
        self._abort(
            next(channel for channel in self._timers if _host(channel) == host), "too many handshakes are pending"
        )

    def _abort(self, channel: Channel, why: str) -> None:
        logger.info("client %s is disconnected before its handshake is complete: %s", channel.remote, why)
        self.end(channel)
        channel.abort()


def _host(channel: Channel) -> str:
    return channel.remote.rpartition(":")[0]
