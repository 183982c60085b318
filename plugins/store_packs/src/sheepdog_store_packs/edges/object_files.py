"""Finds the object files of a classic store on the disks, which the packs take over."""

from __future__ import annotations

from sheepdog.api import ConfigError, FileStore, Layout, StoreOptions


class _Flat(Layout):
    """The layout of ``plain``."""

    def directory(self, oid: int) -> str:
        return ""

    def directories(self) -> tuple[str, ...]:
        return ("",)


def object_files(options: StoreOptions) -> FileStore:
    """The former store, or else one with the layout of ``plain``.

    :raises ConfigError: the former store has no object files.
    """
    files = options.former or FileStore(options, _Flat())
    if not isinstance(files, FileStore):
        raise ConfigError(f"{', '.join(options.disks)}: a disk has packs; start the sheep with --store packs")
    return files
