"""Backups of many volumes with real sheep, in a directory and on an S3 server."""

import json
import os
import re
import signal
import socket
import subprocess
import threading
from contextlib import contextmanager, suppress
from functools import partial

import boto3
import pytest
from scenes import MiB, out, pattern, read, read_all, refused, write
from thrift import dog_with_cheap_keys

from sheepdog.client import admin
from sheepdog.client.states import VolumeStates
from sheepdog.testing.processes.cluster import HOST, run_python, wait_until

pytestmark = [pytest.mark.processes]

PART_BYTES = 48 * MiB  # eight objects are under way at once, so at least four of these twelve are complete


@pytest.fixture(scope="module")
def cluster(start_cluster):
    cluster = start_cluster(3, redundancy="2")
    cluster.format()
    return cluster


def make(cluster, name, size, *ranges):
    """A volume with patterns at these places."""
    out(cluster, "vdi", "create", name, size)
    for seed, offset, length in ranges:
        write(cluster, name, offset, pattern(seed, length))


def vdis(cluster, **wanted):
    listed = json.loads(out(cluster, "vdi", "list", "--json"))
    return [vdi for vdi in listed if all(vdi[key] == value for key, value in wanted.items())]


@pytest.mark.slow
def test_there_and_back(cluster, tmp_path):
    """Volumes are saved by pattern and label and come back with size, redundancy, labels and holes."""
    place = str(tmp_path / "backups")
    make(cluster, "web-a", "64M", (1, 0, 5 * MiB), (2, 40 * MiB, MiB))
    make(cluster, "web-b", "12M", (3, 4 * MiB, MiB))
    out(cluster, "vdi", "create", "-c", "3", "db", "20M", "--label", "team=db")
    out(cluster, "vdi", "label", "web-a", "team=web")
    out(cluster, "vdi", "schedule", "web-a", "db", "--every", "year", "--yearly", "2")
    first = json.loads(out(cluster, "backup", "run", place, "web-*", "--label", "team=db", "--json"))
    assert first["saved"] == ["db", "web-a", "web-b"]
    write(cluster, "web-a", 40 * MiB, pattern(9, 512))
    second = json.loads(out(cluster, "backup", "run", place, "web-a", "--json"))
    with cluster.connect() as connection:
        changed = 4096 if admin.cluster_info(connection.request).flags & admin.FLAG_THIN else 4 * MiB
    assert (second["read"], second["sent"] < 1.1 * changed) == (changed, True)

    out(cluster, "backup", "restore", place, "web-a", "--as", "copy")
    assert read_all(cluster, "copy") == read_all(cluster, "web-a")
    out(cluster, "backup", "restore", place, "web-a", "--as", "older", "--at", first["id"])
    assert read(cluster, "older", 40 * MiB, MiB) == pattern(2, MiB)
    assert "db exists, and was not replaced" in refused(cluster, 3, "backup", "restore", place, "db")
    copy, source = (vdis(cluster, name=name, snapshot=False)[0] for name in ("copy", "web-a"))
    assert [copy[key] for key in ("size", "redundancy", "labels")] == [
        source[key] for key in ("size", "redundancy", "labels")
    ]
    assert copy["used"] == 12 * MiB
    out(cluster, "vdi", "delete", "db")
    out(cluster, "backup", "restore", place, "db")
    assert vdis(cluster, name="db", snapshot=False)[0]["redundancy"] == "3"
    assert len([vdi for vdi in vdis(cluster, name="web-a") if vdi["snapshot"]]) == 1
    states = VolumeStates(cluster.address())
    assert ["schedule" in states.settings()[name] for name in ("web-a", "copy", "db")] == [True, False, True]
    states.close()


@contextmanager
def metered(sheep, allowance):
    """(port, spent): a way to the sheep that stands still after so many bytes. Its connections break at the end."""
    spent, lock, streams = threading.Event(), threading.Lock(), []

    def carry(source, target):
        nonlocal allowance
        with suppress(OSError):
            while data := source.recv(1 << 16):
                with lock:
                    allowance -= len(data)
                    if allowance < 0:
                        spent.set()
                        return
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    def accept():
        with suppress(OSError):
            while True:
                streams.append(near := listener.accept()[0])
                streams.append(far := socket.create_connection((sheep.host, sheep.port)))
                for ends in ((near, far), (far, near)):
                    threading.Thread(target=carry, args=ends, daemon=True).start()

    with socket.create_server((HOST, 0)) as listener:
        accepting = threading.Thread(target=accept, daemon=True)
        accepting.start()
        try:
            yield listener.getsockname()[1], spent
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            accepting.join()
            for stream in streams:
                with suppress(OSError), stream:
                    stream.shutdown(socket.SHUT_RDWR)


