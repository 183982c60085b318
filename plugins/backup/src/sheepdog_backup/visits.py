"""Tracks which programs are using a repository, so that they do not interfere with each other.

Each program has a file in ``runs/`` that it rewrites every few seconds as a heartbeat. A file that stays unchanged for
longer belongs to a program that has died. Clocks are not compared.

Backup runs may be concurrent, but a program that removes chunks needs exclusive access. Like every run, it first writes
its own file and then looks for others, so two programs that start at once see each other. A run that was declared dead
because its host was suspended detects that before it publishes its backups, since chunks that it relies on may be gone.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from sheepdog.client.jobs import user_at_host
from sheepdog_backup.manifests import is_run, new_run
from sheepdog_backup.places import DELETED_AT_ONCE, Missing, PlaceError
from sheepdog_backup.repairs import note_repair
from sheepdog_backup.vault import Damaged, Vault, current_config

RUNS = "runs"
ENDED = ".ended"  # the suffix of the file that marks a run as declared dead
BEAT_S = 10.0
DEAD_S = 45.0  # without a heartbeat
POLL_S = 1.0


class Mark(NamedTuple):
    """The content of a program's heartbeat file."""

    who: str
    machine: str
    pid: int
    beat: int
    freeing: bool


class TakenForDead(PlaceError):
    """Another program has declared this run dead."""


class Busy(PlaceError):
    """Another program is using the repository."""

    def __init__(self, who: str) -> None:
        super().__init__(f"{who} is using the repository")
        self.who = who


class Visit:
    """A context manager that registers this process as a user of the repository, and sends its heartbeats."""

    def __init__(self, vault: Vault, run: str, *, freeing: bool = False) -> None:
        self._vault = vault
        self._run = run
        self._mark = Mark(user_at_host(), _machine(), os.getpid(), 0, freeing)
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._beat, name="visit", daemon=True)

    def __enter__(self) -> Visit:
        self._write()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()
        try:
            self._vault.place.delete([_file(self._run), _file(self._run) + ENDED])
        except PlaceError:
            pass  # others will declare this run dead after the timeout

    def check(self) -> None:
        """:raises PlaceError: files that this run has found in the repository may be gone."""
        current_config(self._vault)
        if self._vault.place.has(_file(self._run) + ENDED):
            raise TakenForDead(
                f"{self._vault.place.shown}: another process considered this run dead; run the command again"
            )

    def remove(self, files: Sequence[str]) -> None:
        """Deletes the files. The caller must have exclusive access to the repository.

        :raises TakenForDead: it has lost the exclusive access.
        """
        for start in range(0, len(files), DELETED_AT_ONCE):
            self.check()
            self._vault.place.delete(files[start : start + DELETED_AT_ONCE])
            try:
                self.check()
            except TakenForDead as error:
                note_repair(self._vault)  # a run may have relied on these files meanwhile
                raise TakenForDead(f"{error}, and then check the newest backups with 'dog backup check'") from None

    def _write(self) -> None:
        self._vault.write_fields(_file(self._run), self._mark._asdict())

    def _beat(self) -> None:
        while not self._over.wait(BEAT_S):
            self._mark = self._mark._replace(beat=self._mark.beat + 1)
            try:
                self._write()
            except PlaceError:
                pass  # the run's own requests will report the error


def living(vault: Vault, run: str) -> Mark | None:
    """The heartbeat of that run, or ``None`` if the run is not alive. May take ``DEAD_S`` to decide."""
    first = _read(vault, run)
    if first is None:
        return None
    deadline = time.monotonic() + DEAD_S
    while not (died := _has_died(first)) and time.monotonic() < deadline:
        time.sleep(POLL_S)
        now = _read(vault, run)
        if now is None or now != first:
            return now
    if not died:
        vault.write_fields(_file(run) + ENDED, {})
    vault.place.delete([_file(run)])
    return None


def others(vault: Vault, own: str) -> list[str]:
    """The other runs that have a heartbeat file, whether dead or alive."""
    runs = (file.rpartition("/")[2] for file, _ in vault.place.names(RUNS))
    return [run for run in runs if run != own and is_run(run)]


@contextmanager
def alone(vault: Vault) -> Iterator[Visit]:
    """Gives the block exclusive access to the repository. Runs that start meanwhile wait.

    :raises Busy: another program is using the repository.
    """
    own = new_run()
    with Visit(vault, own, freeing=True) as visit:
        for run in others(vault, own):
            mark = living(vault, run)
            if mark is not None:
                raise Busy(mark.who)
        yield visit


def wait_for_freeing(vault: Vault, own: str) -> None:
    """Waits until no program is removing chunks, so that the existing ones can be relied on."""
    for run in others(vault, own):
        while (mark := _read(vault, run)) is not None and mark.freeing:
            if living(vault, run) is None:
                break


def _read(vault: Vault, run: str) -> Mark | None:
    try:
        return Mark(**vault.read_fields(_file(run)))
    except Missing:
        return None
    except Damaged, TypeError:
        return Mark("somebody", "", 0, -1, True)  # perhaps from another release; its liveness can still be checked


def _file(run: str) -> str:
    return f"{RUNS}/{run}"


def _has_died(mark: Mark) -> bool:
    """Whether the process ran on this host and has ended, which can be checked without waiting."""
    if not mark.machine or mark.machine != _machine():
        return False
    try:
        os.kill(mark.pid, 0)
    except ProcessLookupError:
        return True
    except OSError:
        pass  # another user's process
    return False


def _machine() -> str:
    """Identifies this boot and pid namespace, within which pids are comparable; empty if unknown."""
    try:
        with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
            return f"{file.read().strip()} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return ""
