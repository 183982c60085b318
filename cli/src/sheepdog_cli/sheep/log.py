"""The log of the daemon: three line formats, a file that rotates, the system log, or stderr.

Everything goes through the standard library's root logger, so plugins and libraries end up in the same log. The level
in force is the root logger's. The debug messages of libraries are left out.
"""

from __future__ import annotations

import faulthandler
import json
import logging
import os
import sys
import threading
import time
from typing import TextIO

from sheepdog.daemon.config import LOG_LEVELS, LOGGING_LEVELS, LogConfig
from sheepdog.model.inert import inert
from sheepdog.model.plural import plural
from sheepdog.plugins import plugin_packages
from sheepdog.toolkit import audit

ROTATE_BYTES = 500 * 1000 * 1000
ROOM_BYTES = 32 << 20  # the log leaves this free, or 1/40 of a small disk: half of what objects leave free
AUDIT_NAME = "audit.log"
MAIN_THREAD_NAME = "main"

_SHOWN = {60: "EMERG", 55: "ALERT", 50: "CRIT", 40: "ERROR", 30: "WARN", 25: "NOTICE", 20: "INFO", 10: "DEBUG"}
_COLORS = {60: "41", 55: "41", 50: "31", 40: "31", 30: "33", 25: "36", 20: "32", 10: "37"}


def _thread(record: logging.LogRecord) -> tuple[str, int]:
    """The name of the thread and its kernel id, 0 for the main one."""
    if record.thread == threading.main_thread().ident:
        return MAIN_THREAD_NAME, 0
    return record.threadName or "thread", threading.get_native_id()


class ServerFormatter(logging.Formatter):
    """``Nov 21 09:14:02   INFO [main] main(311) message``."""

    def __init__(self, *, color: bool = False) -> None:
        super().__init__()
        self._color = color

    def format(self, record: logging.LogRecord) -> str:
        when = time.strftime("%b %e %H:%M:%S", time.localtime(record.created))
        name, tid = _thread(record)
        who = f"{name} {tid}" if tid else name
        level = _SHOWN.get(record.levelno, record.levelname)
        text = f"{when} {level:>6} [{who}] {record.funcName}({record.lineno}) {_message(self, record)}"
        if self._color:
            return f"\033[{_COLORS.get(record.levelno, '0')}m{text}\033[0m"
        return text


class DefaultFormatter(logging.Formatter):
    """The message alone."""

    def format(self, record: logging.LogRecord) -> str:
        return _message(self, record)


class JsonFormatter(logging.Formatter):
    """One JSON object per line, with the keys, their order and the spacing that log parsers expect."""

    def __init__(self, port: int) -> None:
        super().__init__()
        self._port = port

    def format(self, record: logging.LogRecord) -> str:
        name, tid = _thread(record)
        second, fraction = divmod(record.created, 1)
        message = inert(json.dumps(_raw_message(self, record), ensure_ascii=False))
        worker = json.dumps(name, ensure_ascii=False)
        return (
            f'{{ "user_info": {{"program_name": "sheep", "port": {self._port}}},'
            f'"body": {{"second": {int(second)}, "usecond": {int(fraction * 1_000_000)}, '
            f'"worker_name": {worker}, "worker_idx": {tid}, "func": "{record.funcName}", '
            f'"line": {record.lineno}, "msg": {message}}} }}'
        )


class LibraryFilter(logging.Filter):
    """Below INFO, passes only the records of Sheepdog and its plugins. Libraries are noisy: kazoo logs heartbeats."""

    def __init__(self) -> None:
        super().__init__()
        self._heard = {"sheepdog": True, "sheepdog_cli": True}  # package -> whether its records pass

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno >= logging.INFO:
            return True
        package = record.name.partition(".")[0]
        heard = self._heard.get(package)
        if heard is None:
            heard = self._heard[package] = package in plugin_packages()
        return heard


def _raw_message(formatter: logging.Formatter, record: logging.LogRecord) -> str:
    text = record.getMessage()
    if record.exc_info:
        text += "\n" + formatter.formatException(record.exc_info)
    return text


def _message(formatter: logging.Formatter, record: logging.LogRecord) -> str:
    """The message, with control characters escaped. Further lines are indented, so a name cannot forge a record."""
    return inert(_raw_message(formatter, record), keep="\n\t").replace("\n", "\n  ")


