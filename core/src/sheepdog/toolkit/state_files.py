"""The small files of a base directory, each of which a thin node keeps twice.

Their formats are released, and most have no room for a checksum. A *seal* in an extended attribute therefore has the
checksum and a serial number, and the file in ``copies/`` has the same seal in front of the same content. A reader takes
the copy if the file is missing, damaged or older, but not if it is merely inaccessible. A file without a seal is
accepted if it can be parsed, because an earlier release or the operator has written it. One that does not match its
seal is never accepted, because a flipped bit often leaves it parsable, and a power loss may have destroyed its
unflushed copy.

Nothing is sealed or copied while the directory ``copies`` does not exist, as in a classic cluster.
"""

from __future__ import annotations

import errno
import itertools
import json
import logging
import os
from collections.abc import Callable
from contextlib import suppress
from struct import Struct
from struct import error as StructError

import cbor2
from xxhash import xxh3_64_intdigest

from sheepdog.errors import SheepdogError
from sheepdog.file_reads import is_unreadable
from sheepdog.model.clusterinfo import DiskConfig
from sheepdog.toolkit.directories import (
    is_directory,
    path_exists,
    remove_path,
    replacing,
    sync_directory,
)
from sheepdog.toolkit.file_access import is_inaccessible

logger = logging.getLogger(__name__)

COPIES = "copies"
ATTRIBUTE = "user.sheepdog.seal"
TEMPORARY = ".tmp"
FILE_MODE = 0o660
PARSERS: dict[str, Callable[[bytes], object]] = {
    "access": json.loads,
    "config": DiskConfig.unpack,
    "features": json.loads,
    "identity": json.loads,
    "manifest": json.loads,
    "node_config": bytes,
    "recovery.state": json.loads,
    "redundancy": cbor2.loads,
    "settings": cbor2.loads,
}
"""The files that have copies, besides the epochs. Each parser raises an error for a damaged content."""

_SEAL = Struct("<QQ")  # serial, checksum
_numbers = itertools.count()


def _copy_path(base: str, name: str) -> str:
    return os.path.join(base, COPIES, name.replace("/", "-"))


def keeps_copies(base: str) -> bool:
    """Whether the base directory has ``copies``, as that of a thin node does. An unreadable one counts."""
    try:
        return is_directory(os.path.join(base, COPIES))
    except OSError:
        return True


def is_base(path: str) -> bool:
    """Whether the directory is the base of some sheep, which means that it has a config and epochs.

    Files that are listed count even if they cannot be read. A directory that cannot be listed cannot be erased either.
    """
    with suppress(OSError):
        return {"config", "epoch"} <= set(os.listdir(path))
    return False


def _seal(serial: int, data: bytes) -> bytes:
    return _SEAL.pack(serial, xxh3_64_intdigest(data, serial))


def _serial(seal: bytes, data: bytes) -> int:
    """The serial number in the seal; 0 if the seal does not match the data."""
    serial = _SEAL.unpack(seal)[0] if len(seal) == _SEAL.size else 0
    return serial if seal == _seal(serial, data) else 0


def _read_copy(base: str, name: str, *, needed: bool = False) -> tuple[int, bytes]:
    """The copy's serial number, which is 0 if there is no intact copy, and its content.

    :raises OSError: it is ``needed``, and inaccessible.
    """
    try:
        with open(_copy_path(base, name), "rb") as file:
            seal, data = file.read(_SEAL.size), file.read()
    except OSError as error:
        if needed and is_inaccessible(error):
            raise
        return 0, b""
    return _serial(seal, data), data


def _read_file(path: str) -> tuple[bytes, bytes]:
    """The file's seal, which may be empty, and its content."""
    with open(path, "rb") as file:
        seal = b""
        with suppress(OSError):
            seal = os.getxattr(file.fileno(), ATTRIBUTE)
        return seal, file.read()


def _last_serial(base: str, name: str) -> int:
    """The highest serial number so far. A copy that is unreadable now must not look newer when it returns."""
    serial = _read_copy(base, name)[0]
    if not serial:
        with suppress(OSError):
            return _serial(*_read_file(os.path.join(base, name)))
    return serial


def _is_newer(path: str, serial: int) -> bool:
    """Whether the file's seal shows that the copy with this serial is older. A power loss may have left it so."""
    with suppress(OSError, StructError):
        return bool(_SEAL.unpack(os.getxattr(path, ATTRIBUTE))[0] > serial)
    return False


def _parses(name: str, data: bytes) -> bool:
    try:
        PARSERS.get(name, bytes)(data)
    except (ValueError, RecursionError, cbor2.CBORError, SheepdogError):
        return False
    return bool(data)


def _would_mislead(name: str, data: bytes) -> bool:
    """Whether the file's reader would miss the damage. It takes a malformed config for that of another release."""
    return bool(data) if name == "config" else _parses(name, data)


