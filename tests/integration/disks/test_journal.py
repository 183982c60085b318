"""The write journal with real processes, and journals that the original left."""

from __future__ import annotations

import hashlib
import os
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from on_disk import Shard, replicas, shards
from scenes import MiB, pattern, read, read_all, write
from tests.support.vectors import store_facts, unpack_store

from sheepdog.client import admin
from sheepdog.client.volume import Volume
from sheepdog.daemon.data.storage.storedir import StoreDirectory
from sheepdog.model.ids import data_oid, inode_oid, is_data
from sheepdog.model.node import NodeId
from sheepdog.testing.processes.cluster import SheepCluster, reserve_port, run_python, wait_until
from sheepdog.testing.processes.server import missing_service

pytestmark = [pytest.mark.processes, pytest.mark.on_disk, pytest.mark.slow]

JOURNAL = ("-j", "size=64M")


@pytest.fixture
def one(fresh_cluster, request):
    """A sheep with a journal."""
    cluster = fresh_cluster(1, options=getattr(request, "param", JOURNAL), sync=True)
    cluster.format()
    return cluster


@pytest.fixture
def small_device(tmp_path):
    """A file system with room for the smallest journal."""
    place = tmp_path / "device"
    place.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=100m", "tmpfs", str(place)]
    if subprocess.run(command, capture_output=True, check=False).returncode:
        missing_service("file systems cannot be mounted here")
    yield place
    subprocess.run(["umount", "-l", str(place)], check=True)


def journal_files(directory: Path) -> list[Path]:
    return sorted(directory.glob("journal_file?"))


def stored(cluster: SheepCluster, oid: int) -> Shard:
    (found,) = replicas(cluster, oid)
    return found


def vid(cluster: SheepCluster, name: str) -> int:
    with cluster.connect() as connection:
        return Volume.open(connection.request, name.encode()).inode.vid


def test_lost_objects(one):
    """Two objects and an inode that are gone after a kill come back from the journal, content right."""
    one.dog("vdi", "create", "alpha", "16M")
    write(one, "alpha", 0, pattern(1, 4 * MiB))
    write(one, "alpha", 5 * MiB, pattern(2, 100_000))
    write(one, "alpha", 1000, pattern(3, 5000))
    number = vid(one, "alpha")
    before = read_all(one, "alpha")
    lost = [stored(one, oid) for oid in (data_oid(number, 0), data_oid(number, 1), inode_oid(number))]
    one.kill(0)
    for shard in lost:
        shard.remove()

    one.restart(0)

    assert read_all(one, "alpha") == before
    assert before[1000:6000] == pattern(3, 5000)


def test_clean_stop_and_skip(one):
    """A clean stop leaves no journal; with ``skip`` what a kill left is not replayed."""
    one.dog("vdi", "create", "alpha", "16M")
    write(one, "alpha", 0, pattern(1, 100_000))
    assert len(journal_files(one.sheep[0].directory)) == 2
    assert one.stop(0) == 0
    assert journal_files(one.sheep[0].directory) == []
    assert "cleaning journal file" in one.sheep[0].log_tail()
    one.restart(0)
    assert read(one, "alpha", 0, 100_000) == pattern(1, 100_000)

    shard = stored(one, data_oid(vid(one, "alpha"), 0))  # first, because it makes a thin node log all its writes
    write(one, "alpha", 0, pattern(2, 5000))
    one.kill(0)
    shard.overwrite(pattern(1, 5000))
    one.options = ("-j", "size=64M,skip")
    one.restart(0)
    assert read(one, "alpha", 0, 5000) == pattern(1, 5000)


@pytest.mark.parametrize("one", [()], indirect=True)
def test_small_writes_without_a_journal(one):
    """Without ``-j`` a small write is in a log, and comes back when the object has lost it.

    A clean stop leaves no log, and the objects have all of it.
    """
    one.dog("vdi", "create", "alpha", "8M")
    write(one, "alpha", 0, pattern(1, 4 * MiB))
    shard = stored(one, data_oid(vid(one, "alpha"), 0))
    without = shard.read_bytes()
    write(one, "alpha", 5000, pattern(2, 4096))
    write(one, "alpha", 7000, pattern(3, 4096))
    one.kill(0)
    shard.overwrite(without)  # as after a power loss: the object was never flushed

    one.restart(0)

    expected = pattern(1, 4 * MiB)[:5000] + pattern(2, 4096)[:2000] + pattern(3, 4096)
    assert read(one, "alpha", 0, 11096) == expected
    write(one, "alpha", 8000, pattern(4, 4096))
    assert one.stop(0) == 0
    assert not list(one.sheep[0].directory.glob("strip_log?"))
    assert shard.content()[8000:12096] == pattern(4, 4096)


