"""Finds the resources of the host that are running out, for ``model.shortages``."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress

from sheepdog.model.shortages import BYTES, DESCRIPTORS, INODES, Shortage
from sheepdog.toolkit.descriptors import descriptors_max, descriptors_used


def shortages(base: str, disks: Sequence[str]) -> list[Shortage]:
    """It may block. The space of the disks is left out, because the store reports that."""
    used = limit = descriptors_max()
    with suppress(OSError):
        used = descriptors_used()
    found, seen = [Shortage(DESCRIPTORS, "", limit - used, limit)], set()
    for path in (*disks, base):
        with suppress(OSError):
            if (device := os.stat(path).st_dev) not in seen:
                seen.add(device)
                status = os.statvfs(path)
                found.append(Shortage(INODES, path, status.f_favail, status.f_files))
                if path == base:
                    unit = status.f_frsize
                    found.append(Shortage(BYTES, path, status.f_bavail * unit, status.f_blocks * unit))
    return [one for one in found if one.is_urgent]
