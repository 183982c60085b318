"""A sheep as a service: its configuration is a file, and the service manager hears how it gets on."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from sheepdog.testing.processes.cluster import HOST, SheepCluster, reserve_port, run_python, wait_until

pytestmark = [pytest.mark.processes]

VARIABLE = "NOTIFY_SOCKET"


class Manager:
    """What systemd is to a service: a socket, and whatever arrives there."""

    def __init__(self, address: str) -> None:
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.bind(address.replace("@", "\0", 1) if address.startswith("@") else address)
        self.socket.settimeout(30)
        self.heard: list[str] = []

    def hear(self, wanted: str) -> list[str]:
        """The lines from now on until the wanted one, which must come."""
        heard: list[str] = []
        while wanted not in heard:
            heard += self.socket.recv(65536).decode().split("\n")
        return heard


@contextmanager
def manager(address: str) -> Iterator[Manager]:
    one = Manager(address)
    try:
        yield one
    finally:
        one.socket.close()


@pytest.mark.parametrize("abstract", [False, True], ids=["path", "abstract"])
def test_from_start_to_end(tmp_path: Path, abstract: bool) -> None:
    """Ready once it serves, with words on what it waits for; at the end it says that it stops before it does."""
    address = f"@{tmp_path}/notify" if abstract else f"{tmp_path}/notify"
    file = tmp_path / "sheep.toml"
    with reserve_port() as holder, manager(address) as heard:
        file.write_text(
            f'cluster = "local:./shm"\ndirectory = "store"\nbindaddr = "{HOST}"\nmyaddr = "{HOST}"\n'
            f"port = {holder.getsockname()[1]}\nnosync = true\n"
        )
        sheep = subprocess.Popen(
            run_python("sheepdog_cli.sheep", "-f", "--config", str(file)),
            env={**os.environ, VARIABLE: address}, cwd="/", stderr=subprocess.DEVNULL,
        )  # fmt: skip
        try:
            started = heard.hear("STATUS=waiting for the first 'dog cluster format'")
            assert "READY=1" in started and "STOPPING=1" not in started
            sheep.send_signal(signal.SIGTERM)
            assert heard.hear("STOPPING=1") == ["STOPPING=1", "STATUS=stopping"]
            assert sheep.wait(30) == 0
        finally:
            sheep.kill()
            sheep.wait()
    assert (tmp_path / "store" / "sheep.log").exists()


def test_missing_sheep(
    fresh_cluster: Callable[..., SheepCluster], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A sheep whose cluster is not complete is ready, too: it says for whom it waits, and when that is over."""
    cluster = fresh_cluster(2, setup="classic", store="plain", redundancy="2")
    cluster.format("-z", "20")
    cluster.dog("cluster", "shutdown")
    wait_until(lambda: not any(sheep.running for sheep in cluster.sheep), "the end of all sheep")

    with manager(f"{tmp_path}/notify") as heard:
        with monkeypatch.context() as patch:
            patch.setenv(VARIABLE, f"{tmp_path}/notify")
            cluster.restart(0, wait=False)
        assert "READY=1" in heard.hear(f"STATUS=waiting for {cluster.address(1)}")
        cluster.restart(1)
        assert "STATUS=joining the cluster" not in heard.hear("STATUS=serving, epoch 1, 2 sheep")


def test_manager_that_is_gone(tmp_path: Path) -> None:
    """A notification socket without a listener causes a warning; the sheep runs as without it."""
    with reserve_port() as holder:
        sheep = subprocess.Popen(
            run_python(
                "sheepdog_cli.sheep", "-f", "-n", "-c", f"local:{tmp_path}/shm", "-b", HOST, "-y", HOST,
                "-p", str(holder.getsockname()[1]), "-P", f"{tmp_path}/pid", f"{tmp_path}/store",
            ),
            env={**os.environ, VARIABLE: f"{tmp_path}/none"}, stderr=subprocess.DEVNULL,
        )  # fmt: skip
        try:
            wait_until((tmp_path / "pid").exists, "the pid file")
            sheep.terminate()
            assert sheep.wait(30) == 0
        finally:
            sheep.kill()
            sheep.wait()
    log = (tmp_path / "store" / "sheep.log").read_text()
    assert (
        log.count(
            f"cannot notify the service manager at {VARIABLE}={tmp_path}/none: [Errno 2] No such file or directory"
        )
        == 1
    )
