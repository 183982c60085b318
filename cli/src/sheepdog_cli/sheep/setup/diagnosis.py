"""Finds out why the sheep of this host has not become a member, so that the error can say it."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence

from sheepdog.model.hosts import host_of
from sheepdog.model.inert import inert
from sheepdog_cli.sheep.setup import driver
from sheepdog_cli.sheep.setup.addresses import unreachable
from sheepdog_cli.sheep.setup.files import Settings

TAIL_BYTES = 16 << 10
_TROUBLE = re.compile(r"^.{15} +(?:WARN|ERROR|CRIT|ALERT|EMERG) \[[^]]*\] \S+ (.*)", re.MULTILINE)


def log_size(settings: Settings) -> int:
    """Where the messages of the next start will begin."""
    try:
        return os.path.getsize(f"{settings.directory}/sheep.log")
    except OSError:
        return 0


def why_no_member(settings: Settings, members: Sequence[str] = (), since: int = 0) -> str:
    """The ports that this host cannot reach or that others need, and the last error that the sheep has logged.

    :param members: the addresses of other sheep.
    :param since: what ``log_size`` returned before the start.
    """
    raft = driver.uses_raft(settings.cluster)
    others = [one for one in driver.peers(settings.cluster) if host_of(one) != settings.address] if raft else []
    reasons = []
    if blocked := unreachable([*others, *members]):
        reasons.append(f"This host cannot reach {', '.join(blocked.values())}; check that host and the firewalls.")
    elif others or members:
        ports = f"ports {settings.port} and {driver.port_of(settings.cluster)}" if raft else f"port {settings.port}"
        reasons.append(f"Check that the other hosts can reach the TCP {ports} of {settings.address}.")
    if message := _last_trouble(settings, since):
        reasons.append(f"The sheep says: {message}.")
    return " ".join(reasons)


def _last_trouble(settings: Settings, since: int) -> str:
    try:
        with open(f"{settings.directory}/sheep.log", "rb") as log:
            log.seek(max(since, log_size(settings) - TAIL_BYTES))
            found = _TROUBLE.findall(log.read().decode(errors="replace"))
    except OSError:
        return ""
    return inert(next((one for one in reversed(found) if one != "failed to join Sheepdog"), "")).rstrip(".")
