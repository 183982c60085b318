"""The store of the plugin guide, installed as its author would, carries a real cluster."""

import importlib.metadata
import random
import sqlite3
from contextlib import closing

import pytest

from sheepdog.testing.processes.services import missing_service

pytestmark = [pytest.mark.processes, pytest.mark.slow]


def test_sheep_on_the_sqlite_store(sheep_cluster):
    """``sheep --store sqlite`` stores, snapshots and serves a volume, and has it again after a restart."""
    if not any(entry.name == "sqlite" for entry in importlib.metadata.entry_points(group="sheepdog.store")):
        missing_service("the example store is not installed (pip install examples/store_sqlite)")
    cluster = sheep_cluster(2, options=("--store", "sqlite"))
    cluster.dog("cluster", "format", "--copies=2", input=b"yes\n")
    cluster.grow()
    content = bytes(range(256)) * 4096
    cluster.dog("vdi", "create", "disk", "8M")
    cluster.dog("vdi", "write", "disk", input=content)
    cluster.dog("vdi", "snapshot", "-s", "first", "disk")
    cluster.dog("vdi", "write", "disk", "0", "4096", input=b"x" * 4096)
    cluster.kill(1)
    cluster.restart(1)
    cluster.wait_recovered()

    now = cluster.dog("vdi", "read", "disk", "0", str(len(content)), node=1).stdout
    then = cluster.dog("vdi", "read", "-s", "first", "disk", "0", str(len(content)), node=1).stdout
    assert now == b"x" * 4096 + content[4096:]
    assert then == content
    assert list(cluster.sheep[0].directory.rglob("*.sqlite*")) or list(cluster.sheep[0].directory.rglob("*.db*"))


def test_thin_cluster_on_the_sqlite_store(sheep_cluster):
    """The example keeps a thin cluster's objects itself, and a snapshot and a clone take only the changed blocks."""
    if not any(entry.name == "sqlite" for entry in importlib.metadata.entry_points(group="sheepdog.store")):
        missing_service("the example store is not installed (pip install examples/store_sqlite)")
    cluster = sheep_cluster(3, store="sqlite", redundancy="3", thin=True)
    cluster.format()
    content = random.Random(1).randbytes(1 << 20)
    cluster.dog("vdi", "create", "disk", "8M")
    cluster.dog("vdi", "write", "disk", input=content)
    cluster.dog("vdi", "snapshot", "-s", "first", "disk")
    cluster.dog("vdi", "clone", "-s", "first", "disk", "clone")
    cluster.dog("vdi", "write", "disk", "0", "4096", input=b"x" * 4096)
    cluster.dog("vdi", "write", "clone", "0", "4096", input=b"y" * 4096)

    blocks = 0
    for sheep in cluster.sheep:
        assert not list(sheep.directory.rglob("packs"))
        with closing(sqlite3.connect(next(sheep.directory.rglob("shards.sqlite")))) as db:
            blocks += db.execute("SELECT count(*) FROM block").fetchone()[0]
    assert 3 * 256 < blocks < 4 * 256, "three replicas of the data, and a little more"

    cluster.kill(1)
    cluster.restart(1)
    cluster.wait_recovered()
    for words, head in ((["disk"], b"x" * 4096), (["clone"], b"y" * 4096), (["-s", "first", "disk"], b"")):
        assert cluster.dog("vdi", "read", *words, "0", "1M", node=1).stdout == head + content[len(head) :]
