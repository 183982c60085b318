"""Determines the destination and the format of an exported image from the user's words, and opens it."""

from __future__ import annotations

import errno
import os
import shutil
import stat
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

from sheepdog_cli.dog.images.packing import packing
from sheepdog_cli.dog.images.targets import CannotWrite, FileTarget, StreamTarget, Target, new_image, replaced
from sheepdog_cli.sizes import format_size

STDOUT = "-"
FORMATS = {
    "raw": "raw", "img": "raw", "qcow2": "qcow2", "qcow": "qcow", "qed": "qed", "vmdk": "vmdk", "vhdx": "vhdx",
    "vdi": "vdi", "vhd": "vpc", "vpc": "vpc",
}  # fmt: skip
"""Maps the usual names and file extensions of formats to QEMU's names."""
PACKED = {"gz": "gzip", "xz": "xz", "bz2": "bzip2", "zst": "zstd"}
OTHERS = ("zip", "7z", "rar", "tar", "tgz", "ova", "ovf", "dmg")  # refused: a raw disk with such a name would mislead


class Place(NamedTuple):
    """The destination of an image.

    :param kind: QEMU's name of the format.
    :param packed: the compression; empty for none.
    :param device: it is a device or a pipe, and is written in place.
    """

    path: str
    kind: str
    packed: str
    device: bool


def place_of(word: str, kind: str, *, force: bool) -> Place:
    """The destination that the word names.

    :param kind: the requested format; if it is empty, the file extension decides.
    :param force: allows overwriting a file or a block device.
    :raises CannotWrite: the destination or the format is not supported.
    """
    stem, ending = os.path.splitext(word.lower() if word != STDOUT else "")
    packed = PACKED.get(ending[1:], "")
    if packed:
        ending = os.path.splitext(stem)[1]
    elif ending[1:] in OTHERS and not kind:
        raise CannotWrite(f"cannot write {ending[1:]} files; the supported formats are {', '.join(FORMATS)}")
    chosen = FORMATS.get(kind.lower() if kind else ending[1:], "" if kind else "raw")
    if not chosen:
        raise CannotWrite(f"cannot write the format {kind!r}; the supported formats are {', '.join(FORMATS)}")
    if packed and chosen != "raw":
        raise CannotWrite(f"a compressed file can contain only a raw disk, not a {chosen} image")
    device = word == STDOUT
    if word == STDOUT:
        if sys.stdout.isatty():
            raise CannotWrite("it is a terminal")
    elif os.path.isdir(word):
        raise CannotWrite("it is a directory")
    elif os.path.exists(word):
        mode = os.stat(word).st_mode
        device = not stat.S_ISREG(mode)
        if not force and (stat.S_ISREG(mode) or stat.S_ISBLK(mode)):
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST))
        if device and (chosen != "raw" or packed):
            raise CannotWrite("it is a device, which can take only a raw disk")
    return Place(word, chosen, packed, device)


def check_room(place: Place, needed: int) -> None:
    """Checks that the file system has room for the file.

    :param needed: an upper bound, in bytes.
    :raises CannotWrite: less than that is free.
    """
    if place.device or place.packed:
        return
    directory = os.path.dirname(os.path.realpath(place.path))
    room = os.statvfs(directory)
    free = room.f_bavail * room.f_frsize
    if needed > free:
        raise CannotWrite(
            f"it may need {format_size(needed)}, and {directory} has {format_size(free)} free. Use -f to try anyway"
        )


@contextmanager
def open_place(place: Place, size: int, *, private: bool = False) -> Iterator[Target]:
    """A target for a disk of that size. The image is complete at its destination when the block ends.

    :param private: a file is for its owner alone, even if it replaces one that was not.
    :raises CannotWrite: it cannot be written.
    :raises QemuFailed: likewise.
    :raises OSError: likewise.
    """
    with ExitStack() as stack:
        if place.path == STDOUT and place.kind != "raw":
            # QEMU needs random access.
            directory = stack.enter_context(tempfile.TemporaryDirectory(dir=os.environ.get("TMPDIR") or "/var/tmp"))
            path = os.path.join(directory, "disk")
            with new_image(path, place.kind, size) as target:
                yield target
            with open(path, "rb") as image:
                shutil.copyfileobj(image, sys.stdout.buffer)
            sys.stdout.buffer.flush()
        elif place.device:
            yield _of_device(place.path, size, stack)
        else:
            path = stack.enter_context(replaced(place.path, private=private))
            if place.kind != "raw":
                yield stack.enter_context(new_image(path, place.kind, size))
                return
            file = stack.enter_context(open(path, "wb"))
            if place.packed:
                yield StreamTarget(stack.enter_context(packing(place.packed, file)), size)
            else:
                file.truncate(size)
                yield FileTarget(file.fileno(), size, clean=True)


def _of_device(path: str, size: int, stack: ExitStack) -> Target:
    if path == STDOUT:
        sys.stdout.flush()
        return StreamTarget(open(1, "wb", buffering=0, closefd=False), size)
    if not stat.S_ISBLK(os.stat(path).st_mode):
        return StreamTarget(stack.enter_context(open(path, "wb", buffering=0)), size)
    # O_EXCL fails if the device is mounted.
    descriptor = os.open(path, os.O_WRONLY | os.O_EXCL)
    stack.callback(os.close, descriptor)
    room = os.lseek(descriptor, 0, os.SEEK_END)
    if room < size:
        raise CannotWrite(f"it holds {format_size(room)}, and the VDI needs {format_size(size)}")
    return FileTarget(descriptor, size, clean=False)