def running_dog(port, *words):
    """dog as a process of its own, which talks to that port first."""
    return subprocess.Popen(
        run_python("sheepdog_cli.dog", *words),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={**os.environ, "SHEEPDOG_DOG_ADDR": HOST, "SHEEPDOG_DOG_PORT": str(port)},
    )


def pieces(place):
    return [file for file in place.glob("pieces/*/*") if file.stat().st_size > MiB]


@pytest.mark.slow
def test_killed_run_and_restoration(cluster, tmp_path):
    """The same command resumes a killed run at once, and leaves one snapshot of its own.

    A volume whose restoration was killed cannot be opened, and the same command completes it.
    """
    place = tmp_path / "backups"
    make(cluster, "large", "72M", (1, 0, 64 * MiB))
    with metered(cluster.sheep[0], PART_BYTES) as (port, _):
        run = running_dog(port, "backup", "run", str(place), "large")
        wait_until(lambda: len(pieces(place)) > 1 or run.poll() is not None, "something to be saved")
        run.kill()
    assert run.wait() == -signal.SIGKILL
    there = len(pieces(place))
    assert refused(cluster, 5, "backup", "list", str(place), "large") == "There are no backups of large\n"

    saved = json.loads(out(cluster, "backup", "run", str(place), "large", "--json"))
    assert saved["sent"] < (16 - there) * 4.1 * MiB
    assert len([vdi for vdi in vdis(cluster, name="large") if vdi["snapshot"]]) == 1

    restore = ("backup", "restore", str(place), "large", "--as", "half")
    with metered(cluster.sheep[0], 16 * MiB) as (port, spent):
        run = running_dog(port, *restore)
        wait_until(lambda: spent.is_set() or run.poll() is not None, "a part to be sent")
        run.kill()
    assert run.wait() == -signal.SIGKILL
    why = refused(cluster, 1, "vdi", "read", "half")
    assert f"half is being restored from backup {saved['id']} of large in the place " in why
    assert "so it was not saved" in refused(cluster, 1, "backup", "run", str(place), "half", "large")
    assert "Resume that operation, or delete the incomplete volume" in refused(cluster, 3, *restore)

    out(cluster, *restore, "--at", saved["id"])
    assert read_all(cluster, "half") == pattern(1, 64 * MiB) + bytes(8 * MiB)


@pytest.mark.slow
def test_lost_cluster(cluster, fresh_cluster, tmp_path):
    """All volumes of a place come back in a new cluster, as they were at a time, from encrypted backups."""
    place = str(tmp_path / "backups")
    secret = tmp_path / "passphrase"
    secret.write_text("correct horse\n")
    options = ("--passphrase-file", str(secret))
    names = [f"guest{number}" for number in range(5)]
    for number, name in enumerate(names):
        make(cluster, name, "16M", (number, 4 * MiB, MiB))
    first = json.loads(dog_with_cheap_keys(cluster, "backup", "run", place, "guest*", "--json", *options).stdout)["id"]
    write(cluster, "guest0", 0, pattern(9, MiB))
    out(cluster, "backup", "run", place, "guest*", *options)
    assert "There is no terminal to prompt for the passphrase" in refused(cluster, 64, "backup", "list", place)
    assert [vdi["name"] for vdi in json.loads(out(cluster, "backup", "list", place, "--json", *options))] == names

    new = fresh_cluster(2, redundancy="2")
    new.format()
    out(new, "vdi", "create", "guest4", "4M")
    why = refused(new, 3, "backup", "restore", place, "--all", "--at", first, *options)
    assert why == "guest4 exists, and was not replaced\n"
    for number, name in enumerate(names[:4]):
        assert read_all(new, name) == bytes(4 * MiB) + pattern(number, MiB) + bytes(11 * MiB)
    other = tmp_path / "other"
    other.write_text("battery staple")
    out(cluster, "backup", "passphrase", place, *options, "--new-passphrase-file", str(other))
    assert "does not open" in refused(cluster, 64, "backup", "list", place, *options)
    out(new, "backup", "restore", place, "guest0", "--as", "now", "--passphrase-file", str(other))
    assert read(new, "now", 0, MiB) == pattern(9, MiB)


