"""Keeps the last file descriptors of a process for its own files and its outgoing connections.

Clients decide how many connections a node has. Without a descriptor, it could not store the next epoch.
"""

from __future__ import annotations

import os
import resource

RESERVED_MAX = 1024


def descriptors_max() -> int:
    """The limit of this process."""
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def descriptors_used() -> int:
    """How many are open. It may block.

    :raises OSError: none is left to count them with.
    """
    return len(os.listdir("/proc/self/fd"))


def is_reserved(descriptor: int) -> bool:
    """Whether a new descriptor is one of the last. The kernel hands out the lowest, so all before it are in use."""
    limit = descriptors_max()
    return descriptor >= limit - min(limit // 8, RESERVED_MAX)
