"""What the operator writes: ``[HOST:]PORT``."""

from __future__ import annotations

from dataclasses import dataclass

from sheepdog.api import PluginOptions

LOOPBACK = "127.0.0.1"
USAGE = "use [HOST:]PORT, for example 9540 for loopback only or 0.0.0.0:9540 for all interfaces"


@dataclass(frozen=True, slots=True)
class Options:
    """Settings of one port.

    :param address: as transports write it.
    """

    address: str


def parse(text: str) -> Options:
    """The settings.

    :raises ConfigError: not understood.
    """
    given = PluginOptions("metrics", text, USAGE)
    if "/" in given.word:
        raise given.misuse(f"{given.word!r} is not an address, because scrapers add http:// and /metrics themselves")
    return Options(given.address(LOOPBACK))