class RotatingFile(logging.Handler):
    """Appends to a file, and rotates it at ``ROTATE_BYTES`` or on request. The old file gets the time in its name.

    The sheep needs the last free space of the disk more than the log does. With less than ``room_bytes`` free, lines
    are dropped, and their number is logged when there is space again.
    """

    def __init__(self, path: str, *, room_bytes: int = ROOM_BYTES) -> None:
        """:raises OSError: the file cannot be opened."""
        super().__init__()
        self._path = path
        self._room_bytes = room_bytes
        self._left_out = 0
        self._fd = self._open()

    def _open(self) -> int:
        fd = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)
        faulthandler.enable(fd)
        return fd

    def emit(self, record: logging.LogRecord) -> None:
        try:
            text = self.format(record)
        except Exception:
            self.handleError(record)
            return
        # An error of the log cannot be logged, and must not stop the sheep.
        try:
            if not self._has_room():
                self._left_out += 1
                return
            if self._left_out:
                self._write(
                    f"({plural(self._left_out, 'line is', 'lines are')} missing here, because the disk was full)\n"
                )
                self._left_out = 0
            self._write(f"{text}\n")
            if os.fstat(self._fd).st_size >= ROTATE_BYTES:
                self.rotate()
        except OSError:
            self._left_out += 1

    def _has_room(self) -> bool:
        status = os.fstatvfs(self._fd)
        return status.f_bavail * status.f_frsize >= min(self._room_bytes, status.f_blocks * status.f_frsize // 40)

    def _write(self, text: str) -> None:
        data = text.encode("utf-8", "backslashreplace")
        while data:  # unbuffered, so that a crash loses no line
            data = data[os.write(self._fd, data) :]

    def rotate(self) -> None:
        """Renames the file, unless this minute's name is taken or the file has been moved, and opens the log again.

        :raises OSError: that failed; logging continues in the old file.
        """
        self.acquire()
        try:
            rotated = f"{self._path}.{time.strftime('%Y-%m-%d-%H-%M')}"
            if os.path.lexists(self._path) and not os.path.lexists(rotated):
                os.rename(self._path, rotated)
            old, self._fd = self._fd, self._open()
            os.close(old)
        finally:
            self.release()

    def close(self) -> None:
        if self._fd >= 0:
            faulthandler.disable()
            os.close(self._fd)
            self._fd = -1
        super().close()


class AuditFile(logging.Handler):
    """One JSON object per line. The file is opened for each record, so it can be renamed or removed at any time."""

    def __init__(self, path: str) -> None:
        super().__init__()
        self._path = path

    def emit(self, record: logging.LogRecord) -> None:
        when = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(record.created))
        line = json.dumps({"time": when, **json.loads(record.getMessage())})
        try:
            with open(os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o640), "w") as file:
                file.write(f"{line}\n")
        except OSError as error:
            logging.getLogger(__name__).warning("cannot write to %s (%s): %s", self._path, error.strerror, line)


def start_audit(base: str) -> None:
    """Sends audit records to the file in this base directory."""
    logging.getLogger(audit.LOGGER).addHandler(AuditFile(os.path.join(base, AUDIT_NAME)))


class JournalFormatter(logging.Formatter):
    """Begins each line with its priority, as systemd's journal reads it (sd-daemon(3))."""

    def __init__(self, inner: logging.Formatter) -> None:
        super().__init__()
        self._inner = inner

    def format(self, record: logging.LogRecord) -> str:
        priority = min(sum(level > record.levelno for level in LOGGING_LEVELS), len(LOGGING_LEVELS) - 1)
        return "\n".join(f"<{priority}>{line}" for line in self._inner.format(record).split("\n"))


def _stderr_is_journal() -> bool:
    """systemd names the stream that it has connected to the journal in JOURNAL_STREAM."""
    try:
        status = os.fstat(sys.stderr.fileno())
    except OSError, ValueError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


class Stream(logging.StreamHandler[TextIO]):
    """A stream handler that drops what it cannot write, as when the disk is full or the pipe is closed."""

    def handleError(self, record: logging.LogRecord) -> None:
        if not isinstance(sys.exc_info()[1], OSError):
            super().handleError(record)


def make_formatter(config: LogConfig, port: int, *, terminal: bool = False) -> logging.Formatter:
    """The formatter of the chosen format."""
    if config.format == "json":
        return JsonFormatter(port)
    if config.format == "default":
        return DefaultFormatter()
    return ServerFormatter(color=terminal)


def start_early(config: LogConfig, port: int) -> logging.Handler:
    """Messages go to stderr, in the chosen format, until the real log is open. Returns the handler to replace."""
    handler = Stream(sys.stderr)
    formatter = make_formatter(config, port, terminal=sys.stderr.isatty())
    handler.setFormatter(JournalFormatter(formatter) if _stderr_is_journal() else formatter)
    handler.addFilter(LibraryFilter())
    for level, shown in _SHOWN.items():
        logging.addLevelName(level, shown)
    root = logging.getLogger()
    root.addHandler(handler)
    root.setLevel(LOGGING_LEVELS[LOG_LEVELS.index(config.level)])
    return handler


def start(config: LogConfig, port: int, early: logging.Handler, *, terminal: bool = False) -> RotatingFile | None:
    """Starts logging to the configured destination. Returns the file handler, if there is one, for rotation.

    :param terminal: also keep logging to stderr.
    :raises OSError: the log file cannot be opened.
    """
    handler: logging.Handler
    if config.destination == "stdout":
        faulthandler.enable(2)  # the stacks of a process that crashes, as in a file
        return None  # the early handler is the right one
    if config.destination == "syslog":
        from logging.handlers import SysLogHandler

        class SystemLog(SysLogHandler):
            ident = "sheep: "

            def mapPriority(self, levelName: str) -> str:
                return {"WARN": "warning", "ERROR": "err"}.get(levelName, levelName.lower())

        handler = SystemLog("/dev/log")
    else:
        assert config.path is not None
        handler = RotatingFile(config.path)
    handler.setFormatter(make_formatter(config, port))
    handler.addFilter(LibraryFilter())
    root = logging.getLogger()
    root.addHandler(handler)
    if not terminal:
        root.removeHandler(early)
    return handler if isinstance(handler, RotatingFile) else None
