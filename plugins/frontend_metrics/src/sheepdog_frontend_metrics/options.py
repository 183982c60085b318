"""Parses the option ``[HOST:]PORT``."""

from __future__ import annotations

from sheepdog.api import PluginOptions

LOOPBACK = "127.0.0.1"
USAGE = "use [HOST:]PORT, for example 9540 for loopback only or 0.0.0.0:9540 for all interfaces"


def parse(text: str) -> str:
    """The address to listen on, as transports write it.

    :raises ConfigError: the text is invalid.
    """
    given = PluginOptions("metrics", text, USAGE)
    if "/" in given.word:
        raise given.misuse(f"{given.word!r} is not an address, because scrapers add http:// and /metrics themselves")
    return given.address(LOOPBACK)
