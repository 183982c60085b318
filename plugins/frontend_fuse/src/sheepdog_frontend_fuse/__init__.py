"""Mounts a cluster as a file system: ``dog mount DIRECTORY`` (docs/mount.md)."""

from __future__ import annotations

from sheepdog.api import FrontEnd, hookimpl

SHEEPDOG_API = (1, 1)


@hookimpl
def sheepdog_frontend(options: str) -> FrontEnd:
    """A file system that is not mounted yet. ``options`` is what mount(8) takes after ``-o``.

    :raises ConfigError: the options are invalid.
    """
    # Imported late: listing plugins must not pay for libfuse.
    from sheepdog_frontend_fuse.frontend import FuseFrontEnd
    from sheepdog_frontend_fuse.options import parse

    return FuseFrontEnd(parse(options))
