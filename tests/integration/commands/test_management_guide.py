"""The Python examples of the manual, against the cluster that ``sheep init --local-access socket`` makes."""

import json
import os
import re
import signal
import socket
import struct
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest

from sheepdog.client import management
from sheepdog.client.management import Client, InvalidParameters, NotPermitted, Scope
from sheepdog.testing.processes.cluster import wait_until
from sheepdog.testing.processes.sheep import reserve_port

pytestmark = [pytest.mark.processes]

MiB = 1 << 20
DOCS = Path(__file__).parents[3] / "docs"


class Host:
    def __init__(self, base, port):
        self.base, self.address, self.socket = base, f"127.0.0.1:{port}", f"unix:{base}/data/sock"

    def run(self, program, *words):
        environment = {**os.environ, "SHEEPDOG_CONFIG": str(self.base / "etc" / "sheep.toml")}
        command = [Path(sys.executable).with_name(program), *map(str, words)]
        return subprocess.run(command, env=environment, cwd=self.base, capture_output=True, check=True).stdout

    def pid(self):
        with socket.socket(socket.AF_UNIX) as stream, suppress(OSError):
            stream.connect(self.socket.removeprefix("unix:"))
            return struct.unpack("3i", stream.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]
        return None

    def stop(self):
        if pid := self.pid():
            os.kill(pid, signal.SIGKILL)
        wait_until(lambda: not self.pid(), "the end of the sheep")

    def run_examples(self, page):
        """Runs the examples of a page in their order, with this host's addresses."""
        names = {}
        for source in re.findall(r"```python\n(.*?)```", (DOCS / page).read_text(), re.DOTALL):
            here = re.sub(r'(Client\(|connect\()(\[.*?\]|"10\.0\.0\.\d(:7000)?")', rf'\1"{self.address}"', source)
            here = here.replace("unix:/var/lib/sheepdog/sock", self.socket)
            assert here != source, "an example names the cluster in a way that this test does not replace"
            exec(here.replace("admin.pem", str(self.base / "admin.pem")), names)


@pytest.fixture(scope="module")
def host():
    with tempfile.TemporaryDirectory() as base, reserve_port() as data, reserve_port() as raft:
        made = Host(Path(base), port := data.getsockname()[1])
        try:
            made.run(
                "sheep", "init", "--yes", "--no-service", "--local-access", "socket", "--copies", "1", "--address",
                "127.0.0.1", "--port", port, "--driver", f"raft:{raft.getsockname()[1]}", "--directory", f"{base}/data",
            )  # fmt: skip
            made.run("dog", "cluster", "certificate", "administrator", "admin.pem")
            yield made
        finally:
            made.stop()


@pytest.mark.slow
def test_examples(host, capsys):
    """Each example runs as it is written, and dog sees what they have made."""
    host.run_examples("management-api.md")
    with Client(host.socket) as cluster:
        cluster.create_volume("data", MiB)
        cluster.attach(cluster.create_volume("web01", MiB), "10.0.0.1")
        for tag in ("monday", "tuesday"):
            cluster.take_snapshot("web01", tag)
        for page in ("changed-blocks.md", "nvme.md", "attachments.md"):
            host.run_examples(page)

        assert cluster.get_volume("scratch").labels == {}
    printed, listed = capsys.readouterr().out, json.loads(host.run("dog", "vdi", "list", "--json"))
    assert all(text in printed for text in ("['alice']", "state='serving'", f"holds {1 << 30}", "nqn.2014-08"))
    assert {("alice", "", 40), ("template", "golden", 20)} <= {
        (one["name"], one["tag"], one["size"] >> 30) for one in listed
    }
    assert host.run("dog", "vdi", "read", "scratch", "0", "5") == bytes(5)


def test_the_guide_names_only_exported_errors():
    """A program imports each error of the guide's table from one module."""
    table = (DOCS / "management-api.md").read_text().partition("| Error | Meaning |")[2].partition("\n\n")[0]

    assert {"VdiNotFound", "Changed"} <= set(re.findall(r"`([A-Z]\w+)`", table)) <= set(management.__all__)


@pytest.mark.slow
def test_a_text_is_never_a_list_of_characters(host):
    """One name stands for a list of one, and a text in place of a mapping or a snapshot is explained."""
    with Client(host.socket) as cluster:
        cluster.create_volume("ab", MiB, labels={"a": "", "ab": ""})

        assert cluster.set_labels("ab", remove="ab") == {"a": ""}
        assert [one.volume for one in cluster.take_group_snapshot("ab", "s")] == ["ab"]
        assert [one.name for one in cluster.schedule_snapshots("ab", every="year")] == ["ab"]
        cluster.remove_schedules("snapshots", "ab", missing_ok=False)
        for call in (lambda: cluster.list_volumes(labels="a"), lambda: cluster.get_snapshot("ab@s")):
            with pytest.raises(InvalidParameters):
                call()
    assert Scope(names="ab", redundancies="4:2") == Scope(names=frozenset(["ab"]), redundancies=("4:2",))


@pytest.mark.slow
def test_without_a_certificate(host):
    """A client on the socket returns there after a restart. One on the port is told what it lacks."""
    with pytest.raises(NotPermitted, match="certificate"), Client(host.address) as stranger:
        stranger.list_volumes()
    with Client(host.socket) as cluster:
        volume = cluster.create_volume("kept", MiB)
        host.stop()
        wait_until(lambda: _starts(host), "the start of the sheep")

        assert cluster.get_volume("kept").id == volume.id


def _starts(host):
    with suppress(subprocess.CalledProcessError):  # the killed one may still hold its lock
        host.run("sheep", "--config", host.base / "etc" / "sheep.toml")
    return host.pid()
