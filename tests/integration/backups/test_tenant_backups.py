"""What a tenant has made stays the tenant's in a restored or mirrored volume."""

import json

import pytest
from scenes import MiB, out, refused

from sheepdog.client.management import Client, NotPermitted, Scope

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(start_cluster):
    cluster = start_cluster(1, redundancy="1")
    cluster.format()
    return cluster


@pytest.fixture
def parties(cluster):
    """The operator, and a tenant with a label."""
    with cluster.connect(timeout_s=120) as connection:
        yield Client(connection.request), Client(connection.request, scope=Scope(labels={"team": "t"}))


def test_a_restore(cluster, parties, tmp_path):
    """The tenant's bytes count again, and it can change and delete its own, but nothing of the operator's."""
    operator, tenant = parties
    disk = tenant.create_volume("disk", MiB, labels={"own": "1"}, write_back=True)
    for who, tag in ((tenant, ""), (tenant, "snapshot-1"), (operator, "theirs")):
        who.take_snapshot(disk, tag)
    operator.resize_volume(disk, 4 * MiB)
    operator.set_labels(disk, {"imposed": "1"})
    operator.create_volume("d*", MiB)  # hides no volume from the pattern
    saved = json.loads(out(cluster, "backup", "run", str(tmp_path / "backups"), "d*", "--snapshots", "--json"))
    assert (saved["saved"], tenant.held_bytes()) == (["d*", "disk"], 3 * MiB)

    out(cluster, "backup", "restore", str(tmp_path / "backups"), "disk", "--as", "copy", "--snapshots")

    assert tenant.held_bytes() == 6 * MiB
    tenant.set_labels("copy", remove=["own"])
    tenant.set_write_back("copy", False)
    for tag in ("snapshot-1_", "snapshot-1"):
        tenant.delete_snapshot(("copy", tag), missing_ok=False)
    with pytest.raises(NotPermitted):
        tenant.set_labels("copy", remove=["imposed"])
    with pytest.raises(NotPermitted):
        tenant.delete_snapshot(("copy", "theirs"))


def test_a_mirror(cluster, parties, fresh_cluster):
    """After the promotion, the copy counts against the tenant's quota, and its labels are the tenant's."""
    parties[1].create_volume("mirrored", MiB, labels={"own": "1"})
    there = fresh_cluster(1, redundancy="1")
    there.format()

    out(cluster, "vdi", "mirror", "run", "mirrored", "--to", there.address())
    out(there, "vdi", "mirror", "promote", "mirrored")

    with there.connect(timeout_s=120) as connection:
        tenant = Client(connection.request, scope=Scope(labels={"team": "t"}))
        assert (tenant.held_bytes(), tenant.set_labels("mirrored", remove=["own"])) == (MiB, {"team": "t"})


def test_the_users_of_s3_need_their_own_volume(cluster, parties):
    """dog does not write the list of users into a disk that has its name."""
    parties[0].create_volume("http-users", 8 * MiB)

    assert "is not a list of users" in refused(cluster, 2, "http", "user", "add", "alice")