def _choose(base: str, name: str) -> tuple[bytes | None, str]:
    """The content to use and, if it comes from the copy, what is wrong with the file."""
    serial, copy = _read_copy(base, name)  # first, because a writer replaces it last
    try:
        seal, data = _read_file(os.path.join(base, name))
    except (FileNotFoundError, NotADirectoryError):
        serial, copy = _read_copy(base, name, needed=True)
        return (copy, "is missing") if serial else (None, "")
    except OSError as error:
        if serial and not is_inaccessible(error) and not _is_newer(os.path.join(base, name), serial):
            return copy, f"cannot be read ({error.strerror})"
        if is_unreadable(error):
            advice = "try again if the disk recovers, or delete it to start without it"
            raise OSError(error.errno, f"it is damaged or unreadable, and has no current copy; {advice}") from error
        raise
    if not serial and seal and not _serial(seal, data) and _would_mislead(name, data) and keeps_copies(base):
        raise OSError(errno.EBADMSG, "it is damaged, and has no intact copy; delete it to start without it")
    if not serial or data == copy:
        return data, ""
    if not seal:
        whole = _parses(name, data) and (name in PARSERS or len(data) >= len(copy))
        return (data, "") if whole else (copy, "is damaged")
    return (data, "") if _serial(seal, data) >= serial else (copy, "is damaged or outdated")


def read_state_file(base: str, name: str) -> bytes | None:
    """The content of the file or of its copy; ``None`` if there is neither. Changes nothing.

    :raises OSError: the file is inaccessible, or it is unreadable or damaged and has no copy.
    """
    return _choose(base, name)[0]


def fault_of(base: str, name: str) -> str:
    """A sentence on what is wrong with the file; empty if nothing is. Changes nothing."""
    path = os.path.join(base, name)
    try:
        data, fault = _choose(base, name)
    except OSError as error:
        return f"{path} cannot be read: {error.strerror}"
    if fault:
        return f"{path} {fault}; the node restores it from its copy when it starts"
    return "" if not data or _parses(name, data) else f"{path} is damaged"


def write_state_file(
    base: str,
    name: str,
    data: bytes,
    *,
    follows: Callable[[os.stat_result], None] | None = None,
) -> None:
    """Replaces the file atomically and durably. Its copy is written without a flush.

    :param follows: called when the new file is complete, before it is renamed.
    :raises OSError: the file has its old or its new content.
    """
    path, seal = os.path.join(base, name), b""
    temporary = f"{path}.{next(_numbers)}{TEMPORARY}"  # two threads may write the same file
    if (name in PARSERS or name.startswith("epoch/")) and keeps_copies(base):
        seal = _seal(_last_serial(base, name) + 1, data)
    with replacing(path, FILE_MODE, temporary=temporary) as file:
        file.write(data)
        file.flush()
        if seal:
            with suppress(OSError):
                os.setxattr(file.fileno(), ATTRIBUTE, seal)
        if follows is not None:
            follows(os.fstat(file.fileno()))
    sync_directory(os.path.dirname(path))
    if seal:
        write_copy(base, name, seal + data)


def write_copy(base: str, name: str, sealed: bytes) -> None:
    """Replaces the copy, without a flush. If that fails, it removes the copy."""
    path = _copy_path(base, name)
    try:
        with replacing(path, FILE_MODE, temporary=f"{path}.{next(_numbers)}{TEMPORARY}", flush=False) as file:
            file.write(sealed)
    except OSError:
        with suppress(OSError):
            remove_path(path)  # an outdated copy is worse than none


def remove_copy(base: str, name: str) -> None:
    """Removes the copy durably, before the file is removed on purpose.

    :raises OSError: the copy may still exist.
    """
    if path_exists(path := _copy_path(base, name), follow_symlinks=False):
        remove_path(path)
        sync_directory(os.path.dirname(path))


def protect(base: str, name: str, write: Callable[[str, bytes], None]) -> None:
    """Repairs the file from its copy, or the copy from the file. No other thread may write them meanwhile.

    :param write: calls ``write_state_file``.
    :raises OSError: neither can be read.
    """
    data, fault = _choose(base, name)
    if data is None or not _parses(name, data):
        return
    if fault:
        logger.warning("%s %s; restoring it from %s", os.path.join(base, name), fault, _copy_path(base, name))
        write(name, data)
    else:
        refresh_copy(base, name)


def refresh_copy(base: str, name: str) -> None:
    """Seals and copies a file that is known to be right, if this base directory keeps copies."""
    path, (serial, copy) = os.path.join(base, name), _read_copy(base, name)
    with suppress(OSError):
        former, data = _read_file(path)
        if keeps_copies(base) and not (serial and (former, data) == (_seal(serial, copy), copy)):
            seal = _seal((serial or _serial(former, data)) + 1, data)
            with suppress(OSError):
                os.setxattr(path, ATTRIBUTE, seal)
            write_copy(base, name, seal + data)
