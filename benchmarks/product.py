"""Sheepdog as ``sheep init`` and ``sheep join`` set it up: raft, TLS, durable writes, NBD."""

from __future__ import annotations

import re
import signal
import time
import tomllib
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from sheepdog.testing.processes.network import Network

from .fio import Cluster
from .programs import BenchmarkError, Checkout, kill_host, run, wait_for


class Sheepdog(Cluster):
    """One sheep on each host from ``first`` on, except on the last ``spare`` ones.

    With ``system``, the base directories lie there, and each sheep gets a ``--disk`` below ``directory``. With
    several ``nodes``, each host has so many disks there, and a sheep for each.
    """

    def __init__(
        self,
        network: Network,
        directory: Path,
        checkout: Checkout,
        init_options: Sequence[str] = (),
        spare: int = 0,
        *,
        system: Path | None = None,
        first: int = 0,
        nodes: int = 1,
    ) -> None:
        super().__init__(network, directory)
        self.checkout, self._system, self._nodes = checkout, system, nodes
        self.members: list[int] = []
        self._token = re.findall(r"sheep1_\S+", self._set_up(first, "init", *init_options))[0]
        for index in range(first + 1, network.count - spare):
            self.join(index)
        self.nbd: str = tomllib.loads(self.config(first).read_text())["nbd"].partition(",")[0]

    def data_directory(self, index: int) -> Path:
        return (self._system or self.directory) / f"data{index}"

    def disk(self, index: int) -> Path:
        """The objects of a host lie below this directory."""
        return self.directory / f"disk{index}" if self._system else self.data_directory(index)

    def config(self, index: int) -> Path:
        return self.directory / f"config{index}" / "sheep.toml"

    def _set_up(self, index: int, verb: str, *words: str) -> str:
        self.members.append(index)
        places: list[object] = ["--directory", self.data_directory(index)]
        if self._nodes > 1:
            self.disk(index).mkdir()
            places = ["--processes", *(f"--disk={self.disk(index) / str(node)}" for node in range(self._nodes))]
        elif self._system:
            self.disk(index).mkdir()
            places += ["--disk", self.disk(index)]
        return run(
            *self.network.command(index), self.checkout.sheep, verb, "--address", self.network.host(index),
            *places, "--config", self.config(index), "--no-service", "--yes", *words,
            environment=self.checkout.environment,
        )  # fmt: skip

    def join(self, index: int) -> None:
        self._set_up(index, "join", self._token)

    def restart(self, index: int, wrapper: Sequence[str] = ()) -> None:
        """Starts the sheep of a host again, with ``wrapper`` in front of its command."""
        command = [*self.network.command(index), *wrapper]
        run(*command, self.checkout.sheep, "--config", self.config(index), environment=self.checkout.environment)

    def stop(self) -> None:
        try:
            self.dog("cluster", "shutdown")
        except BenchmarkError:  # some or all sheep have ended
            for index in self.members:
                kill_host(self.network, index, signal.SIGTERM)
        wait_for(lambda: not self.pids(), "the sheep did not end")

    def start(self) -> None:
        with ThreadPoolExecutor(len(self.members)) as pool:
            list(pool.map(self.restart, self.members))
        self.wait_healthy(pause_s=1)

    def configure_no_scrub(self, index: int) -> None:
        """From its next start on, the sheep runs no scrub, which would begin after ten minutes."""
        self.configure(index, 'scrub = "interval=0"')

    def configure(self, index: int, line: str) -> None:
        """Adds a line to the configuration of a host, for its next start."""
        with self.config(index).open("a") as config:
            config.write(f"{line}\n")

    def stop_scrubbing(self, index: int, *, until_healthy: bool = True) -> None:
        """Restarts the sheep of a host without its scrub."""
        kill_host(self.network, index, signal.SIGTERM)
        self.configure_no_scrub(index)
        self.restart(index)
        if until_healthy:
            self.wait_healthy(pause_s=1)

    def dog(self, *words: object, host: int = 0) -> str:
        environment = self.checkout.environment | {"SHEEPDOG_CONFIG": str(self.config(host))}
        return run(*self.network.command(host), self.checkout.dog, *words, environment=environment)

    def wait_members(self, count: int) -> None:
        wait_for(lambda: len(self.dog("node", "list", "-r").splitlines()) == count, "the members did not change")

    def wait_healthy(self, pause_s: float = 0) -> None:
        """:param pause_s: before each question, which costs the sheep a census."""

        def healthy() -> bool:
            time.sleep(pause_s)
            with suppress(BenchmarkError):
                return bool(self.dog("cluster", "health"))
            return False

        wait_for(healthy, "the cluster did not become healthy")

    def fio_options(self, volume: str) -> list[str]:
        if self.nbd.startswith("unix:"):
            return ["--ioengine=nbd", f"--uri=nbd+unix:///{volume}?socket={self.nbd.removeprefix('unix:')}"]
        return ["--ioengine=nbd", f"--uri=nbd://{self.nbd}/{volume}"]

    def create(self, volume: str, size_bytes: int, options: Sequence[object] = ()) -> None:
        if "--encrypted" not in options:
            self.dog("vdi", "create", *options, volume, size_bytes)
            return
        passphrase = self.directory / "passphrase"
        passphrase.touch(0o600)
        passphrase.write_text("for the benchmark only\n")
        self.dog("vdi", "create", *options, "--passphrase-file", passphrase, volume, size_bytes)
        self.dog("vdi", "key", "load", "--passphrase-file", passphrase, volume)

    def clone(self, volume: str, tag: str, name: str) -> None:
        self.dog("vdi", "clone", "-s", tag, volume, name)

    def delete(self, volume: str) -> None:
        self.dog("vdi", "delete", volume)

    def take_snapshot(self, volume: str, tag: str) -> None:
        self.dog("vdi", "snapshot", "-s", tag, volume)

    def delete_snapshot(self, volume: str, tag: str) -> None:
        self.dog("vdi", "delete", "-s", tag, volume)
