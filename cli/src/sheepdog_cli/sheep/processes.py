"""Runs several sheep from one command: one process for each, and this process, which supervises them.

The supervisor starts them, forwards SIGTERM and SIGHUP, and exits when all have exited. If a sheep dies, or cannot
start because its disk is missing, it is restarted with a growing delay while the others serve. A sheep that exits
cleanly, after a cluster shutdown or the failure of its disk, is not restarted, just as a single sheep would not be.
"""

from __future__ import annotations

import ctypes
import logging
import os
import secrets
import select
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from sheepdog.daemon.config import SheepConfig
from sheepdog.errors import ConfigError
from sheepdog_cli.sheep import log as sheep_log
from sheepdog_cli.sheep.siblings import siblings
from sheepdog_cli.sheep.start import (
    PidFile,
    Starter,
    StartError,
    check_mounts,
    daemonise,
    detach,
    end_with,
    prepare_paths,
    rotate,
    run,
)
from sheepdog_cli.sheep.supervision import VARIABLE, ServiceManager

logger = logging.getLogger(__name__)

LOG_NAME = "processes.log"
PAUSE_S = 1.0  # before a sheep that died is started again; doubled each time
PAUSE_MAX_S = 60.0
PR_SET_PDEATHSIG, PR_SET_NAME = 1, 15
FILES_MAX = 1024  # this process has fewer open
PASSED_ON = (signal.SIGTERM, signal.SIGHUP)


def start(config: SheepConfig, *, foreground: bool) -> int:
    """As ``sheep_start.start``, for a configuration with ``others``."""
    early = sheep_log.start_early(config.log, config.port)
    try:
        family = siblings(config)
    except ValueError as error:
        logger.error("%s", error)
        return 1
    if config.log.destination == "default":
        place = _log_directory(config, family)
        if place is None:
            return 1
        config = replace(config, log=replace(config.log, path=f"{place}/{LOG_NAME}"))
    if foreground:
        return Family(config, family, early, None).run()
    # The exit code does not show that only some of the processes have started, so scripts get the messages too.
    return daemonise(config, lambda writer: Family(config, family, early, writer).run(), verbose=True)


def _log_directory(config: SheepConfig, family: list[SheepConfig]) -> str | None:
    """The directory of the supervisor's log; ``None`` if no sheep has a usable directory, which was logged."""
    if config.log.path is not None:
        return os.path.dirname(config.log.path)
    prepared = filter(None, map(_prepared, family))  # a directory that is missing now may appear later
    return next((one.base for one in prepared), None)


def _prepared(config: SheepConfig) -> SheepConfig | None:
    """The configuration after creating its directories; ``None`` if that failed, which was logged."""
    from sheepdog.daemon.data.storage.storedir import create_directory

    try:
        check_mounts(config)
        if config.journal is not None and config.journal.directory is not None:
            create_directory(config.journal.directory)
        return prepare_paths(config)
    except StartError:
        return None
    except ConfigError as error:
        logger.error("%s", error)
        return None


class Member:
    """One sheep, and the process that it has at the moment."""

    def __init__(self, config: SheepConfig) -> None:
        self.config = config
        self.pid = 0  # none
        self.reader = -1  # the pipe to which its ``Starter`` writes
        self.listened = False  # it has opened its disks and ports
        self.ready = False  # it has been a member of the cluster
        self.failed = False  # it could not start so far
        self.code = 0  # its last exit code
        self.since_s = 0.0
        self.pause_s = PAUSE_S
        self.due_s: float | None = None  # when it is started again

    @property
    def living(self) -> bool:
        """Whether it is running, or will be restarted."""
        return bool(self.pid) or self.due_s is not None

    @property
    def start_is_over(self) -> bool:
        """Whether its start is over: it has joined, failed or exited."""
        return self.ready or self.failed or not self.living

    @property
    def name(self) -> str:
        return f"the sheep at port {self.config.port} ({self.config.base})"


