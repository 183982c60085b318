"""An operator names the disk to replace by its path, its device or its serial number."""

import pytest

from sheepdog.model.drives import Drive, Hardware
from sheepdog_cli.dog.node.plugging import disks_named

HARDWARE = {
    "/dead": Hardware("/dev/sdb", (Drive("/dev/sdb", "Model", "WD-123"),)),
    "/renamed": Hardware("/dev/sdb", (Drive("/dev/sdb", "Model", "WD-456"),)),
    "/part": Hardware("/dev/sdc1", (Drive("/dev/sdc"),)),
}
REPORT = {
    "disks": dict.fromkeys(("/renamed", "/part", "/plain"), (1, 1)),
    "failed": {"/dead": "EIO"},
    "hardware": {path: one.pack() for path, one in HARDWARE.items()},
}


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("/dead/", ["/dead"]),
        ("/plain", ["/plain"]),
        (" wd-123", ["/dead"]),
        ("/dev/sdc", ["/part"]),
        ("/dev/sdc1", ["/part"]),
        ("/dev/sdb", ["/renamed", "/dead"]),  # after a reboot, another drive has the name of the dead one
        ("/dev/sdd", []),
        ("WD-789", []),
        ("", []),
    ],
)
def test_names(text, found, monkeypatch):
    """A name that fits two disks gives both, and the command then asks for the path."""
    monkeypatch.setattr("sheepdog_cli.dog.node.plugging.is_own", lambda _: False)

    assert disks_named(text, "another host", REPORT) == found
