"""The file ``access`` in the base directory: what the sheep last knew of revocations and local access.

The cluster's settings have the same facts, but a sheep learns those only when the cluster runs, and a format erases
them. The file applies from the first connection on. dog reads it to find out how to reach the sheep of its host.
"""

from __future__ import annotations

import json
import os
from typing import NamedTuple

from sheepdog.errors import ConfigError
from sheepdog.toolkit.state_files import read_state_file, refresh_copy
from sheepdog.toolkit.textfiles import write_text

NAME = "access"
SOCKET, LOOPBACK = "socket", "loopback"
"""The modes of local access."""


class AccessRecord(NamedTuple):
    """``local_access`` is a mode and the group of the NBD socket, if any; empty if it was never set."""

    revoked: frozenset[str] = frozenset()
    local_access: str = ""


def read_access(base: str) -> AccessRecord:
    """The record in this base directory; an empty one if there is no file.

    :raises ConfigError: the file cannot be read or is damaged.
    """
    path = os.path.join(base, NAME)
    try:
        data = read_state_file(base, NAME)
        if data is None:
            return AccessRecord()
        found = json.loads(data)
        return AccessRecord(frozenset(map(str, found["revoked"])), str(found["local-access"]))
    except (OSError, ValueError, LookupError, TypeError) as error:
        raise ConfigError(f"{path} cannot be used ({error}). Copy it from another host of the cluster") from None


def write_access(base: str, record: AccessRecord) -> None:
    """Replaces the file in one step.

    :raises ConfigError: it cannot be written.
    """
    fields = {"revoked": sorted(record.revoked), "local-access": record.local_access}
    write_text(os.path.join(base, NAME), json.dumps(fields, indent=1) + "\n")
    refresh_copy(base, NAME)
