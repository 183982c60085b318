"""Measures the space that a sheep allocates in advance for its own files, which the original does not have.

The sizes that classic clients see, and the weights of disks, count this space as free. Otherwise small disks would
get other vnode counts than with the original. Health reports and metrics show the space that is really free.
"""

from __future__ import annotations

import os
from contextlib import suppress

from sheepdog.toolkit.directories import names_in
from sheepdog.toolkit.filestore.disk import PACKS, PACKS_LOG
from sheepdog.toolkit.filestore.io import SECTOR_BYTES

# Below the base directory: the emergency reserve, the notes of recovery, the small-write log and the Raft log.
PATTERNS = ("reserve", "recovery.*", "strip_log[01]", "raft/*")


def reserved_bytes(base: str, disk: str) -> int:
    """The bytes that these files and the disk's own log take on the file system of ``disk``; 0 after an error."""
    total = 0
    with suppress(OSError):
        device = os.stat(disk).st_dev
        with suppress(FileNotFoundError):
            total += os.stat(f"{disk}/{PACKS}/{PACKS_LOG}").st_blocks * SECTOR_BYTES
        for pattern in PATTERNS:
            directory, pattern_in = os.path.split(os.path.join(base, pattern))
            for name in names_in(directory, pattern_in):
                with suppress(FileNotFoundError):
                    status = os.stat(os.path.join(directory, name))
                    if status.st_dev == device:
                        total += status.st_blocks * SECTOR_BYTES
    return total
