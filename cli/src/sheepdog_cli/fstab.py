"""Adds and removes the lines of /etc/fstab that mount the disks of a node.

util-linux reads ``LIBMOUNT_FSTAB`` in place of that file, and so does this module.
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from sheepdog.toolkit.directories import replacing, sync_directory

VARIABLE = "LIBMOUNT_FSTAB"
_ESCAPED = str.maketrans({" ": "\\040", "\\": "\\134"})
_OCTAL = re.compile(r"\\([0-7]{3})")
_BY_UUID = re.compile(r"""(UUID=|/dev/disk/by-uuid/)["']?(?P<uuid>[^"']+)["']?""")


def path() -> str:
    """The file in use."""
    return os.environ.get(VARIABLE) or "/etc/fstab"


def is_writable() -> bool:
    """Whether this user can change the file, or create it."""
    return os.access(path() if os.path.exists(path()) else os.path.dirname(path()), os.W_OK)


def mount_point_of(uuid: str) -> str | None:
    """Where the file system is mounted at boot; ``None`` if it is not listed, or the file is unreadable."""
    with suppress(OSError), open(path(), "rb") as file:
        return next((point for listed, point in map(_entry, file) if listed == uuid), None)
    return None


def add(uuid: str, mount_point: str, filesystem: str, options: str) -> None:
    """:raises OSError: the line may be missing."""
    line = f"UUID={uuid} {mount_point.translate(_ESCAPED)} {filesystem} {options} 0 2\n"
    with _locked(), open(path(), "a+b") as file:  # appending keeps the owner, the labels and links to the file
        file.seek(0)
        file.write(b"\n" * (file.read()[-1:] not in (b"", b"\n")) + os.fsencode(line))
        file.flush()
        os.fsync(file.fileno())


def remove(uuid: str, mount_point: str) -> None:
    """Every other byte stays. After a crash the file is valid, with or without the line.

    :raises OSError: the line may still be there.
    """
    real = os.path.realpath(path())
    with _locked(), open(real, "r+b") as file:
        lines = file.readlines()
        kept = b"".join(line for line in lines if _entry(line) != (uuid, mount_point))
        if _replace(real, kept):
            return
        # Shifting the other lines in place could tear them, whereas one byte turns a line into a comment.
        offset = 0
        for line in lines:
            if _entry(line) == (uuid, mount_point):
                os.pwrite(file.fileno(), b"#", offset)
            offset += len(line)
        os.fsync(file.fileno())


def _replace(real: str, content: bytes) -> bool:
    """Returns False if the file cannot be exchanged, because it is a mount point or has a second name."""
    status, new = os.stat(real), f"{real}.sheepdog"
    if status.st_nlink > 1:
        return False
    try:
        with replacing(real, 0o600, temporary=new) as file:
            shutil.copystat(real, new)
            os.fchown(file.fileno(), status.st_uid, status.st_gid)
            file.write(content)
    except OSError as error:
        if error.errno in (errno.EBUSY, errno.EROFS):
            return False
        raise
    sync_directory(os.path.dirname(real))
    return True


@contextmanager
def _locked() -> Iterator[None]:
    """Excludes other commands of Sheepdog. The lock is on the directory, because the file is exchanged."""
    fd = os.open(os.path.dirname(os.path.realpath(path())), os.O_RDONLY | os.O_CLOEXEC)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(fd)


def _entry(line: bytes) -> tuple[str, str]:
    """The UUID and the mount point; both empty for any other kind of line."""
    source, point, *_ = (*os.fsdecode(line).split(), "", "")
    if not point or not (found := _BY_UUID.fullmatch(source)):
        return "", ""
    return found["uuid"], os.path.normpath(_OCTAL.sub(lambda code: chr(int(code[1], 8)), point))
