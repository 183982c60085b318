"""The label of an object disk, and what else can be learnt about a directory without changing it.

The label is a small file with a random id and a generation. It is a file and not an extended attribute so that every
way of copying a disk copies it, and it has a visible name so that ``rm -r DISK/*`` removes it with the objects.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from sheepdog.daemon.data.storage.disk_watch import PROBES
from sheepdog.daemon.data.storage.storedir import FILE_MODE
from sheepdog.daemon.identity import ACCEPT_FILE
from sheepdog.file_reads import read_at
from sheepdog.model.inert import inert
from sheepdog.toolkit import linux
from sheepdog.toolkit.directories import (
    files_below,
    is_directory,
    open_or_replace,
    sync_directory,
)
from sheepdog.toolkit.filestore.disk import LABEL_FILE
from sheepdog.toolkit.filestore.io import write_all

# Every label has the same length, far below a sector: an update in place is atomic and needs no free space.
_LABEL = re.compile(rb"sheepdog disk ([0-9a-f]{32}) generation ([0-9]{20})\n")
_LABEL_BYTES_MAX = 512
_OURS = re.compile(r"(([0-9a-f]{2}|meta)/)?[0-9a-f]{16}[\w.]*|\.stale|packs|sheepdog[.-]\w+|[\w.]+\.tmp")
NAMED_MAX = 3


class Label(NamedTuple):
    """Which disk a directory is, and how recent its content is."""

    id: str
    generation: int

    def pack(self) -> bytes:
        return f"sheepdog disk {self.id} generation {self.generation:020}\n".encode()


def _unpack(data: bytes) -> Label | None:
    match = _LABEL.fullmatch(data)
    return None if match is None else Label(match[1].decode(), int(match[2]))


def read_label(path: str) -> Label | None:
    """The label of the directory; ``None`` if it has no valid one or does not exist.

    :raises OSError: the disk cannot be read.
    """
    try:
        with open(os.path.join(path, LABEL_FILE), "rb") as file:
            return _unpack(file.read(_LABEL_BYTES_MAX))
    except (FileNotFoundError, NotADirectoryError):
        return None


def create_label(path: str, label: Label) -> None:
    """Writes the label durably, in place of any other.

    :raises OSError: the directory may have either label or none.
    """
    fd = open_or_replace(os.path.join(path, LABEL_FILE), os.O_WRONLY | os.O_CLOEXEC, FILE_MODE)
    try:
        content = memoryview(label.pack())
        write_all(fd, content, 0)
        os.ftruncate(fd, len(content))
        os.fsync(fd)
    finally:
        os.close(fd)
    sync_directory(path)


def advance_label(path: str, label: Label) -> bool:
    """Stores the generation that follows ``label``. Returns False if another disk or an older copy is at ``path``.

    :raises OSError: the label has either generation.
    """
    fd = os.open(os.path.join(path, LABEL_FILE), os.O_RDWR | os.O_CLOEXEC)
    try:
        found = _unpack(read_at(fd, _LABEL_BYTES_MAX, 0))
        if found is None or found.id != label.id or found.generation < label.generation:
            return False
        write_all(fd, memoryview(Label(label.id, label.generation + 1).pack()), 0)
        os.fdatasync(fd)
        return True
    finally:
        os.close(fd)


def is_empty(path: str) -> bool:
    """Whether the directory is missing or contains no data, at any depth. One that cannot be listed may have some."""
    try:
        return all(os.path.basename(file) in (LABEL_FILE, ACCEPT_FILE, *PROBES) for file in files_below(path))
    except OSError:
        return False


def some_files(path: str, *, foreign: bool = False) -> str:
    """Names a few of the files in a directory, at any depth, for a message. Empty if there are none.

    :param foreign: only those that are not where a built-in store would put them.
    :raises OSError: the directory exists and cannot be listed.
    """
    found = list(islice(_files(path, foreign=foreign), NAMED_MAX + 1))
    return ", ".join([*map(inert, found[:NAMED_MAX]), *["and more"] * (len(found) > NAMED_MAX)])


def _files(path: str, *, foreign: bool) -> Iterator[str]:
    waiting = [""] if is_directory(path) else []
    while waiting:
        with os.scandir(os.path.join(path, directory := waiting.pop())) as entries:
            for entry in entries:
                name = os.path.join(directory, entry.name)
                if name in ("lost+found", ACCEPT_FILE, *PROBES) or (foreign and _OURS.fullmatch(name)):
                    continue
                if entry.is_dir(follow_symlinks=False):
                    waiting.append(name)
                else:
                    yield name


def mount_point(real_path: str) -> str:
    """The mount point that the path is under, or would be under if it existed. Touches no disk."""
    points = ["/"]
    with suppress(OSError):
        points += [point for point, _ in linux.mounts()]
    return max((point for point in points if f"{real_path}/".startswith(f"{point.rstrip('/')}/")), key=len)