@pytest.mark.slow
def test_damage_and_retention(cluster, tmp_path):
    """A damaged piece is named with what it costs, the rest comes back; old backups go, and their space."""
    place = tmp_path / "backups"
    make(cluster, "d", "16M", (1, 0, 12 * MiB))
    for seed in range(3):
        write(cluster, "d", 8 * MiB, pattern(seed, 4 * MiB))
        told = out(cluster, "backup", "run", str(place), "d", "--last", "2")
    assert "1 backup forgotten, 4.0 MB freed" in told
    assert "2 backups of 12 MB" in out(cluster, "backup", "check", str(place), "--read-all")
    assert len(json.loads(out(cluster, "backup", "list", str(place), "d", "--json"))) == 2

    # The one whose content only the newest backup has.
    newest = max(pieces(place), key=lambda file: file.stat().st_mtime)
    newest.write_bytes(newest.read_bytes()[:-100])
    why = refused(cluster, 1, "backup", "check", str(place), "--read-all")
    assert ": bytes 8388608 to 12582911 are lost\n" in why
    why = refused(cluster, 1, "backup", "restore", str(place), "d", "--as", "rest")
    assert "bytes 8388608 to 12582911 of d are lost" in why
    assert "Use --damaged-as-zeros to restore the rest" in why
    why = refused(cluster, 1, "backup", "restore", str(place), "d", "--as", "rest", "--damaged-as-zeros")
    assert why == "rest: bytes 8388608 to 12582911 are zeros, because the backup is damaged there\n"
    assert read_all(cluster, "rest") == pattern(1, 12 * MiB)[: 8 * MiB] + bytes(8 * MiB)
    assert "Specify what to keep" in refused(cluster, 64, "backup", "forget", str(place), "d")
    out(cluster, "backup", "forget", str(place), "d", "--all")
    assert pieces(place) == []


@pytest.mark.slow
def test_s3_and_a_killed_sheep(start_cluster, monkeypatch):
    """On an S3 server, too: that of another cluster. The sheep that the run talks to dies in the middle."""
    server = start_cluster(1, redundancy="1", options=("-r", "host=127.0.0.1,port=0,s3"))
    server.format()
    user = json.loads(out(server, "http", "user", "add", "alice", "--json"))
    (address,) = re.findall(r"http service listen at ([0-9.:]+)", server.sheep[0].log_tail(1_000_000))
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", user["access_key"])
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", user["secret_key"])
    s3 = boto3.client("s3", endpoint_url=f"http://{address}", region_name="us-east-1")
    s3.create_bucket(Bucket="box")
    place = ("s3://box/some/where", "--endpoint", f"http://{address}")

    cluster = start_cluster(3, redundancy="2")
    cluster.format()
    make(cluster, "v", "128M", (1, 0, 96 * MiB))
    with metered(cluster.sheep[0], PART_BYTES) as (port, _):
        run = running_dog(port, "backup", "run", *place, "--json")
        wait_until(lambda: s3.list_objects_v2(Bucket="box")["KeyCount"] > 4 or run.poll() is not None, "a part")
        assert run.poll() is None
        cluster.kill(0)
    told, complaints = run.communicate(timeout=90)
    assert (run.returncode, complaints) == (0, b"")
    assert json.loads(told)["saved"] == ["v"]

    write(cluster, "v", 0, pattern(2, MiB), node=1)
    changed = MiB if cluster.thin else 4 * MiB
    assert json.loads(out(cluster, "backup", "run", *place, "--last", "1", "--json"))["read"] == changed
    out(cluster, "backup", "restore", *place, "v", "--as", "w")
    assert read_all(cluster, "w", node=1) == read_all(cluster, "v", node=1)
    chunks = 26 if cluster.thin else 25  # a patch keeps the chunk that it changes
    assert f"{chunks} chunks: intact" in out(cluster, "backup", "check", *place, "--read-all")


@pytest.mark.slow
def test_every_kind_of_volume(cluster, tmp_path):
    """Encrypted volumes are saved as stored and open with their passphrase; erasure codes and object sizes return."""
    place = str(tmp_path / "backups")
    secret = tmp_path / "passphrase"
    secret.write_text("correct horse\n")
    data = pattern(5, 14 * MiB)
    kinds = {
        "locked": ["--encrypted", "--passphrase-file", str(secret)],
        "strips": ["-c", "2:1"],
        "coarse": ["-z", "24"],
    }
    for name, options in kinds.items():
        create = partial(dog_with_cheap_keys, cluster) if name == "locked" else cluster.dog
        create("vdi", "create", *options, name, "36M")
        key = options[1:] if name == "locked" else []
        out(cluster, "vdi", "write", *key, name, "3M", input=data)
    out(cluster, "backup", "run", place, *kinds)
    assert pattern(5, 4096) not in b"".join(file.read_bytes() for file in pieces(tmp_path / "backups"))
    for name, options in kinds.items():
        copy = f"{name}2"
        out(cluster, "backup", "restore", place, name, "--as", copy)
        key = options[1:] if name == "locked" else []
        assert cluster.dog("vdi", "read", *key, copy).stdout == bytes(3 * MiB) + data + bytes(19 * MiB)
        before, after = (vdis(cluster, name=one, snapshot=False)[0] for one in (name, copy))
        assert before["used"] + before["shared"] == after["used"]
        for field in ("size", "redundancy", "block_size_shift", "encrypted"):
            assert before[field] == after[field], field
