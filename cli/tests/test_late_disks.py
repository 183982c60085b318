"""The service mounts its own data disks and nothing else. The real findmnt reads both tables."""

import os
import shutil
from dataclasses import replace

import pytest

from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.data.storage.identity_files import IDENTITY_FILE, UNPLUGGED, DiskRecord, pack_identity
from sheepdog.daemon.identity import HostRecord
from sheepdog.testing.processes.services import missing_service
from sheepdog_cli import fstab, late_disks
from sheepdog_cli.sheep.start import StartError, check_mounts

THERE, OTHER = "/dev/null", "/dev/zero"  # as devices, they only have to exist
PULLED = "4095:1048575"


class Host:
    """Its node has the base directory var/base, the disk srv/disk/objects, and the unplugged disk former."""

    def __init__(self, root):
        self.root, self.base = root, root / "var/base"
        self.base.mkdir(parents=True)
        disks = {f"{root}/srv/disk/objects": DiskRecord("a"), f"{root}/former": DiskRecord("b", out=UNPLUGGED)}
        (self.base / IDENTITY_FILE).write_bytes(pack_identity(HostRecord(), disks | {f"{self.base}/obj": DiskRecord()}))
        (root / "link").symlink_to("srv")

    def due(self, lines, mounts=(), device=None, more=()):
        """``@`` stands for the root. A mount is its place, its device's number and its device's name."""
        (self.root / "fstab").write_text("".join(f"{line}\n" for line in lines).replace("@", str(self.root)))
        table = [("/", "0:1", "rootfs"), *mounts]
        rows = (
            f"{at + 2} 1 {number} / {place} rw - ext4 {name} rw\n" for at, (place, number, name) in enumerate(table)
        )
        (self.root / "mounts").write_text("".join(rows).replace("@", str(self.root)))
        bases = [str(self.base), *(f"{self.root}/{name}" for name in more)]
        found = late_disks.due(bases, device, str(self.root / "mounts"))
        return {place.replace(str(self.root), "@"): occupied for place, occupied in found.items()}


@pytest.fixture
def host(tmp_path, monkeypatch):
    if shutil.which("findmnt") is None:
        missing_service("needs findmnt (Debian: util-linux)")
    monkeypatch.setenv(fstab.VARIABLE, str(tmp_path / "fstab"))
    return Host(tmp_path)


@pytest.fixture
def number():
    """Of a block device that the kernel has."""
    if not (numbers := os.listdir("/sys/dev/block") if os.path.isdir("/sys/dev/block") else ()):
        pytest.skip("this machine shows no block device")
    return numbers[0]


@pytest.mark.parametrize("place", ["@/srv/disk", "@/srv/disk/", "@//srv/./disk", "@/link/disk", r"@/srv/d\151sk"])
@pytest.mark.parametrize("rest", ["ext4 defaults 0 2", "ext4"])
def test_spellings(host, place, rest):
    """A line means to the service what it means to mount."""
    lines = [f"{THERE} {place} {rest}"]

    assert host.due(lines) == host.due(lines, device=THERE) == {"@/srv/disk": False}


def test_only_data_disks(host):
    """The file systems above a disk, of the base directory, of an unplugged disk and of others are left alone."""
    others = [f"{OTHER} {place} ext4 defaults" for place in ("/", "@", "@/var", "@/srv", "@/former", "@/srv/disk2")]
    pulled = [(place, PULLED, "/dev/gone") for place in ("@/var", "@/srv")]
    own = f"{THERE} @/srv/disk ext4 defaults"

    assert host.due([*others, own]) == host.due([*others, own], pulled) == {"@/srv/disk": False}
    assert host.due([*others, own], device=OTHER) == {}
    assert host.due([*others, "/dev/gone @/srv/disk ext4 defaults"]) == {}
    assert host.due([f"{own},noauto"]) == {}


def test_further_nodes(host):
    """With one process for each disk, the disks are the base directories of the further nodes."""
    assert host.due([f"{THERE} @/second ext4 defaults"], more=["second"]) == {"@/second": False}


def test_only_a_pulled_disk_is_mounted_anew(host, number):
    """A device that was renamed still works, although the table of mounts names a file that is gone."""
    lines = [f"{THERE} @/srv/disk ext4 defaults"]

    for device in (number, "0:77"):
        assert host.due(lines, [("@/srv/disk", device, "/dev/mapper/former-name")]) == {}
    for device in (PULLED, "0:77"):
        assert host.due(lines, [("@/srv/disk", device, "/dev/gone")]) == {"@/srv/disk": True}


@pytest.mark.parametrize("disk", ["srv/disk", "srv/disk/objects"])
def test_a_first_start_without_its_mount(host, tmp_path, caplog, disk):
    """The node would fill the file system below. Its directories are not made."""
    (tmp_path / "fstab").write_text(f"/dev/root / ext4\nUUID=1 {tmp_path}/srv/disk/ ext4 nofail\n")
    config = SheepConfig(f"{tmp_path}/new", (f"{tmp_path}/{disk}",), file=f"{tmp_path}/sheep.toml")

    with pytest.raises(StartError):
        check_mounts(config)

    assert f"mount {tmp_path}/srv/disk'" in caplog.text
    check_mounts(replace(config, disks=(f"{tmp_path}/srv/disk2",)))
    (tmp_path / "mounts").write_text(f"1 0 8:1 / {tmp_path}/srv/disk rw - ext4 /dev/sdb rw\n")
    late_disks.refuse_unmounted(config.disks, str(tmp_path / "mounts"))