def test_another_program_after_a_crash(fresh_cluster):
    """What an original sheep, which ignores our log, stored after a crash is not undone: the log is kept aside."""
    one = fresh_cluster(1, sync=True, thin=False)
    one.format()
    one.dog("vdi", "create", "alpha", "8M")
    write(one, "alpha", 0, pattern(1, 4 * MiB))
    write(one, "alpha", 5000, pattern(2, 4096))
    directory = one.sheep[0].directory
    shard = stored(one, data_oid(vid(one, "alpha"), 0))
    one.kill(0)
    shard.overwrite(pattern(3, 4 * MiB))
    config, new = directory / "config", directory / "config.new"
    new.write_bytes(config.read_bytes())
    os.utime(new, (config.stat().st_mtime + 10,) * 2)
    new.rename(config)

    one.restart(0)

    assert read(one, "alpha", 0, 4 * MiB) == pattern(3, 4 * MiB)
    assert (directory / "strip_log0.unused").exists()
    assert "another program has used" in one.sheep[0].log_path.read_text()


def test_switches(one):
    """More than the journal holds, both halves in turn; a kill right after loses nothing acknowledged."""
    one.dog("vdi", "create", "alpha", "64M")
    with one.connect(timeout_s=60.0) as connection:
        opened = Volume.open(connection.request, b"alpha")
        for index in range(16):
            opened.write(index * 4 * MiB, pattern(index, 4 * MiB))
        for index in range(16):
            opened.write(index * 4 * MiB, pattern(100 + index, 3 * MiB))
    last = stored(one, data_oid(vid(one, "alpha"), 15))
    one.kill(0)
    last.overwrite(bytes(3 * MiB))  # the last write was in the page cache only

    one.restart(0)

    for index in range(16):
        assert read(one, "alpha", index * 4 * MiB, 4 * MiB) == (
            pattern(100 + index, 3 * MiB) + pattern(index, 4 * MiB)[3 * MiB :]
        ), index


def test_directory(fresh_cluster, tmp_path):
    """The journal lies in ``dir=``; a missing directory, and a size below the minimum, fail the start."""
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    cluster = fresh_cluster(1, options=("-j", f"size=64M,dir={elsewhere}"))
    assert len(journal_files(elsewhere)) == 2
    assert journal_files(cluster.sheep[0].directory) == []
    assert all(path.stat().st_size == 32 * MiB for path in journal_files(elsewhere))
    cluster.stop(0)
    assert journal_files(elsewhere) == []

    def start(options: str) -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(
            run_python("sheepdog_cli.sheep", "-f", "-l", "dst=stdout", "-c", f"local:{tmp_path / 'other'}",
                       "-b", "127.0.0.1", "-y", "127.0.0.1", "-p", str(cluster.sheep[0].port),
                       "-j", options, str(tmp_path / "x")),
            capture_output=True, timeout=60, check=False, stdin=subprocess.DEVNULL,
        )  # fmt: skip

    missing = start(f"size=64M,dir={tmp_path / 'none'}")
    small = start("size=63M")

    assert missing.returncode == 1 and b"none does not exist" in missing.stderr + missing.stdout
    assert b"Traceback" not in missing.stderr + missing.stdout
    assert small.returncode == 1 and b"must be bigger than 64(M)" in small.stderr


def test_full_device(tmp_path, small_device):
    """A device without room for the journal fails the start in one line, before the store has anything, and what
    was reserved on it is given back; a second sheep on the directory of a running one is refused as well."""

    def start(name: str, options: str) -> subprocess.Popen[bytes]:
        arguments = ["-f", "-l", "dst=stdout", "-c", f"local:{tmp_path / name}.cluster", "-b", "127.0.0.1"]
        arguments += ["-p", str(ports[name].getsockname()[1]), "-y", "127.0.0.1", "-j", options]
        arguments += ["-P", str(tmp_path / f"{name}.pid"), str(tmp_path / name)]
        return subprocess.Popen(
            run_python("sheepdog_cli.sheep", *arguments),
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, stdin=subprocess.DEVNULL,
        )  # fmt: skip

    ports = {name: reserve_port() for name in ("one", "two")}
    full = start("one", f"size=256M,dir={small_device}")
    said, _ = full.communicate(timeout=60)
    assert full.returncode == 1
    assert b"No space left on device" in said and b"Traceback" not in said
    assert list(small_device.iterdir()) == []
    assert not (tmp_path / "one" / "config").exists() and not any((tmp_path / "one" / "epoch").iterdir())

    first = start("one", f"size=64M,dir={small_device}")
    try:
        wait_until((tmp_path / "one.pid").exists, "the first sheep")  # before that, SIGTERM would leave the journal
        assert [path.stat().st_size for path in journal_files(small_device)] == [32 * MiB] * 2
        second = start("two", f"size=64M,dir={small_device}")
        said, _ = second.communicate(timeout=60)
        assert second.returncode == 1
        assert b"is used by another sheep" in said and b"Traceback" not in said
        assert len(journal_files(small_device)) == 2
    finally:
        first.terminate()
        first.communicate(timeout=60)
        for port in ports.values():
            port.close()
    assert journal_files(small_device) == []


