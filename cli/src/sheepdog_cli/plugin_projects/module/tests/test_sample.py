"""The module works in a cluster of real nodes."""

from sheepdog.client.management import Client
from sheepdog_module_sample import Later


def test_a_late_snapshot(sheep_cluster):
    """A wish that is due becomes a snapshot, and one that is not shows in the health report."""
    cluster = sheep_cluster(1)
    cluster.format()
    with Client(cluster.sheep[0].address) as client:
        client.create_volume("disk", 1 << 20)
        client.send_command(Later(volume="disk", tag="tomorrow", seconds=86400))

        client.wait(client.send_command(Later(volume="disk", tag="now"))["job"])

        assert [snapshot.tag for snapshot in client.list_snapshots("disk")] == ["now"]
        assert "snapshots that are planned: 1" in [finding.text for finding in client.health().problems]
