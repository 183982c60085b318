"""Finds and stops the sheep of a base directory, by the lock that it holds."""

from __future__ import annotations

import fcntl
import os
import signal
import struct
from contextlib import suppress

from sheepdog.errors import ConfigError
from sheepdog_cli.sheep.setup import sheep

STOP_S = 60.0
_FLOCK = struct.Struct("hhqqi")  # type, whence, start, length, pid


def process(base: str) -> int | None:
    """The process that holds the lock of a base directory."""
    try:
        with open(os.path.join(base, "lock"), "rb") as lock:
            answer = fcntl.fcntl(lock, fcntl.F_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ConfigError(f"cannot read {error.filename}: {error.strerror}") from None
    kind, *_, pid = _FLOCK.unpack(answer)
    return None if kind == fcntl.F_UNLCK else int(pid)


def exits(base: str) -> bool:
    """Waits for the end of the sheep, and returns whether it came."""
    return sheep.wait_for(lambda: process(base) is None or None, STOP_S) is not None


def stop(base: str) -> None:
    """:raises ConfigError: the sheep keeps running."""
    pid = process(base)
    if pid is not None and pid > 0:  # 0: it is in another PID namespace
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signal.SIGTERM)
    if not exits(base):
        raise ConfigError(f"the sheep of {base} (process {pid}) does not stop; stop it, and run this again")