class Family:
    """The supervisor of all sheep of one command."""

    def __init__(
        self, config: SheepConfig, members: list[SheepConfig], early: logging.Handler, writer: int | None
    ) -> None:
        """:param writer: the pipe to the process that waits for the start; ``None`` in the foreground."""
        self._config = config
        name = secrets.token_hex(8)
        self._members = [Member(replace(one, family=(name, at, len(members)))) for at, one in enumerate(members)]
        self._early = early
        self._writer = writer
        self._manager = ServiceManager(os.environ.pop(VARIABLE, None))
        self._starter: Starter | None = None
        self._log_file: sheep_log.RotatingFile | None = None
        self._stopping = False
        self._told = False
        self._listening = False
        self._wakeup = -1

    def run(self) -> int:
        """Runs until all sheep have exited, and returns the exit code."""
        pid_file = PidFile(self._config.pid_file)
        try:
            pid_file.write()
        except ConfigError as error:
            logger.error("%s", error)
            return 1
        try:
            with self._signals():
                for member in self._members:
                    self._start(member)
                self._open_log()
                while any(member.living for member in self._members):
                    self._wait()
                    self._report_listening()
                    if not (self._told or self._stopping) and all(member.start_is_over for member in self._members):
                        self._told = True
                        self._manager.tell(READY="1", STATUS=f"{len(self._members)} sheep")
                        if self._starter is not None:
                            self._starter.ready(())
        finally:
            self._manager.close()
            pid_file.remove()
        return max(member.code for member in self._members)

    def _report_listening(self) -> None:
        """Tells the starting process, once, that every sheep either listens or has failed."""
        if self._starter is None or self._listening:
            return
        self._listening = all(member.listened or member.start_is_over for member in self._members)
        if self._listening:
            self._starter.tell(Starter.LISTENING)

    def _open_log(self) -> None:
        self._log_file = sheep_log.start(
            self._config.log, self._config.port, self._early, terminal=self._writer is None
        )
        if self._writer is not None:
            self._starter = Starter(self._writer)
            logging.getLogger().addHandler(self._starter)
            detach()

    @contextmanager
    def _signals(self) -> Iterator[None]:
        """Delivers signals as bytes on the pipe ``_wakeup``."""
        self._wakeup, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        for number in (*PASSED_ON, signal.SIGCHLD):
            signal.signal(number, _noted)
        try:
            yield
        finally:
            signal.set_wakeup_fd(-1)
            os.close(self._wakeup)
            os.close(writer)

    # ---- starting

    def _start(self, member: Member) -> None:
        reader, writer = os.pipe()
        sys.stdout.flush()
        sys.stderr.flush()
        parent = os.getpid()
        pid = os.fork()
        if not pid:
            end_with(lambda: self._become(member, writer, parent))
        os.close(writer)
        member.pid, member.reader, member.since_s, member.due_s = pid, reader, time.monotonic(), None

    def _become(self, member: Member, writer: int, parent: int) -> int:
        """Runs the sheep in the forked process, after dropping all of the supervisor's state except its terminal."""
        signal.set_wakeup_fd(-1)
        for number in (*PASSED_ON, signal.SIGCHLD):
            signal.signal(number, signal.SIG_DFL)
        os.closerange(3, writer)
        os.closerange(writer + 1, FILES_MAX)
        logging.getLogger().handlers[:] = [self._early]
        self._log_file = None
        control = ctypes.CDLL(None).prctl
        control(PR_SET_PDEATHSIG, signal.SIGTERM)  # no sheep outlives a killed supervisor
        control(PR_SET_NAME, f"sheep:{member.config.port}".encode())  # for top
        if os.getppid() != parent:
            return 1
        config = _prepared(member.config)
        return 1 if config is None else run(config, self._early, writer, terminal=self._writer is None)

    # ---- supervision

    def _wait(self) -> None:
        """Waits for the next message, signal or restart time, and handles it."""
        due = [member.due_s for member in self._members if member.due_s is not None]
        timeout = max(0.0, min(due) - time.monotonic()) if due else None
        readers = {member.reader: member for member in self._members if member.reader >= 0}
        for found in select.select([self._wakeup, *readers], [], [], timeout)[0]:
            if found in readers:
                self._hear(readers[found])
            else:
                self._signalled(os.read(found, 1 << 10))
        now = time.monotonic()
        for member in self._members:
            if member.due_s is not None and member.due_s <= now:
                self._start(member)

    def _hear(self, member: Member) -> None:
        """Reads a sheep's report on its start."""
        said = os.read(member.reader, 1 << 16)
        words, listening, ready = Starter.parse(said)
        if listening:
            member.listened = True
        if words and self._starter is not None and not self._told:
            self._starter.tell(words)  # in the foreground the sheep has printed it itself
        if ready:
            member.ready = True
        if ready or not said:
            os.close(member.reader)
            member.reader = -1

    def _signalled(self, numbers: bytes) -> None:
        if signal.SIGHUP in numbers:
            rotate(self._log_file)
            self._pass_on(signal.SIGHUP)
        if signal.SIGTERM in numbers:
            self._stop()
        for member in self._members:
            if member.pid:
                pid, status = os.waitpid(member.pid, os.WNOHANG)
                if pid:
                    self._ended(member, os.waitstatus_to_exitcode(status))

    def _stop(self) -> None:
        self._stopping = True
        self._manager.tell(STOPPING="1", STATUS="stopping")
        for member in self._members:
            member.due_s = None
        self._pass_on(signal.SIGTERM)

    def _pass_on(self, number: int) -> None:
        for member in self._members:
            if member.pid:
                os.kill(member.pid, number)

    def _ended(self, member: Member, code: int) -> None:
        member.pid = 0
        member.code = code if code >= 0 else 128 - code  # as shells report a signal
        if self._stopping:
            return
        if not code:
            logger.info("%s has exited", member.name)
            return
        member.failed = not member.ready
        if all(one.failed for one in self._members):
            self._stop()  # so that the starting process fails at once
            return
        if time.monotonic() - member.since_s > PAUSE_MAX_S:
            member.pause_s = PAUSE_S
        what = "cannot start" if member.failed else "died"
        how = f"signal {-code}" if code < 0 else f"exit code {code}"
        logger.error("%s %s (%s); restarting it in %.0f s", member.name, what, how, member.pause_s)
        member.due_s = time.monotonic() + member.pause_s
        member.pause_s = min(2 * member.pause_s, PAUSE_MAX_S)


def _noted(*_: object) -> None:
    """Does nothing: the number of the signal is already in the wakeup pipe."""
