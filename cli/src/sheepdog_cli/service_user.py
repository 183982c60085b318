"""Keeps what root creates for this host's node usable by the user that the node runs as."""

from __future__ import annotations

import os
from contextlib import suppress

from sheepdog_cli.places import local_configuration


def base_directory() -> str | None:
    """Of this host's node, or of its first one; ``None`` without a configuration that names it."""
    with suppress(ValueError):
        if (file := local_configuration()) and file.bases:
            return file.bases[0]
    return None


def give_to_service(path: str, *, if_in_its_directory: bool = False) -> None:
    """If root runs this, the user of this host's node becomes the owner of a file or directory that root owns.

    Nothing changes on a host without a node, or where the file system refuses, as some network shares do.

    :param if_in_its_directory: only if that user owns the directory that contains the path.
    """
    base = base_directory() if os.geteuid() == 0 else None
    if base is None:
        return
    with suppress(OSError):
        service, parent = os.stat(base), os.stat(os.path.dirname(os.path.abspath(path)))
        if service.st_uid and not os.stat(path).st_uid and (parent.st_uid == service.st_uid or not if_in_its_directory):
            os.chown(path, service.st_uid, service.st_gid, follow_symlinks=not if_in_its_directory)
