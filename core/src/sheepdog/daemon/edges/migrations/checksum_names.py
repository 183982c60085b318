"""Gives the checksum files of release 0.1.0 their present names (``object_store.checksum_names``).

That release named them with hexadecimal digits, in directories of their own. Later ones up to 1.5 left such a file
until its shard changed. Each directory is removed after its files are saved again, so the next start continues.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.edges.object_store.checksum_names import version_named
from sheepdog.toolkit.directories import names_in, remove_path, sync_directory

logger = logging.getLogger(__name__)

_DIRECTORIES = frozenset({"stale", *(f"{low:02x}" for low in range(256))})


def rename_all(root: str, save_again: Callable[[str, ShardKey, int | None], None]) -> None:
    """Calls ``save_again(path, key, epoch)`` for each such file in ``root``, and removes it durably.

    :raises OSError: some are left.
    """
    found = sorted(_DIRECTORIES.intersection(os.listdir(root)))
    for done, name in enumerate(found):
        if not done % 16:
            logger.info("%s: renaming checksum files, %d of %d directories are done", root, done, len(found))
        for file in names_in(directory := os.path.join(root, name)):
            if (version := version_named(file)) is not None:
                save_again(os.path.join(directory, file), *version)
        remove_path(directory)
    if found:
        sync_directory(root)
