"""A check of a thin cluster beside operators and guests that free objects."""

import pytest
from scenes import stored as stored_objects

from sheepdog.client import volume
from sheepdog.client.checker import Checker, Cluster, objects_of
from sheepdog.model.ids import data_oid
from sheepdog.testing.processes.cluster import wait_until
from sheepdog_cli.dog import classic
from sheepdog_cli.dog.vdi import check

pytestmark = [pytest.mark.processes, pytest.mark.slow]

MiB = 1 << 20


@pytest.fixture(scope="module")
def cluster(start_cluster):
    cluster = start_cluster(3)
    cluster.format()
    return cluster


@pytest.mark.parametrize("redundancy", ["3", "2:1"])
@pytest.mark.parametrize("event", ["deletion", "discard"])
def test_freed_objects_are_not_lost(cluster, event, redundancy):
    """The objects go after the check has listed them."""
    name, findings = f"{event}-{redundancy}", []
    cluster.dog("vdi", "create", "-c", redundancy, name, "8M")
    with cluster.connect(timeout_s=120) as connection:
        stored = volume.Volume.open(connection.request, name.encode())
        stored.write(0, b"data")
        oids = list(objects_of(stored.inode))
        checker = Checker(Cluster.of(connection.request), stored.inode.header, findings.append, dry_run=True)
        if event == "deletion":
            cluster.dog("vdi", "delete", name)
        else:
            stored.discard(0, 4 * MiB)

        checker.check(oids)

    assert (len(oids), findings) == (2, [])


def test_freed_objects_are_not_missing(cluster, monkeypatch):
    """The same holds for a check of their existence."""
    cluster.dog("vdi", "create", "present", "8M")
    monkeypatch.setenv("SHEEPDOG_DOG_ADDR", cluster.address())
    with cluster.connect(timeout_s=120) as connection:
        stored = volume.Volume.open(connection.request, b"present")
        stored.write(0, b"data")

        def list_and_discard(inode):
            yield from objects_of(inode)
            stored.discard(0, 4 * MiB)
            wait_until(lambda: data_oid(inode.vid, 0) not in stored_objects(cluster), "the object to be freed")

        monkeypatch.setattr(check, "objects_of", list_and_discard)

        assert classic.run(["dog", "vdi", "check", "-e", "present"]) == 0
