"""Runs Apprise in a child process with a deadline, so that a target can block neither the node nor another target."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
from contextlib import suppress
from typing import NamedTuple

import anyio
import anyio.to_thread

from sheepdog_module_notify.messages import Message

DEADLINE_S = 60
PROGRAM = (sys.executable, "-P", os.path.join(os.path.dirname(__file__), "child.py"))


class Outcome(NamedTuple):
    """``failure`` is empty on success. ``service`` is empty for an invalid address, and ``None`` if it is unknown."""

    service: str | None
    failure: str


async def deliver(url: str, message: Message | None) -> Outcome:
    """Sends the message. Without one, it only checks the address. A cancellation ends the process."""
    request = {"url": url, "deadline_s": DEADLINE_S + 5} | ({"message": message} if message else {})
    child = _Child(json.dumps(request).encode())
    try:
        # The event loop would start a process with fork, which takes long in a large node. A thread uses vfork.
        return await anyio.to_thread.run_sync(child.run, abandon_on_cancel=True, limiter=anyio.CapacityLimiter(1))
    finally:
        child.end()


class _Child:
    def __init__(self, request: bytes) -> None:
        self._request = request  # it goes through a pipe, because every user can read the arguments of a process
        self._process: subprocess.Popen[bytes] | None = None
        self._ended = threading.Event()

    def run(self) -> Outcome:
        try:
            process = subprocess.Popen(
                PROGRAM, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
            )
        except OSError as error:
            return Outcome(None, f"the node cannot start a process: {error.strerror}")
        with process:
            self._process = process
            try:
                output, _ = process.communicate(b"" if self._ended.is_set() else self._request, DEADLINE_S)
            except subprocess.TimeoutExpired:
                process.kill()
                return Outcome(None, f"the server has not answered within {DEADLINE_S} s")
        with suppress(ValueError, TypeError):
            return Outcome(**json.loads(output))
        return Outcome(None, f"Apprise has failed with the exit code {process.returncode}; check its installation")

    def end(self) -> None:
        self._ended.set()
        if self._process is not None:
            self._process.kill()