def test_torn_record(one):
    """The last record, torn by the crash, is ignored; those before it are replayed."""
    one.dog("vdi", "create", "alpha", "16M")
    write(one, "alpha", 0, pattern(1, 65536))
    # A thin node records the journal's end after each append, so a crash within an append leaves the former end.
    ends = {path: path.read_bytes() for path in one.sheep[0].directory.glob("journal_file.end")}
    repeated = {path.parent: os.getxattr(path.parent, "user.sheepdog.journal_file.end") for path in ends}
    shard = stored(one, data_oid(vid(one, "alpha"), 0))  # first, because it makes a thin node log all its writes
    write(one, "alpha", 0, pattern(2, 4096))
    one.kill(0)
    journal = journal_files(one.sheep[0].directory)[0]
    raw = journal.read_bytes()
    end = raw.rindex(pattern(2, 4096)[-100:])
    os.truncate(journal, end + 50)
    for path, former in ends.items():
        path.write_bytes(former)
        os.setxattr(path.parent, "user.sheepdog.journal_file.end", repeated[path.parent])
    shard.overwrite(bytes(65536))

    one.restart(0)

    assert read(one, "alpha", 0, 65536) == pattern(1, 65536)


@pytest.mark.parametrize(("store", "redundancy"), [("plain", "3"), ("tree", "2:1")])
def test_three_nodes(fresh_cluster, store, redundancy):
    """Three sheep with journals are killed at once, one loses what it had not flushed: acknowledged data is there.

    It uses replicas in the plain store and shards in the tree store, because the original's replay supported neither
    shards nor directories.
    """
    cluster = fresh_cluster(3, options=JOURNAL, sync=True, store=store, redundancy=redundancy)
    cluster.format()
    cluster.dog("vdi", "create", "alpha", "16M")
    acknowledged = 0
    with cluster.connect(timeout_s=60.0) as connection:
        opened = Volume.open(connection.request, b"alpha")
        for index in range(40):
            opened.write(index * 8192, pattern(index, 8192))
            acknowledged += 1
    (unflushed,) = [shard for (oid, _), shard in shards(cluster, 1).items() if is_data(oid)]
    for end in (cluster.pause, cluster.kill):  # so that none of them sees another one die
        for index in range(3):
            end(index)
    unflushed.overwrite(bytes(acknowledged * 8192 // cluster.needed))
    for index in range(3):
        cluster.restart(index, wait=False)
    cluster.wait_recovered()
    assert "replayed" in cluster.sheep[1].log_path.read_text()

    for node in range(3):
        content = read(cluster, "alpha", 0, acknowledged * 8192, node=node)
        assert content == b"".join(pattern(index, 8192) for index in range(acknowledged))


@pytest.mark.parametrize("name", ["one-node-journal-killed", "one-node-journal-lost-writes"])
def test_store_of_the_original(fresh_cluster, tmp_path, name):
    """A store that the original left with its journal serves the recorded volumes, byte for byte."""
    facts = store_facts(name)
    base = tmp_path / "cluster"
    unpack_store(name, base)
    cluster = SheepCluster(
        1, setup="classic", thin=False, base=base, options=("-j", "size=256M"), store="plain", redundancy="1"
    )
    directory = cluster.sheep[0].directory
    next(path for path in base.iterdir() if (path / "config").exists()).rename(directory)
    # The sheep runs on another port here than the one recorded in its epochs.
    epochs = StoreDirectory(str(directory))
    for epoch in epochs.epochs():
        record = epochs.read_epoch(epoch)
        nodes = tuple(replace(node, id=NodeId.of("127.0.0.1", cluster.sheep[0].port)) for node in record.nodes)
        epochs.write_epoch(epoch, replace(record, nodes=nodes))
    try:
        cluster.start()
        wait_until(lambda: serves(cluster), "the volumes")
        for vdi in facts["vdis"]:
            content = read_all(cluster, vdi["name"], tag=vdi["tag"])
            assert hashlib.sha256(content).hexdigest() == vdi["content_sha256"], vdi
        assert "replayed" in cluster.sheep[0].log_path.read_text()
        assert cluster.stop(0) == 0
        assert journal_files(directory) == []
    finally:
        cluster.close()


def serves(cluster: SheepCluster) -> bool:
    with cluster.connect() as connection:
        return bool(admin.used_vids(connection.request))
