"""``dog vdi trash`` on a real cluster."""

import json

import pytest

from sheepdog.testing.processes.cluster import SheepCluster

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with SheepCluster(1, base=tmp_path_factory.mktemp("trash"), setup="init", redundancy="1") as made:
        made.format()
        yield made


def refused(cluster, code, *words):
    done = cluster.dog("vdi", *words, check=False)
    assert (done.returncode, done.stdout) == (code, b"")
    return done.stderr.decode()


def test_delete_restore_and_purge(cluster):
    """Two volumes of one name can be told apart, and nothing is purged without confirmation."""

    def vdi(*words, **options):
        return cluster.dog("vdi", *words, **options).stdout.decode()

    assert "The trash is off" in vdi("trash", "list")
    assert vdi("trash", "keep", "2 Weeks") == vdi("trash", "keep") == "Deleted volumes stay in the trash for 14 days.\n"
    for text in ("first", "other"):
        vdi("create", "é 1", "4M")
        vdi("write", "é 1", input=text.encode())
        vdi("delete", "é 1")
    entries = json.loads(vdi("trash", "list", "--json"))
    assert [(entry["name"], entry["size_bytes"]) for entry in entries] == [("é 1", 4 << 20)] * 2
    assert all(entry["id"] in vdi("trash", "list") for entry in entries)
    assert "give one of their ids" in refused(cluster, 64, "trash", "restore", "é 1")

    assert vdi("trash", "restore", entries[0]["id"].upper()) == "é 1 is restored.\n"
    assert "under a new name" in refused(cluster, 1, "trash", "restore", "é 1")
    vdi("trash", "restore", "é 1", "--as", "b")
    assert {vdi("read", name, "0", "5") for name in ("é 1", "b")} == {"first", "other"}

    vdi("delete", "--permanent", "é 1")
    vdi("delete", "b")
    assert "permanently deletes 1 volume: b" in vdi("trash", "purge", "--all", input=b"no\n")
    assert vdi("trash", "list", "-r").endswith(" b\n")
    vdi("trash", "purge", "-f", "b")
    assert (vdi("trash", "list"), vdi("list", "-r")) == ("The trash is empty.\n", "")


@pytest.mark.slow
def test_refusals(cluster):
    """Each refusal names the way out."""
    for text in ("7", "soon", "2y", "400d", "-1d"):
        assert "such as 90m, 12h or 7d" in refused(cluster, 64, "trash", "keep", "--", text)
    assert "dog vdi trash list" in refused(cluster, 5, "trash", "restore", "nothing")
    cluster.dog("vdi", "trash", "keep", "1h")
    cluster.dog("vdi", "create", "-y", "huge", "1T")
    assert "with --permanent" in refused(cluster, 1, "delete", "huge")
    cluster.dog("vdi", "delete", "--permanent", "huge")
    assert b"deletions are permanent" in cluster.dog("vdi", "trash", "keep", "OFF").stdout
