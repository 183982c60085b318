"""Durable files in a directory. The library that reads them would write them without fsync.

New files are private, and what root writes belongs to the owner of the repository. Its group has the access that it
has to the repository's own directory, if that excludes other users or has the setgid bit.
"""

from __future__ import annotations

import errno
import os
import secrets
import stat
import threading
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from sheepdog.api import is_directory, path_exists, sync_directory

INCOMING = "incoming"  # files that are being written


class Directory:
    """The directory of a repository. It is thread-safe, and all methods raise ``OSError``."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._linked = {root}  # directories whose own names are known to be on the disk
        self._found: set[Path] = set()  # directories with files that another program may not have synced
        self._syncing = threading.Lock()

    def write(self, name: str, data: bytes, *, only: bool = False) -> None:
        """Writes the file atomically and durably. If that fails, no new file remains.

        :param only: raise ``FileExistsError`` if the file exists.
        """
        target, new = self._root / name, self._root / INCOMING / secrets.token_hex(8)
        self._make(new.parent)
        self._link(target.parent)
        existed = path_exists(target)
        try:
            with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                self._share(file.fileno(), 0o666)
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            if not only:
                new.rename(target)
            elif not _name_new(new, target):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(target))
        finally:
            with suppress(OSError):
                new.unlink()
        try:
            sync_directory(target.parent, if_supported=True)
        except OSError:
            if not existed:
                with suppress(OSError):
                    target.unlink()  # a second fsync would succeed even if the name is not durable
            raise

    def _link(self, directory: Path) -> None:
        """Creates the directory, and makes its name and those of its parents durable."""
        if directory not in self._linked:
            self._link(directory.parent)
            self._make(directory)
            sync_directory(directory.parent, if_supported=True)
            self._linked.add(directory)

    def _make(self, directory: Path) -> None:
        with suppress(FileExistsError):
            directory.mkdir(0o700)
            descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            try:
                self._share(descriptor, 0o777 | stat.S_ISGID)
            finally:
                os.close(descriptor)

    def _share(self, descriptor: int, mode: int) -> None:
        """Gives a new file the owner and the access of the repository, within ``mode``."""
        root = self._root.stat()
        shared = root.st_mode & stat.S_IRWXG and (root.st_mode & stat.S_ISGID or not root.st_mode & stat.S_IRWXO)
        with suppress(OSError):  # many network shares have neither owners nor modes
            if os.geteuid() == 0 and root.st_uid:
                os.fchown(descriptor, root.st_uid, root.st_gid)
            if shared:
                os.fchown(descriptor, -1, root.st_gid)
                os.fchmod(descriptor, mode & (stat.S_IRWXU | root.st_mode & (stat.S_IRWXG | stat.S_ISGID)))

    def rely_on(self, name: str) -> None:
        """The next ``sync`` covers this file."""
        self._found.add((self._root / name).parent)

    def sync(self) -> None:
        """Makes the files that were passed to ``rely_on`` durable."""
        with self._syncing:
            for directory in list(self._found):
                self._found.discard(directory)
                self._link(directory)
                sync_directory(directory, if_supported=True)

    def removed(self, names: Iterable[str]) -> None:
        """Makes the removal of these files durable. A record that reappeared would name chunks that were freed."""
        for directory in {(self._root / name).parent for name in names}:
            with suppress(FileNotFoundError):
                sync_directory(directory, if_supported=True)

    def clean(self) -> None:
        """Removes the files that interrupted writers left."""
        with suppress(OSError):  # they only take space
            for path in (self._root / INCOMING).iterdir():
                with suppress(OSError):
                    path.unlink()


def make_directory(path: Path, mode: int = 0o777) -> None:
    """Creates the directory and its parents durably."""
    if not is_directory(path):
        make_directory(path.parent)
        path.mkdir(mode, exist_ok=True)
        sync_directory(path.parent, if_supported=True)


def _name_new(new: Path, target: Path) -> bool:
    """Gives the new file the name ``target``. Returns False if that name exists."""
    try:
        os.link(new, target)
    except FileExistsError:
        return False
    except OSError:  # a file system without links
        if path_exists(target):
            return False
        new.rename(target)
    return True
