"""dog finds the command, and runs it against a real cluster."""

import json


def test_largest(sheep_cluster):
    """The largest volumes come first, and snapshots do not count."""
    cluster = sheep_cluster(1)
    cluster.format()
    for name, size in (("small", "4M"), ("large", "1G"), ("medium", "16M")):
        cluster.dog("vdi", "create", name, size)
    cluster.dog("vdi", "snapshot", "large")

    listed = cluster.dog("sample", "largest", "-n", "2", "--json")

    assert json.loads(listed.stdout) == [{"name": "large", "size": 1 << 30}, {"name": "medium", "size": 16 << 20}]
