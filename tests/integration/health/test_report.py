"""``dog cluster report`` of a real cluster, from healthy to broken."""

from __future__ import annotations

import base64
import json
import os
import subprocess
import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

from sheepdog import __version__
from sheepdog.model.nvme import ChapSecret
from sheepdog.testing.processes.cluster import SheepCluster
from sheepdog.testing.processes.sheep import reserve_port, run_python
from sheepdog_cli.dog.cluster.report_parts import LOG_BYTES_MAX

pytestmark = [pytest.mark.processes, pytest.mark.slow]

Clusters = Callable[..., SheepCluster]
PASSPHRASE = "a passphrase that nobody may see"
PASSWORD = "the password of ZooKeeper"


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The configuration of this host, which does not exist yet."""
    monkeypatch.setenv("SHEEPDOG_CONFIG", str(tmp_path / "sheep.toml"))
    return tmp_path / "sheep.toml"


def contents(path: Path) -> dict[str, str]:
    with tarfile.open(path) as archive:
        return {entry.name.partition("/")[2]: archive.extractfile(entry).read().decode() for entry in archive}


def dog_without_sheep(*words: str | Path) -> subprocess.CompletedProcess[str]:
    with reserve_port() as silent:
        target = ("-a", "127.0.0.1", "-p", str(silent.getsockname()[1]))
        command = run_python("sheepdog_cli.dog", "cluster", "report", *map(str, words), *target)
        return subprocess.run(command, capture_output=True, text=True, timeout=250, check=False)


def use_secrets(cluster: SheepCluster, place: Path) -> list[str]:
    """Gives the cluster a secret of each kind, and returns all that it has."""
    (place / "passphrase").write_text(PASSPHRASE)
    cluster.dog("vdi", "create", "--encrypted", "--passphrase-file", str(place / "passphrase"), "data", "4M")
    chap = ChapSecret(os.urandom(32))
    (place / "chap").write_text(chap.pack())
    cluster.dog("nvme", "secret", "set", "nqn.2014-08.org.example:client", "--secret-file", str(place / "chap"))
    token = cluster.dog("token", "create", "deploy").stdout.decode().strip()
    (place / "s3").write_text(s3 := os.urandom(20).hex())
    cluster.dog("http", "user", "add", "alice", "--access-key", "ALICE", "--secret-file", str(place / "s3"))
    pem = [line for path in cluster.base.glob("*.pem") for line in path.read_text().splitlines() if len(line) == 64]
    assert pem
    raft = (cluster.base / "secret").read_text().strip()
    return [PASSPHRASE, base64.b64encode(chap.key[:30]).decode(), chap.key.hex(), token[-64:], s3, raft, *pem]


def test_report_has_no_secret(sheep_cluster: Clusters, config: Path, tmp_path: Path) -> None:
    """The report has the words of every member and a debug log, and no key, password, token or passphrase."""
    cluster = sheep_cluster(3, setup="init")
    cluster.format()
    secrets = [PASSWORD, *use_secrets(cluster, tmp_path)]
    base = cluster.sheep[0].directory
    (base / "sheep.log").symlink_to(cluster.sheep[0].log_path)
    config.write_text(f'# {PASSWORD}\ncluster = "zk:one:2181,auth=alice:{PASSWORD}"\ndirectory = "{base}"\n')

    cluster.dog("cluster", "report", str(tmp_path / "report"), "--timeout", "110")

    files = contents(tmp_path / "report")
    assert [(name, secret) for name, text in files.items() for secret in secrets if secret in text] == []
    assert "missing.txt" not in files
    assert json.loads(files["configuration.json"])["cluster"] == "zk:one:2181,auth=[removed]"
    members = json.loads(files["members.json"])
    assert {name: one["version"] for name, one in members.items()} == {s.address: __version__ for s in cluster.sheep}
    assert "DEBUG" in files[f"logs{base}/sheep.log"] and "deploy" in files[f"logs{base}/audit.log"]
    assert "The cluster is" in files["dog/cluster-health.txt"]
    assert [name for name, text in files.items() if "(exit code" in text and "health" not in name] == []


def test_broken_cluster(sheep_cluster: Clusters, config: Path, tmp_path: Path) -> None:
    """Without a quorum the survivor still reports, and a sheep that hangs costs only its own parts."""
    cluster = sheep_cluster(3, setup="init")
    cluster.format()
    cluster.pause(1)
    cluster.kill(2)

    cluster.dog("cluster", "report", str(tmp_path / "survivor"), "--timeout", "20", node=0)
    cluster.dog("cluster", "report", str(tmp_path / "hanging"), "--timeout", "2", node=1)
    cluster.resume(1)

    members = json.loads(contents(tmp_path / "survivor")["members.json"])
    assert members[cluster.sheep[0].address]["version"] == __version__
    files = contents(tmp_path / "hanging")
    assert __version__ in files["versions.txt"]
    assert "members.json: the sheep at" in files["missing.txt"]


def test_sheep_is_down(config: Path, tmp_path: Path) -> None:
    """The end of the log is there although no sheep runs, and nothing of a configuration that cannot be parsed."""
    config.write_text(f"cluster = zk:one:2181,auth=alice:{PASSWORD}\n")
    (tmp_path / "sheep.log").write_bytes(b"first\n" + b"line\n" * (LOG_BYTES_MAX // 5) + b"\xff sheep1_AGyj last\n")
    path = tmp_path / "report"

    done = dog_without_sheep(path, "--directory", tmp_path)

    assert done.returncode == 0, done.stderr
    files = contents(path)
    log = files[f"logs{tmp_path}/sheep.log"]
    assert log.startswith("line\n") and log.endswith("\\xff [removed] last\n")
    assert "configuration.json" in files["missing.txt"] and "does not answer" in files["missing.txt"]
    assert PASSWORD not in "".join(files.values())
    assert path.stat().st_mode & 0o777 == 0o600
    assert dog_without_sheep(path).returncode == 3  # a file is never overwritten
    assert contents(path) == files
