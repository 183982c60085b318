"""Distinguishes a file that this process cannot open from one that is damaged.

Permissions, a lack of descriptors or memory, a quota and a read-only file system say nothing about the content of a
file. A node that treated them as damage would replace intact data.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable

from sheepdog.errors import ConfigError

_OWNER = "give the user of the sheep access to it, with chown and chmod"
_DESCRIPTORS = "raise the limit of open files"
_ADVICE = {
    errno.EACCES: _OWNER,
    errno.EPERM: f"{_OWNER}, and check its attributes with lsattr",
    errno.EMFILE: _DESCRIPTORS,
    errno.ENFILE: _DESCRIPTORS,
    errno.ENOMEM: "free some memory",
    errno.EDQUOT: "raise the quota",
    errno.ENOSPC: "free some space",
    errno.EROFS: "mount its file system for writing",
    errno.EAGAIN: "stop the program that has locked it",
}


def is_full(error: OSError) -> bool:
    """Whether the disk is full. A full quota counts as a full disk."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


def is_inaccessible(error: OSError) -> bool:
    """Whether the error comes from the host, and says nothing about the file's content."""
    return error.errno in _ADVICE


def inaccessible(error: OSError, path: str | os.PathLike[str]) -> ConfigError:
    """The error that stops a start, for an ``error`` that satisfies ``is_inaccessible``."""
    advice = _ADVICE[error.errno or 0]
    return ConfigError(f"cannot open {os.fspath(path)}: {error.strerror}; {advice}. The node has not replaced it")


def check_access(paths: Iterable[str | os.PathLike[str]], flags: int = os.O_RDWR) -> None:
    """Checks that the host lets this process open the files. Missing and damaged ones pass.

    Closing a file drops the POSIX locks of the process on it, so none of them may be open as an SQLite database.

    :raises ConfigError: it does not; the message says what to do.
    """
    for path in paths:
        try:
            os.close(os.open(path, flags | os.O_NONBLOCK | os.O_CLOEXEC))
        except OSError as error:
            if is_inaccessible(error):
                raise inaccessible(error, path) from error
