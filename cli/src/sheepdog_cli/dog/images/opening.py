"""Opens the image that the user names: finds its location, its compression and its format.

The first bytes identify a file, never its name. A raw disk can be read sequentially. The other formats need random
access, so a stream is first copied to an unnamed temporary file, which disappears with the process.
"""

from __future__ import annotations

import os
import stat
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import BinaryIO, NamedTuple

from sheepdog.errors import SheepdogError
from sheepdog.file_reads import read_at
from sheepdog_cli.dog.images import qemu
from sheepdog_cli.dog.images.containers import SIGNATURE_BYTES, recognize
from sheepdog_cli.dog.images.contents import Content, FileContent, ServedContent, StreamContent
from sheepdog_cli.dog.images.links import opened_with
from sheepdog_cli.dog.images.packing import MODULES, unpacked
from sheepdog_cli.dog.images.streams import CannotRead, Stream
from sheepdog_cli.dog.images.web import Download, is_url, shown_url
from sheepdog_cli.dog.images.zeros import write_used
from sheepdog_cli.dog.transfer import Meter

STDIN = "-"
BUFFER_BYTES = 1 << 20
PIECE_BYTES = 4 << 20
HEAD_BYTES = 512  # enough to identify a file's format
TAIL_BYTES = 512
TAR_AT, TAR = 257, b"ustar"
UNPACK = "unpack it, and import the image that is in it"
PAGES = (b"<!doctype html", b"<html")


class How(NamedTuple):
    """How images are opened.

    :param kind: overrides the detected format. ``raw`` also turns off decompression.
    :param linked: other files that the image names are read, too.
    """

    kind: str = ""
    linked: bool = False


def shown(word: str) -> str:
    """The image's name for messages."""
    if word == STDIN:
        return "stdin"
    return shown_url(word) if is_url(word) else word


@contextmanager
def open_image(word: str, how: How, meter: Meter, identified: Callable[[str], None]) -> Iterator[Content]:
    """Opens the image for the duration of the block.

    :param word: a path, a URL, or ``-``.
    :param meter: shows the progress if the image must be copied to a temporary file.
    :param identified: is called before any long work, with a text that changes when the image changes. The text is
        empty if a change cannot be detected.
    :raises CannotRead: it cannot be read, or is not a disk image.
    :raises QemuFailed: as ``qemu.served``.
    """

    def identify(identity: str) -> None:
        identified("" if how.linked else identity)  # the other files can change while the image does not

    with ExitStack() as stack:
        if is_url(word):
            download = Download(word)
            stack.callback(download.close)
            identify(download.identity)
            yield _of_stream(Stream(download), download.length, how, meter, stack)
            return
        try:
            file = _open(word, stack)
            status = os.fstat(file.fileno())
            size = file.seek(0, os.SEEK_END) if _has_places(status, file) else None
            if size is None:
                identify("")
                content = _of_stream(Stream(file), None, how, meter, stack)
            else:
                file.seek(0)
                path = os.path.realpath(f"/proc/self/fd/{file.fileno()}")
                # Writes to a device need not change the modification time of its node.
                identify(f"{path} {size} {status.st_mtime_ns}" if stat.S_ISREG(status.st_mode) else "")
                content = _of_file(file, size, word, how, meter, stack)
        except OSError as error:
            raise CannotRead(error.strerror or str(error)) from error
        yield content


def _open(word: str, stack: ExitStack) -> BinaryIO:
    # Unbuffered: a thread that waits for a pipe must not hold a lock when the process ends.
    if word == STDIN:
        if os.isatty(0):
            raise CannotRead("it is a terminal")
        return stack.enter_context(open(os.dup(0), "rb", buffering=0))  # QEMU's tools have another stdin
    if os.path.isdir(word):
        raise CannotRead("it is a directory")
    return stack.enter_context(open(word, "rb", buffering=0))


def _has_places(status: os.stat_result, file: BinaryIO) -> bool:
    """Whether the file is seekable, unlike a pipe, and is still at its start."""
    return (stat.S_ISREG(status.st_mode) or stat.S_ISBLK(status.st_mode)) and file.tell() == 0


