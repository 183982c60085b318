"""A private server process for tests: in a directory of its own, and gone with its test.

A server that is not installed skips the test with a reason; where CI is set it fails it, because there it must be
installed.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from abc import ABC, abstractmethod
from contextlib import ExitStack
from pathlib import Path
from typing import TypeVar

import pytest

HOST = "127.0.0.1"
START_S = 60.0


def missing_service(reason: str) -> None:
    """Skips the calling test, or fails it where CI is set."""
    if os.environ.get("CI"):
        pytest.fail(reason)
    pytest.skip(reason)


class Server(ABC):
    """One server process, which a test may stop, start again, pause and resume."""

    def __init__(self, directory: Path, port: int) -> None:
        self.directory = directory
        self.port = port
        self.address = f"{HOST}:{port}"
        self.process: subprocess.Popen[bytes] | None = None
        self.log_path = directory / "server.log"
        directory.mkdir(parents=True)

    @abstractmethod
    def command(self) -> list[str]: ...

    @abstractmethod
    def serving(self) -> bool:
        """Whether it answers clients at this moment."""

    def start(self) -> None:
        """Starts the process, which need not serve yet."""
        assert self.process is None, f"{self.address} runs already"
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                self.command(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                cwd=self.directory,
                start_new_session=True,
            )

    def wait(self) -> None:
        """Waits until it serves.

        :raises RuntimeError: it ended, or does not serve in time; the message ends with its log.
        """
        assert self.process is not None
        deadline_s = time.monotonic() + START_S
        while not self.serving():
            if self.process.poll() is not None or time.monotonic() > deadline_s:
                tail = self.log_path.read_text(errors="replace")[-3000:]
                raise RuntimeError(f"{self.address} does not serve (exit code {self.process.poll()}):\n{tail}")
            time.sleep(0.05)

    def stop(self) -> None:
        """Kills the process, even if it is paused. Its directory stays."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None

    def pause(self) -> None:
        """Stops the process with SIGSTOP. The kernel still accepts its connections, but it answers nothing."""
        assert self.process is not None
        self.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        assert self.process is not None
        self.process.send_signal(signal.SIGCONT)


S = TypeVar("S", bound=Server)


def start_all(servers: list[S], stack: ExitStack) -> list[S]:
    """Returns the servers when all of them serve. They stop when ``stack`` is closed."""
    for server in servers:
        stack.callback(server.stop)
        server.start()
    for server in servers:
        server.wait()
    return servers
