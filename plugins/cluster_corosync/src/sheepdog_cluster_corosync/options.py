"""The text after ``corosync:``: ``[GROUP][,timeout=MS][,netns=PATH]``."""

from __future__ import annotations

from dataclasses import dataclass

from sheepdog.api import ConfigError, PluginOptions

DEFAULT_GROUP = "sheepdog"
PREFIX = "sheep/"  # keeps our groups apart from the original's, which is called "sheepdog"
GROUP_BYTES_MAX = 128 - len(PREFIX)  # Corosync's limit
TIMEOUT_MS_MIN, TIMEOUT_MS_MAX = 500, 3_600_000
USAGE = "use [GROUP], then any of timeout=MS, netns=PATH"


@dataclass(frozen=True, slots=True)
class CorosyncOptions:
    """Selects a process group in this host's Corosync.

    :param session_s: a member that is silent for that long has left; None derives it from Corosync's timeouts.
    :param namespace: file of the network namespace where corosync runs, if that is not ours.
    """

    group: str = DEFAULT_GROUP
    session_s: float | None = None
    namespace: str | None = None
    connect_timeout_s: float = 10.0
    """How long a join tries."""

    @property
    def name(self) -> bytes:
        """What Corosync calls the group."""
        return (PREFIX + self.group).encode()

    @classmethod
    def parse(cls, text: str) -> CorosyncOptions:
        """The options that ``text`` states.

        :raises ConfigError: a name that is too long, a bad timeout, an unknown key.
        """
        given = PluginOptions("corosync", text, USAGE, keys=("timeout", "netns"), empty_values=True)
        if len(given.word.encode()) > GROUP_BYTES_MAX:
            raise ConfigError(f"the corosync group {given.word[:20]!r}... is longer than {GROUP_BYTES_MAX} bytes")
        timeout_ms = given.number("timeout", 0, TIMEOUT_MS_MIN, TIMEOUT_MS_MAX, "milliseconds")
        return cls(given.word or DEFAULT_GROUP, timeout_ms / 1000 or None, given.get("netns"))