def _of_file(file: BinaryIO, size: int, word: str, how: How, meter: Meter, stack: ExitStack) -> Content:
    descriptor = file.fileno()
    if not size:
        raise CannotRead("it is empty")
    kind = _kind(read_at(descriptor, HEAD_BYTES, 0), how) or ("" if how.kind else _by_tail(descriptor, size))
    if kind in MODULES:
        buffered = open(descriptor, "rb", buffering=BUFFER_BYTES, closefd=False)  # noqa: SIM115  as long as the file
        return _of_stream(Stream(buffered), size, how, meter, stack)
    if not kind:
        return FileContent(descriptor, size)
    # QEMU finds the files that the image depends on relative to its path.
    path = f"/dev/fd/{descriptor}" if word == STDIN else os.path.abspath(word)
    return _served(path, kind, how, descriptor, stack)


def _of_stream(stream: Stream, length: int | None, how: How, meter: Meter, stack: ExitStack) -> Content:
    """:param length: of the stream, if that is known."""
    source = stream
    size = length
    while (kind := _kind(stream.peek(HEAD_BYTES), how)) in MODULES:
        stream = unpacked(kind, stream)
        size = None
    if not stream.peek(1):
        raise CannotRead("it is empty")
    if not kind:
        return StreamContent(stream, size, source, length or 0)
    file = _in_a_file(stream, source, length or 0, meter, stack)
    return _served(f"/dev/fd/{file.fileno()}", kind, how, file.fileno(), stack)


def _served(path: str, kind: str, how: How, descriptor: int, stack: ExitStack) -> Content:
    others = [] if how.linked else opened_with(descriptor, kind)
    others = others or list(qemu.inspect(path, kind, (descriptor,)).others)
    if others and not how.linked:
        names = ", ".join(others)
        raise CannotRead(
            f"it depends on {names}. Use --linked to read those files too, but only if you trust the image: it can "
            "name any file"
        )
    qemu.check_whole(path, kind, (descriptor,))
    try:
        return ServedContent(stack.enter_context(qemu.served(path, kind, files=(descriptor,))))
    except SheepdogError as error:
        raise CannotRead(str(error)) from error


def _kind(head: bytes, how: How) -> str:
    """The format of a file with these first bytes; empty for a raw disk.

    :raises CannotRead: it is an archive or a web page.
    """
    found = recognize(head[:SIGNATURE_BYTES])
    if how.kind and (how.kind == "raw" or found is None or found.name not in MODULES):
        return how.kind.removeprefix("raw")
    if found is not None and found.name == "zip":
        raise CannotRead(f"it is a zip archive: {UNPACK}")
    if head[TAR_AT : TAR_AT + len(TAR)] == TAR:
        raise CannotRead(f"it is a tar archive, as .ova files are: {UNPACK}")
    if head[:SIGNATURE_BYTES].lstrip().lower().startswith(PAGES):
        raise CannotRead("it is a web page, not a disk image")
    if found is None:
        return ""
    return "qcow" if found.name == "qcow2" and head[4:8] == b"\0\0\0\1" else found.name


def _by_tail(descriptor: int, size: int) -> str:
    """Detects the formats whose signature is in a trailer after the disk."""
    tail = read_at(descriptor, TAIL_BYTES, max(size - TAIL_BYTES, 0))
    return next((kind for magic, kind in ((b"conectix", "vpc"), (b"koly", "dmg")) if tail.startswith(magic)), "")


def _in_a_file(stream: Stream, source: Stream, total: int, meter: Meter, stack: ExitStack) -> BinaryIO:
    """Copies the stream to a file without a name, which ``stack`` closes.

    :raises CannotRead: there is no room for it.
    """
    place = os.environ.get("TMPDIR") or "/var/tmp"  # /tmp is often memory
    try:
        file = stack.enter_context(tempfile.TemporaryFile(dir=place, buffering=0))  # noqa: SIM115  on the stack
        size = before = 0
        with meter.running(total):
            while data := stream.read(PIECE_BYTES):
                write_used(file.fileno(), data, size)
                size += len(data)
                meter.advance(source.position - before)
                before = source.position
                meter.show()
            file.truncate(size)
        return file
    except OSError as error:
        raise CannotRead(
            f"this image must be copied to a temporary file first, which failed in {place}: {error.strerror}. Set "
            "TMPDIR to use another directory"
        ) from error
