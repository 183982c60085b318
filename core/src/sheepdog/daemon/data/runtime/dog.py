"""Runs commands of dog beside the sheep, for what is scheduled."""

from __future__ import annotations

import os
import shlex
import subprocess
from collections.abc import Callable, Sequence

import anyio

SAID_MAX = 500


class Dog:
    """``await dog(words)``: its exit code, and the end of what it said on stderr. Cancelled, it is stopped."""

    def __init__(self, program: Sequence[str], host: str, port: int, certificate: Callable[[], str]) -> None:
        """
        :param program: how dog is started.
        :param host: where this sheep listens, as ``port``.
        :param certificate: the file that it shows to others; empty for none.
        """
        self._program = program
        self._host = host
        self._port = port
        self._certificate = certificate

    async def __call__(self, words: str) -> tuple[int, str]:
        environment = {**os.environ, "SHEEPDOG_DOG_ADDR": self._host, "SHEEPDOG_DOG_PORT": str(self._port)}
        certificate = self._certificate()
        if certificate:
            environment["SHEEPDOG_CERTIFICATE"] = certificate
        try:
            command = [*self._program, *shlex.split(words)]
            done = await anyio.run_process(
                command, env=environment, check=False, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL
            )
        except (OSError, ValueError) as error:
            return 127, str(error)
        said = done.stderr.decode(errors="replace").strip()
        return done.returncode, said[-SAID_MAX:]
