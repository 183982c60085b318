"""A file of the base directory that grows by checksummed records. A thin node keeps a second one in ``copies/``.

The copy is never flushed. The reader takes whichever of the two has more valid records.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from pathlib import Path

from sheepdog.file_reads import read_content
from sheepdog.toolkit.directories import remove_path
from sheepdog.toolkit.state_files import COPIES, write_copy, write_state_file

logger = logging.getLogger(__name__)


def _paths(base: str, name: str) -> tuple[Path, Path]:
    return Path(base, name), Path(base, COPIES, name)


def read_log(base: str, name: str) -> list[bytes]:
    """The contents of the file and of its copy, as far as they can be read."""
    found = []
    for path in _paths(base, name):
        try:
            content = read_content(path)
        except (FileNotFoundError, NotADirectoryError):
            continue
        except OSError as error:
            logger.error("cannot read %s: %s", path, error.strerror)
            continue
        if content.unreadable:  # their zeros count as damaged records
            logger.error("%s has blocks that cannot be read", path)
        found.append(bytes(content.data))
    return found


def write_log(base: str, name: str, data: bytes, *, more: bool) -> None:
    """Durably appends ``data`` to the file (``more``), or replaces the file with it.

    :raises OSError: the file has what it had before, unless even that cannot be restored.
    """
    path, copy = _paths(base, name)
    if not more:
        write_state_file(base, name, data)
        write_copy(base, name, data)
        return
    _append(path, data, flush=True)
    try:
        _append(copy, data, flush=False)
    except OSError:
        with suppress(OSError):
            remove_path(copy)  # it must not continue after a gap


def _append(path: Path, data: bytes, *, flush: bool) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND)
    try:
        size, rest = os.fstat(descriptor).st_size, memoryview(data)
        try:
            while rest:
                rest = rest[os.write(descriptor, rest) :]
            if flush:
                os.fdatasync(descriptor)
        except OSError:
            os.ftruncate(descriptor, size)
            raise
    finally:
        os.close(descriptor)


def spoil_log(base: str, name: str) -> None:
    """Records that the file lacks a change, by a zero byte at its end. That works on a full disk too."""
    for path in _paths(base, name):
        with suppress(OSError), path.open("r+b") as file:
            file.truncate(os.fstat(file.fileno()).st_size + 1)
            os.fsync(file.fileno())
