"""The workers of a host on the overview."""

from dataclasses import replace

from sheepdog.api import DiskUse, MemberState
from sheepdog_frontend_web.hosts import host_rows

WORKERS = [
    MemberState(f"10.0.0.1:{port}", 1, answers=True, disks=(DiskUse(path, 100, 40),), label=f"ant:{port}")
    for port, path in ((7000, "/data/obj"), (7001, "/data/worker1/obj"))
]


def test_one_row_with_the_whole_disk():
    """Each worker reports its share."""
    (row,) = host_rows(WORKERS)

    assert (row.label, row.disks) == ("ant", (DiskUse("/data/obj", 200, 80),))


def test_a_silent_worker_is_not_hidden():
    """Each has a row then."""
    members = [WORKERS[0], replace(WORKERS[1], answers=False, disks=())]

    assert host_rows(members) == members
