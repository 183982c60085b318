"""A real cluster, and the real program in front of it."""

import subprocess
from contextlib import closing

import pytest

from sheepdog.client.management import Client
from sheepdog.testing.processes.cluster import SheepCluster, wait_until

from .caller import CALL_S, PROGRAM, Caller


@pytest.fixture(scope="module")
def cluster():
    with SheepCluster(3, setup="init", copies=2, options=["--disk-class", "ssd"]) as made:
        made.format()
        yield made


@pytest.fixture(scope="module")
def admin(cluster):
    """The view of an operator."""
    with Client(cluster.address(0)) as client:
        yield client


@pytest.fixture(scope="module")
def driver(cluster, tmp_path_factory):
    """The controller, which reaches the first sheep by its socket, as in the chart."""
    directory = tmp_path_factory.mktemp("csi")
    path, log = directory / "csi.sock", directory / "log"
    words = ["controller", "--endpoint", f"unix://{path}", "--sheep", f"unix:{cluster.sheep[0].directory}/sock"]
    with log.open("w") as errors, subprocess.Popen([*PROGRAM, *words], stderr=errors) as process:
        try:
            wait_until(lambda: path.exists() or process.poll() is not None, "the driver", timeout_s=CALL_S)
            assert process.poll() is None, log.read_text()
            assert path.stat().st_mode & 0o077 == 0
            with closing(Caller(f"unix:{path}")) as caller:
                yield caller
        finally:
            process.terminate()
    assert process.returncode == 0
    assert "Traceback" not in log.read_text() and "sesame" not in log.read_text()
