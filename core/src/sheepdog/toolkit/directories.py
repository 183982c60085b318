"""The names in a directory: looking them up, making them durable, and replacing or exchanging them atomically.

``os.path.exists``, ``glob`` and their relatives answer "no" after any error, so a failing disk looks like an empty one.
The functions here raise the error instead.
"""

from __future__ import annotations

import ctypes
import errno
import fnmatch
import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO

_UNSUPPORTED = frozenset({errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.ENODEV})
_MISSING = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP})
_UNUSABLE = frozenset({errno.EISDIR, errno.EIO, errno.ELOOP, errno.ENXIO, errno.EBADMSG})
_AT_FDCWD, _RENAME_EXCHANGE = -100, 2  # linux/fcntl.h, linux/fs.h

_renameat2 = getattr(ctypes.CDLL(None, use_errno=True), "renameat2", None)  # glibc has it since 2.28
if _renameat2 is not None:
    _renameat2.argtypes = (ctypes.c_int, ctypes.c_char_p, ctypes.c_int, ctypes.c_char_p, ctypes.c_uint)
    _renameat2.restype = ctypes.c_int


def sync_directory(path: str | os.PathLike[str], *, if_supported: bool = False) -> None:
    """Flushes the directory, so that all earlier creations, renames and removals in it survive a power loss.

    :param if_supported: ignore that a file system cannot flush directories, as with SMB and some FUSE shares.
    :raises OSError: the names may not be durable.
    """
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    except OSError as error:
        if not (if_supported and error.errno in _UNSUPPORTED - {errno.ENODEV}):
            raise
    finally:
        os.close(fd)


def _mode(path: str | os.PathLike[str], *, follow_symlinks: bool = True) -> int | None:
    try:
        return (os.stat(path) if follow_symlinks else os.lstat(path)).st_mode
    except OSError as error:
        if error.errno not in _MISSING:
            raise
        return None


def path_exists(path: str | os.PathLike[str], *, follow_symlinks: bool = True) -> bool:
    """Whether the file or directory exists. Since Python 3.14, ``Path.exists`` also says no if the disk fails.

    :raises OSError: the system cannot tell.
    """
    return _mode(path, follow_symlinks=follow_symlinks) is not None


def may_exist(path: str | os.PathLike[str]) -> bool:
    """False only if the system confirms that nothing has this name, not even a broken link (since API 1.6)."""
    try:
        return path_exists(path, follow_symlinks=False)
    except OSError:
        return True


def is_directory(path: str | os.PathLike[str]) -> bool:
    """Whether the path leads to a directory (since API 1.6).

    :raises OSError: the system cannot tell.
    """
    return stat.S_ISDIR(_mode(path) or 0)


def is_file(path: str | os.PathLike[str]) -> bool:
    """Whether the path leads to a regular file (since API 1.6).

    :raises OSError: the system cannot tell.
    """
    return stat.S_ISREG(_mode(path) or 0)


def names_in(directory: str, pattern: str = "*") -> list[str]:
    """The names in the directory that match the shell pattern, in order. A missing directory has none.

    :raises OSError: it cannot be listed.
    """
    try:
        return sorted(fnmatch.filter(os.listdir(directory), pattern))
    except OSError as error:
        if error.errno not in _MISSING:
            raise
        return []


def files_below(disk: str) -> Iterator[str]:
    """The paths of the files at any depth, except those in ``lost+found``. A missing directory has none.

    :raises OSError: a directory cannot be listed.
    """

    def unlisted(error: OSError) -> None:
        if error.errno not in _MISSING:
            raise error

    for directory, directories, names in os.walk(disk, onerror=unlisted):
        if directory == disk and "lost+found" in directories:
            directories.remove("lost+found")
        yield from (os.path.join(directory, name) for name in names)


def remove_path(path: str | os.PathLike[str]) -> None:
    """Removes the file if it exists, or a directory tree that has taken its place.

    :raises OSError: it cannot be removed.
    """
    try:
        os.unlink(path)
    except (FileNotFoundError, NotADirectoryError):
        return
    except IsADirectoryError:
        shutil.rmtree(path)


@contextmanager
def replacing(path: str, mode: int, *, temporary: str = "", flush: bool = True) -> Iterator[BinaryIO]:
    """Yields a new file, which atomically takes the place of ``path`` after the block, even that of a directory.

    The caller flushes the directory, if the new name has to survive a power loss.

    :param temporary: its name until then, in place of ``path`` with ``.tmp``. Any file with that name is removed.
    :param flush: the content is durable before the file gets its name.
    :raises OSError: ``path`` is as before.
    """
    temporary = temporary or f"{path}.tmp"
    try:
        remove_path(temporary)
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            yield file
            if flush:
                file.flush()
                os.fsync(file.fileno())
        try:
            os.rename(temporary, path)
        except IsADirectoryError:
            remove_path(path)
            os.rename(temporary, path)
    except BaseException:
        with suppress(OSError):
            os.unlink(temporary)
        raise


def open_or_replace(path: str | os.PathLike[str], flags: int, mode: int) -> int:
    """Opens or creates a file whose content is expendable. An unusable file is replaced with a new one.

    :raises OSError: the directory does not take a new file either.
    """
    try:
        return os.open(path, flags | os.O_CREAT, mode)
    except OSError as error:
        if error.errno not in _UNUSABLE:
            raise
    remove_path(path)
    return os.open(path, flags | os.O_CREAT, mode)


def exchange_names(one: str | os.PathLike[str], other: str | os.PathLike[str]) -> bool:
    """Exchanges the files of the two names atomically. Returns False where the system cannot do that.

    :raises OSError: both names are as before.
    """
    if _renameat2 is None:
        return False
    if _renameat2(_AT_FDCWD, os.fsencode(one), _AT_FDCWD, os.fsencode(other), _RENAME_EXCHANGE) == 0:
        return True
    code = ctypes.get_errno()
    if code in _UNSUPPORTED:
        return False
    raise OSError(code, os.strerror(code), os.fspath(one))
