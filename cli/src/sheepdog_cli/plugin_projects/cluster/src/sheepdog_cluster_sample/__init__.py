"""Cluster driver for the sheep of one host, which share a directory: ``sheep -c sample:DIRECTORY``.

The directory is the log of the cluster: record 7 is the file ``7``. A record gets the next number by a hard link, which
fails if another member was faster. All members therefore read the same records in the same order. ``GroupState``
interprets the records, and ``ServiceSession`` implements most of a session.

Each member also touches a file of its own as a heartbeat. If that stops for ``SESSION_S``, the others write to the log
that the member is dead. The member itself must notice the loss of its session before that.

Limits: old records are never removed. Choose a directory below ``/dev/shm``, which is empty after each reboot.
"""

from __future__ import annotations

import math
import os
import time
from contextlib import suppress
from pathlib import Path
from tempfile import NamedTemporaryFile

import anyio
import anyio.lowlevel
from anyio.abc import TaskGroup

from sheepdog.api import (
    ClusterDriver,
    ClusterError,
    ClusterUnavailable,
    ConfigError,
    GroupState,
    Node,
    RecordDamaged,
    ServiceDriver,
    ServiceSession,
    hookimpl,
    map_errors,
)

SHEEPDOG_API = (1, 0)

SESSION_S = 3.0
BEAT_S = 0.3
POLL_S = 0.01


class DirectorySession(ServiceSession):
    """One member."""

    detection_s = SESSION_S + 2 * BEAT_S

    def __init__(self, directory: Path, me: Node, ended: set[bytes]) -> None:
        super().__init__(me, str(directory), SESSION_S, ended)
        self._directory = directory
        self._count = 0  # of the records that were read
        self._pulses: dict[bytes, tuple[int, float]] = {}  # of the others, and when each was new

    async def begin(self, tasks: TaskGroup, greeting: bytes) -> None:
        try:
            with map_errors({OSError: ClusterUnavailable}):
                self._directory.mkdir(parents=True, exist_ok=True)
                while await self._read():
                    pass
                await self._outlast_namesake()
                self._beat(time.monotonic())
        except RecordDamaged as error:
            raise ConfigError(f"{self._directory} is in use by something else: {error}") from error
        tasks.start_soon(self._follow)
        tasks.start_soon(self._live)
        await self.enter(greeting)

    async def disconnect(self) -> None:
        self._pulse(self.id).unlink(missing_ok=True)

    # ---- the log

    async def append(self, record: bytes) -> None:
        await anyio.lowlevel.checkpoint()
        self.check_lost()
        with map_errors({OSError: ClusterUnavailable}), NamedTemporaryFile(dir=self._directory) as file:
            file.write(record)
            file.flush()
            number = self._count + 1
            while not self._link(file.name, number):
                number += 1
        if not self.alive():  # otherwise no death record came first, so this one counts
            self.lose("it was silent for too long")
        self.check_lost()

    def _link(self, name: str, number: int) -> bool:
        try:
            os.link(name, self._directory / str(number))
        except FileExistsError:
            return False
        return True

    async def _read(self) -> bool:
        """The next record was taken, if there is one."""
        await anyio.lowlevel.checkpoint()
        try:
            record = (self._directory / str(self._count + 1)).read_bytes()
        except FileNotFoundError:
            return False
        self._count += 1
        await self.take(record)
        return True

    async def _follow(self) -> None:
        try:
            while self.lost is None:
                if not await self._read():
                    await anyio.sleep(POLL_S)
        except (OSError, RecordDamaged) as error:
            self.lose(str(error))

    # ---- life and death

    def _pulse(self, session: bytes) -> Path:
        return self._directory / f"{session.hex()}.pulse"

    def _beat(self, now_s: float) -> None:
        """The others see that we lived at ``now_s``, and give us a session time from then on at least."""
        self._pulse(self.id).touch()
        self.contact(now_s)

    def _silence_s(self, session: bytes) -> float:
        """For how long its pulse has certainly stood still; for ever if the session was left."""
        before_s = time.monotonic()  # we may be stopped at any line
        try:
            pulse = self._pulse(session).stat().st_mtime_ns
        except FileNotFoundError:
            return math.inf
        known, since_s = self._pulses.get(session, (0, 0.0))
        if pulse != known:
            self._pulses[session] = pulse, time.monotonic()
            return 0.0
        return before_s - since_s

    async def _outlast_namesake(self) -> None:
        """No live member has our identity.

        :raises ConfigError: one has.
        """
        former = self.state.named(self.me)
        if former is not None and self._silence_s(former.session) < SESSION_S:
            while (silence_s := self._silence_s(former.session)) < SESSION_S:
                if not silence_s:
                    raise ConfigError(f"{self.me.id.text} is in use by another sheep of {self._directory}")
                await anyio.sleep(BEAT_S)

    async def _live(self) -> None:
        while self.lost is None:
            now_s = time.monotonic()
            if now_s > self.deadline_s:
                self.lose("it was silent for too long")
                return
            with suppress(OSError, ClusterError):  # if the error persists, the deadline passes
                self._beat(now_s)
                for session in tuple(self.state.members):
                    if session != self.id and self._silence_s(session) > SESSION_S:
                        await self.append(GroupState.leave_record(session))
                        self._pulse(session).unlink(missing_ok=True)
            await anyio.sleep(BEAT_S)


class DirectoryDriver(ServiceDriver):
    """The cluster of all sheep that name the same directory."""

    name = "sample"
    detection_s = DirectorySession.detection_s
    default_host = "127.0.0.1"

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory

    def session(self, me: Node) -> DirectorySession:
        return DirectorySession(self._directory, me, self.ended)


@hookimpl
def sheepdog_cluster_driver(options: str) -> ClusterDriver:
    """A driver for the cluster in the directory ``options``. Nothing is opened yet.

    :raises ConfigError: no directory is named.
    """
    if not options:
        raise ConfigError("sample: name a directory, for example: sheep -c sample:/dev/shm/flock")
    return DirectoryDriver(Path(options).absolute())
