"""The class of a disk is named, recorded or detected, in that order."""

import pytest

from sheepdog.daemon.data.storage.disk_classes import class_of_disk, device_kind, record_class


@pytest.fixture
def sysfs(tmp_path):
    """Three disks with a partition each, and two arrays."""
    for name, rotational in (("nvme0n1", 0), ("sda", 0), ("sdb", 1)):
        for directory in ("queue", "part1", "slaves"):
            (tmp_path / name / directory).mkdir(parents=True)
        (tmp_path / name / "queue/rotational").write_text(f"{rotational}\n")
        (tmp_path / name / "part1/partition").write_text("1\n")
    for name, parts in (("md0", ("nvme0n1/part1", "sdb")), ("dm-0", ("nvme0n1",))):
        (tmp_path / name / "slaves").mkdir(parents=True)
        for number, part in enumerate(parts):
            (tmp_path / name / "slaves" / str(number)).symlink_to(tmp_path / part)
    return tmp_path


def test_detection(sysfs):
    """A partition is like its disk, and an array like its slowest part."""
    expected = {"nvme0n1/part1": "nvme", "sda": "ssd", "sdb/part1": "hdd", "md0": "hdd", "dm-0": "nvme"}

    assert {name: device_kind(sysfs / name) for name in expected} == expected


def test_a_file_system_without_a_device_has_no_class():
    """That is no error."""
    assert class_of_disk("/proc", ()) == class_of_disk("/no/such/directory", ()) == ""


def test_the_option_outweighs_the_record(tmp_path):
    """The innermost directory decides, and a directory with a longer name is another one."""
    disk, detected = str(tmp_path), class_of_disk(str(tmp_path), ())
    record_class(disk, "plugged")

    assert class_of_disk(disk, [(disk[:-1], "other")]) == "plugged"
    assert class_of_disk(disk, [(disk, "inner"), ("/", "all")]) == "inner"
    record_class(disk, None)
    assert class_of_disk(disk, ()) == detected
