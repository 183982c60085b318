"""Text files: those that people wrote, in whatever encoding their editor saved them, and those that we write.

UTF-8 and UTF-16 are understood, with or without a byte-order mark, which is not part of the text. Lines may end as on
any system.
"""

from __future__ import annotations

import io
import json
import os
from contextlib import suppress

from sheepdog.errors import ConfigError
from sheepdog.toolkit.directories import replacing


def read_text(path: str) -> str:
    """The text of a file; its lines end with ``\\n`` alone.

    :raises ConfigError: it cannot be read, or is not text; the message says why, and does not name the file.
    """
    try:
        with open(path, "rb") as file:
            data = file.read()
    except OSError as error:
        raise ConfigError(str(error.strerror)) from error
    return decode_text(data)


def decode_text(data: bytes) -> str:
    """As ``read_text``, for the content of a file or a pipe (since API 1.6)."""
    try:
        return io.StringIO(data.decode(json.detect_encoding(data)), newline=None).read()
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"line {line} is not valid {error.encoding.upper()}; save the file as UTF-8") from error


def read_secret(path: str, what: str) -> str:
    """Reads a secret: the first line of a file, without surrounding white space. It can be empty.

    :param what: the name of the file in messages, such as ``raft password file``.
    :raises ConfigError: the file cannot be read, or is not text.
    """
    return read_named(path, what).partition("\n")[0].strip()


def read_named(path: str, what: str) -> str:
    """As ``read_text``, with an error that names the file as ``what``, such as ``the certificate``."""
    try:
        return read_text(path)
    except ConfigError as error:
        raise ConfigError(f"cannot read {what} {path}: {error}") from error


def write_text(path: str, text: str, *, mode: int = 0o644) -> None:
    """Replaces a file atomically. Users that ``mode`` excludes cannot read it at any time.

    An existing file keeps its owner. Missing directories are created.

    :raises ConfigError: it cannot be written.
    """
    try:
        os.makedirs(os.path.dirname(path) or ".", mode=0o755, exist_ok=True)
        with replacing(path, mode, temporary=f"{path}.new") as file:
            os.fchmod(file.fileno(), mode)
            with suppress(FileNotFoundError):
                former = os.stat(path)
                if os.geteuid() == 0:
                    os.fchown(file.fileno(), former.st_uid, former.st_gid)
            file.write(text.encode())
    except UnicodeEncodeError:
        raise ConfigError(f"a path in it is not valid UTF-8, so {path} cannot name it") from None
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror}") from None
