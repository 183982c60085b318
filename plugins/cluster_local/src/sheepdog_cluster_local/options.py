"""The text after ``local:``: ``[FILE][,timeout=MS]``."""

from __future__ import annotations

import os
from dataclasses import dataclass

from sheepdog.api import PluginOptions

DEFAULT_FILE = "/tmp/sheepdog_shm"
DEFAULT_TIMEOUT_MS = 5000
TIMEOUT_MS_MIN = 100  # below this, ordinary scheduling delay looks like a pause
TIMEOUT_MS_MAX = 3_600_000


@dataclass(frozen=True, slots=True)
class LocalOptions:
    """The cluster's file, and how long a member may be silent.

    :param enter_timeout_s: how long a join waits for other joins, which take microseconds unless they are stopped.
    :param compact_bytes: the growth of the log between two attempts to free its disk space.
    """

    file: str = DEFAULT_FILE
    timeout_s: float = DEFAULT_TIMEOUT_MS / 1000
    enter_timeout_s: float = 5.0
    compact_bytes: int = 4 * 1024 * 1024

    @classmethod
    def parse(cls, text: str) -> LocalOptions:
        """The options that ``text`` states. A relative FILE is taken from the current directory of this moment.

        :raises ConfigError: an unknown option, or a timeout outside ``TIMEOUT_MS_MIN``..``TIMEOUT_MS_MAX`` (inclusive).
        """
        given = PluginOptions("local", text, "use [FILE][,timeout=MS]", keys=["timeout"])
        timeout_ms = given.number("timeout", DEFAULT_TIMEOUT_MS, TIMEOUT_MS_MIN, TIMEOUT_MS_MAX, "milliseconds")
        return cls(os.path.abspath(given.word or DEFAULT_FILE), timeout_ms / 1000)
