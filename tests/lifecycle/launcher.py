"""Runs dog in forked processes that can be killed or paused at any step, and that have a clock of their own.

A step is a request to a sheep or an access to a repository. This file is also the server that forks: it has imported
everything, so a command costs milliseconds.
"""

from __future__ import annotations

import itertools
import json
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import NamedTuple

HANG_S = 120.0
FAULTS = ("kill", "terminate", "stop", "hold")
"""``stop`` freezes the whole process, so others consider it dead. With ``hold`` it still sends heartbeats."""


class Ended(NamedTuple):
    code: int
    out: str
    err: str


class Command:
    """One dog, until ``wait`` has told its end."""

    def __init__(self, launcher, directory, pid, words):
        self._launcher, self._directory, self._pid = launcher, directory, pid
        self.words = words
        self.ended = None

    def wait(self, seconds=HANG_S):
        """Whether it has ended or paused within that time."""
        deadline = time.monotonic() + seconds
        while self.ended is None and not (self._directory / "paused").exists():
            code = self._launcher.ask({"poll": self._pid})
            if code is not None:
                self.ended = Ended(code, *((self._directory / name).read_text() for name in ("out", "err")))
                assert "Traceback" not in self.ended.err, f"dog {' '.join(self.words)}: {self.ended.err}"
            elif time.monotonic() > deadline:
                return False
            else:
                time.sleep(0.01)
        return True

    def resume(self):
        (self._directory / "paused").unlink(missing_ok=True)

    def finish(self):
        """Lets it continue, and waits for its end."""
        deadline = time.monotonic() + HANG_S
        while self.ended is None:
            assert time.monotonic() < deadline, f"dog {' '.join(self.words)} hangs"
            self.resume()
            os.kill(self._pid, signal.SIGCONT)
            self.wait(0.05)
        return self.ended

    def kill(self):
        if self.ended is None:
            os.kill(self._pid, signal.SIGKILL)
            self.finish()


class Launcher:
    """The server. Use it in a ``with`` block."""

    def __init__(self, base: Path):
        self._base = base
        self._numbers = itertools.count()
        self._commands = []

    def __enter__(self):
        self._server = subprocess.Popen([sys.executable, __file__], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        return self

    def __exit__(self, *_):
        for command in self._commands:
            command.kill()
        self._server.communicate()

    def ask(self, message):
        self._server.stdin.write(json.dumps(message).encode() + b"\n")
        self._server.stdin.flush()
        return json.loads(self._server.stdout.readline())

    def start(self, address, words, *, fault="", step=0, clock_s=0.0, stdin=b"", only=""):
        """
        :param step: before which the fault happens, from 0 on.
        :param clock_s: by which its clock is ahead.
        :param only: steps count only if their description has this text, such as ``write backups/``.
        """
        directory = self._base / f"dog{next(self._numbers)}"
        directory.mkdir()
        (directory / "in").write_bytes(stdin)
        words = list(map(str, words))
        job = {"address": address, "words": words, "fault": fault, "step": step, "clock_s": clock_s, "only": only}
        command = Command(self, directory, self.ask({"run": job | {"directory": str(directory)}}), words)
        self._commands = [*(other for other in self._commands if other.ended is None), command]
        return command


# ---- the server and its children


def _serve():
    import importlib
    import pkgutil

    import sheepdog_backup.commands
    import sheepdog_backup.saving
    import sheepdog_backup.visits
    import sheepdog_cli.dog
    from sheepdog.encryption import keyslots

    for module in pkgutil.walk_packages(sheepdog_cli.dog.__path__, "sheepdog_cli.dog."):
        importlib.import_module(module.name)
    keyslots.ARGON2_PASSES, keyslots.ARGON2_KIB, keyslots.ARGON2_LANES = 1, 8, 1
    visits = sheepdog_backup.visits
    visits.BEAT_S, visits.POLL_S, visits.DEAD_S = 0.1, 0.02, 0.6
    sheepdog_backup.saving.NOTE_S = 0
    for line in sys.stdin:
        message = json.loads(line)
        if "poll" in message:
            pid, status = os.waitpid(message["poll"], os.WNOHANG)
            answer = os.waitstatus_to_exitcode(status) if pid else None
        elif not (answer := os.fork()):
            try:
                os._exit(_run(**message["run"]))
            except BaseException:
                sys.excepthook(*sys.exc_info())
                os._exit(99)
        print(json.dumps(answer), flush=True)


def _run(address, words, fault, step, clock_s, only, directory):
    from sheepdog_cli.dog.classic import run

    for number, name, flags in ((0, "in", os.O_RDONLY), (1, "out", os.O_WRONLY), (2, "err", os.O_WRONLY)):
        os.dup2(os.open(f"{directory}/{name}", flags | os.O_CREAT), number)
    sys.stdin = open(0, closefd=False)  # noqa: SIM115  the server's has read ahead
    os.environ["SHEEPDOG_DOG_ADDR"], os.environ["SHEEPDOG_DOG_PORT"] = address.split(":")
    real = time.time
    time.time = lambda: real() + clock_s
    if fault:
        _count_steps(fault, step, only, Path(directory, "paused"))
    code = run(["dog", *words])
    sys.stdout.flush()
    sys.stderr.flush()
    return code


def _count_steps(fault, wanted, only, paused):
    from sheepdog.client.connection import Connection
    from sheepdog_backup import Place

    numbers = itertools.count()
    gate = threading.Lock()  # held while the command is paused
    requests = set()  # threads that wait for a sheep

    def strike():
        if fault in ("stop", "hold"):
            while requests:  # so that the cluster does not change any more once the test sees the pause
                time.sleep(0.001)
            paused.touch()
        if fault != "hold":
            os.kill(os.getpid(), {"kill": signal.SIGKILL, "terminate": signal.SIGTERM, "stop": signal.SIGSTOP}[fault])
        while paused.exists():
            time.sleep(0.005)

    def counted(owner, name):
        method = getattr(owner, name)

        def call(self, first, *rest, **named):
            thread = threading.current_thread()
            if thread in requests:  # a request inside another one, for which a pause would wait for ever
                return method(self, first, *rest, **named)
            if thread.name not in ("job", "visit"):
                what = f"{name} {first:#x} " if isinstance(first, int) else f"{name} {first}"
                with gate:
                    if only in what and next(numbers) == wanted:
                        strike()
                    if owner is Connection:
                        requests.add(thread)
            try:
                return method(self, first, *rest, **named)
            finally:
                requests.discard(thread)

        setattr(owner, name, call)

    counted(Connection, "request")
    # Not before a deletion: a program that is frozen between its last check and that is a documented limit.
    for name in ("read", "write", "has", "names"):
        counted(Place, name)


if __name__ == "__main__":
    _serve()
