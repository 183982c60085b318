"""From a checked command line to a running daemon: directories, fork, lock, log, pid file.

The starting process exits when the sheep in the background is a member or must wait for others. If the sheep cannot
start, it exits with an error code. Until then it shows warnings and errors, which are in the log as well.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import select
import signal
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from sheepdog.daemon.config import SheepConfig
from sheepdog.errors import ConfigError, SheepdogError
from sheepdog.model.inert import inert
from sheepdog.model.node import NodeId
from sheepdog_cli.sheep import log as sheep_log

logger = logging.getLogger(__name__)

LOG_NAME = "sheep.log"
OBJECTS_NAME = "obj"
# How long the starting process waits. Until the sheep listens, it can still fail for its options, disks or ports.
LISTEN_S = 120.0
JOIN_S = 12.0  # from then on; drivers report after 10 s why they cannot join


class StartError(Exception):
    """The sheep cannot start; the reason was logged."""


def start(config: SheepConfig, *, foreground: bool) -> int:
    """The exit code of this process: of the daemon in the foreground, else of the start.

    In the background the daemon itself never returns from here, it ends its process.
    """
    early = sheep_log.start_early(config.log, config.port)
    try:
        check_mounts(config)
        config = prepare_paths(config)
    except StartError:
        return 1
    if foreground:
        return run(config, early, None, terminal=True)
    return daemonise(config, lambda writer: run(config, early, writer, terminal=False))


def check_mounts(config: SheepConfig) -> None:
    """Checks the disks of a configuration file at the first start. Later the node itself knows their mounts.

    :raises StartError: one is not mounted.
    """
    from sheepdog.daemon.data.storage.identity_files import read_identity
    from sheepdog_cli.late_disks import refuse_unmounted

    with suppress(ConfigError):  # ``prepare_paths`` reports it
        if config.file is None or config.gateway or read_identity(config.base) is not None:
            return
    try:
        refuse_unmounted([disk for disk in config.disks if not disk.startswith(f"{config.base}/")])
    except ConfigError as error:
        _log_lines(error)
        raise StartError from None


def prepare_paths(config: SheepConfig) -> SheepConfig:
    """Creates the base directory and the disk directories, and returns the configuration with absolute paths.

    :raises StartError: one cannot be made, or is not the one that the sheep used last; nothing was created then.
    """
    from sheepdog.daemon.data.storage.disk_survey import DirectoryRefused, survey
    from sheepdog.daemon.data.storage.storedir import create_directory, parse_path

    path = parse_path(",".join((config.base, *config.disks)))
    config = replace(config, base=path.base, disks=path.disks)
    try:
        found = survey(config)
        unused = found.disks.keys() - found.paths
        create_directory(path.base)
        create_directory(f"{path.base}/{OBJECTS_NAME}")
        for disk in path.disks:
            if disk not in unused:
                create_directory(disk)
    except ConfigError as error:
        _log_lines(error)
        if isinstance(error, DirectoryRefused):
            from sheepdog.daemon.refused_start import report_refusal

            report_refusal(config, str(error))
        raise StartError from None
    log = config.log
    if log.destination == "default" and log.path is None:
        log = replace(log, path=f"{path.base}/{LOG_NAME}")
    return replace(config, log=log)


def _log_lines(error: ConfigError) -> None:
    for line in str(error).splitlines():
        logger.error("%s", line)


def daemonise(config: SheepConfig, work: Callable[[int], int], *, verbose: bool = False) -> int:
    """Runs ``work(writer)`` in a background process, which exits with its result.

    It forks twice. The parent waits for what ``Starter`` writes to ``writer``.

    :param verbose: print those messages on stderr even if it is not a terminal.
    """
    reader, writer = os.pipe()
    sys.stdout.flush()
    sys.stderr.flush()
    child = os.fork()
    if child:
        os.close(writer)
        os.waitpid(child, 0)
        return _wait_for_start(reader, config, terminal=verbose or sys.stderr.isatty())
    os.close(reader)
    os.setsid()
    if os.fork():
        os._exit(0)
    end_with(lambda: work(writer))


def end_with(work: Callable[[], int]) -> NoReturn:
    """This process, which was forked off, ends with the result of ``work()``."""
    code = 1
    try:
        code = work()
    except SystemExit as exit_:
        code = exit_.code if isinstance(exit_.code, int) else 1
    except BaseException:
        logger.exception("unexpected end")
    finally:
        logging.shutdown()
        os._exit(code)


def _wait_for_start(reader: int, config: SheepConfig, *, terminal: bool) -> int:
    """The exit code of a start in the background.

    A terminal shows what the sheep says until then. Any other stderr gets it only if the start fails, because scripts
    expect a successful start to be silent. The log has it in both cases.
    """
    withheld = b""
    end_s = time.monotonic() + LISTEN_S
    while select.select([reader], [], [], max(0.0, end_s - time.monotonic()))[0]:
        said = os.read(reader, 1 << 16)
        words, listening, ready = Starter.parse(said)
        if listening:
            end_s = time.monotonic() + JOIN_S
        if terminal:
            _show(words)
        else:
            withheld += words
        if ready:
            return 0
        if not said:
            _show(withheld)
            return 1
    if terminal:
        log = config.log.path or "the system log"
        sys.stderr.write(f"The sheep has not joined its cluster yet. It keeps trying in the background; see {log}.\n")
    return 0


def _show(words: bytes) -> None:
    sys.stderr.write(words.decode("utf-8", "replace"))
    sys.stderr.flush()


class Starter(logging.Handler):
    """Reports to the process that waits for this one to start, which shows warnings and errors until ``ready``."""

    READY = b"\0"
    LISTENING = b"\1"

    @classmethod
    def parse(cls, said: bytes) -> tuple[bytes, bool, bool]:
        """Returns the text to show, and whether the sheep has just begun to listen or has become a member."""
        words, ready, _ = said.partition(cls.READY)
        return words.replace(cls.LISTENING, b""), cls.LISTENING in words, bool(ready)

    def __init__(self, writer: int) -> None:
        super().__init__(logging.WARNING)
        os.set_blocking(writer, False)  # the reader may have been stopped
        self._writer = writer

    def emit(self, record: logging.LogRecord) -> None:
        self.tell((inert(record.getMessage(), keep="\n\t") + "\n").encode("utf-8", "backslashreplace"))

    def tell(self, words: bytes) -> None:
        """Sends the bytes to the starting process."""
        try:
            os.write(self._writer, words)
        except OSError:
            pass  # the starting process has exited; the log has everything

    def ready(self, awaited: Sequence[NodeId]) -> None:
        """Reports that the sheep is a member, and that the cluster waits for these other nodes."""
        logging.getLogger().removeHandler(self)
        if awaited:
            self.tell(f"waiting for {', '.join(node.text for node in awaited)}\n".encode())
        self.tell(self.READY)
        os.close(self._writer)


def detach() -> None:
    """Releases the terminal and the working directory."""
    os.chdir("/")
    null = os.open(os.devnull, os.O_RDWR)
    for standard in (0, 1, 2):
        os.dup2(null, standard)
    if null > 2:
        os.close(null)


def run(config: SheepConfig, early: logging.Handler, writer: int | None, *, terminal: bool) -> int:
    """Runs a sheep in this process until it ends, and returns its exit code.

    :param writer: the pipe for ``Starter``; ``None`` if no process waits for the start.
    :param terminal: stay attached to the terminal.
    """
    from sheepdog.daemon.data.storage.storedir import StoreDirectory

    directory = StoreDirectory(config.base)
    try:
        directory.lock()
    except ConfigError as error:
        _log_lines(error)
        return 1
    _rename_unusable(config.base)
    try:
        log_file = sheep_log.start(config.log, config.port, early, terminal=terminal)
    except OSError as error:
        log = f"log file {config.log.path}" if config.log.path is not None else "system log"
        logger.error("cannot open the %s (%s)", log, os.strerror(error.errno or 0))
        return 1
    sheep_log.start_audit(config.base)
    starter = None
    if writer is not None:
        starter = Starter(writer)
        logging.getLogger().addHandler(starter)
    if not terminal:
        detach()
    os.chdir(config.base)
    _raise_file_limit()
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.signal(signal.SIGHUP, lambda *_: rotate(log_file))
    pid_file = PidFile(config.pid_file)
    try:
        return _serve(config, pid_file, starter)
    finally:
        pid_file.remove()
        directory.unlock()


def _rename_unusable(base: str) -> None:
    """Renames unusable log and socket files in the base directory, so that new ones can be created."""
    for name in (LOG_NAME, sheep_log.AUDIT_NAME, "sock"):
        path = os.path.join(base, name)
        if not os.path.lexists(path) or (Path(path).is_socket() if name == "sock" else _opens(path)):
            continue
        with suppress(OSError):
            os.rename(path, renamed := f"{path}.unusable-{time.strftime('%Y-%m-%d-%H-%M-%S')}")
            logger.warning("%s cannot be used, and is now %s", path, renamed)


def _opens(path: str) -> bool:
    try:
        os.close(os.open(path, os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK))
    except OSError as error:
        return error.errno not in (errno.EISDIR, errno.EIO, errno.EBADMSG, errno.EACCES)
    return True


def rotate(log_file: sheep_log.RotatingFile | None) -> None:
    """Rotates the log, if it is a file."""
    if log_file is not None:
        try:
            log_file.rotate()
        except OSError as error:
            logger.warning("the log cannot be rotated: %s", error.strerror)


def _serve(config: SheepConfig, pid_file: PidFile, starter: Starter | None) -> int:
    def listening() -> None:
        pid_file.write()
        if starter is not None:
            starter.tell(Starter.LISTENING)

    try:
        from sheepdog.daemon.process import main
        from sheepdog_cli.sheep.supervision import Supervision

        ready = starter.ready if starter is not None else None
        with closing(Supervision(listening, ready, config.file)) as supervision:
            return main(config, supervision)
    except SheepdogError as error:
        logger.error("%s", error)
        return error.exit_code
    except Exception:
        logger.exception("unexpected end")
        return 1


class PidFile:
    """The pid file: written when the sheep listens and has asked to join, removed at a clean exit."""

    def __init__(self, path: str | None) -> None:
        """:param path: ``None``: there is none to write."""
        self._path = path
        self._handle = -1

    def write(self) -> None:
        """Locks the file, and writes our process id to it.

        :raises ConfigError: it cannot be written, or another process holds it.
        """
        if self._path is None:
            return
        handle = -1
        try:
            handle = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            fcntl.lockf(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.ftruncate(handle, 0)
            os.write(handle, b"%d\n" % os.getpid())
        except OSError as error:
            if handle >= 0:
                os.close(handle)
            raise ConfigError(f"failed to pid file '{self._path}' - {os.strerror(error.errno or 0)}") from None
        self._handle = handle

    def remove(self) -> None:
        """Removes the file if this process wrote it."""
        if self._handle < 0 or self._path is None:
            return
        os.close(self._handle)
        self._handle = -1
        Path(self._path).unlink(missing_ok=True)


def _raise_file_limit() -> None:
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == hard:
        return
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    except (OSError, ValueError) as error:
        logger.warning("failed to set nofile to suggested %d, max %d: %s", hard, hard, error)
