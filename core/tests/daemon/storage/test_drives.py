"""A disk is named by device, model and serial number, also when it is gone."""

import os

import pytest

from sheepdog.daemon.data.runtime.clock import SystemClock
from sheepdog.daemon.data.storage import drives
from sheepdog.daemon.data.storage.drives import DRIVES_FILE, BlockDevices, KnownDrives
from sheepdog.model.drives import Drive, Hardware, hardware_of
from sheepdog.model.health_details import Detail

SDA = "/dev/sda, WDC WD40EFRX-68N32N0, serial WD-WCC7K1"
SDB = "/dev/sdb, ST4000NM0035, serial ZC11ABCD"
NVME = "/dev/nvme0n1, Samsung SSD 980 1TB, serial S649NX0"

# The directory of each device, its number, and its files.
DEVICES = {
    "sda": ("8:0", {"device/model": b"WDC WD40EFRX-68N\n"}),
    "sda/sda1": ("8:1", {"partition": b"1\n"}),
    "sdb": ("8:16", {"device/model": b"ST4000NM0035    \n", "device/vpd_pg80": b"\0\x80\0\x30   ZC11ABCD\0\0"}),
    "sdc": ("8:32", {"device/model": b"\x1b[2J\xff\n"}),
    "nvme0n1": ("259:0", {"device/model": b"Samsung SSD 980 1TB   \n", "device/serial": b"S649NX0  \n"}),
    "nvme0n1/nvme0n1p2": ("259:2", {"partition": b"2\n"}),
    "vda": ("254:0", {"serial": b"data-1"}),
    "loop3": ("7:3", {}),
    "md0": ("9:0", {}),
    "dm-0": ("253:0", {"dm/name": b"vg-data\n"}),
}
LINKS = {
    "devices/md0/slaves/sda1": "sda/sda1",
    "devices/md0/slaves/sdb": "sdb",
    "devices/dm-0/slaves/md0": "md0",
    "fs/btrfs/1234/devices/nvme0n1p2": "nvme0n1/nvme0n1p2",
    "fs/btrfs/1234/devices/sdb": "sdb",
}
UDEV = "S:disk/by-id/x\nE:ID_MODEL_ENC=WDC\\x20WD40EFRX-68N32N0\\x20\\x20\nE:ID_SERIAL_SHORT=WD-WCC7K1\n"


@pytest.fixture
def devices(tmp_path):
    sysfs, links = tmp_path / "sys", dict(LINKS)
    for name, (number, files) in DEVICES.items():
        for file, content in {"dev": f"{number}\n".encode(), **files}.items():
            (path := sysfs / "devices" / name / file).parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
        links |= {f"dev/block/{number}": name, f"class/block/{os.path.basename(name)}": name}
    for link, name in links.items():
        (sysfs / link).parent.mkdir(parents=True, exist_ok=True)
        (sysfs / link).symlink_to(sysfs / "devices" / name)
    (tmp_path / "b8:0").write_text(UDEV)
    return BlockDevices(sysfs, tmp_path)


@pytest.mark.parametrize(
    ("number", "text"),
    [
        ((8, 0), SDA),
        ((8, 1), f"/dev/sda1 on {SDA}"),
        ((8, 16), SDB),
        ((8, 32), "/dev/sdc, [2J"),
        ((259, 0), NVME),
        ((259, 2), f"/dev/nvme0n1p2 on {NVME}"),
        ((254, 0), "/dev/vda, serial data-1"),
        ((7, 3), "/dev/loop3"),
        ((9, 0), f"/dev/md0 on {SDA} and {SDB}"),
        ((253, 0), f"/dev/mapper/vg-data on {SDA} and {SDB}"),
    ],
)
def test_kinds_of_devices(devices, number, text):
    """Each kind of device leads to the drives that a person can pull, with or without udev."""
    found = devices.numbered(*number)

    assert str(found) == text
    assert Hardware.unpack(found.pack()) == found


def test_devices_by_name(devices):
    """btrfs tells only the name of one of its devices, which the service does not see in /dev."""
    assert str(devices.named("/dev/nvme0n1p2")) == f"/dev/nvme0n1p2 on {NVME} and {SDB}"
    assert devices.named("/dev/mapper/vg-data") == devices.numbered(253, 0)
    assert [devices.named(source) for source in ("tmpfs", "tank/data", "/dev/sdz")] == [None] * 3
    assert devices.under("/proc/none") is None


ROOT, OLD, NEW = (Hardware(f"/dev/{name}", (Drive(f"/dev/{name}", "M", name.upper()),)) for name in ("a", "b", "c"))


class Host:
    """Every path is on the root file system, unless ``mounts`` has it."""

    def __init__(self, base):
        self.base, self.mounts, self.used, self.failed = str(base), {"/d": OLD}, ["/d"], []
        self.boot()

    def boot(self):
        self.drives = KnownDrives(
            self.base, lambda: self.used, lambda: self.failed, SystemClock(), lambda path: self.mounts.get(path, ROOT)
        )

    async def report(self):
        return hardware_of(await self.drives.facts(Detail.NONE))


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setattr(drives, "PATIENCE_S", 60)
    return Host(tmp_path)


@pytest.mark.anyio
async def test_a_lost_disk_keeps_its_name(host):
    """Neither a lost mount nor a reboot turns it into the root drive. Only its replacement changes the entry."""
    assert await host.report() == {"/d": OLD}
    host.mounts.clear()
    assert await host.report() == {"/d": OLD}
    host.used, host.failed = [], ["/d"]
    host.boot()
    assert await host.report() == {"/d": OLD}
    host.failed = []
    assert await host.report() == {}

    host.mounts, host.used = {"/d": NEW}, ["/d"]
    assert await host.report() == {"/d": NEW}
    host.mounts, host.used, host.failed = {}, [], ["/d"]
    host.boot()
    assert await host.report() == {"/d": NEW}


@pytest.mark.anyio
async def test_a_disk_beside_the_base_needs_no_file(host, tmp_path):
    """A classic node with one directory gets no new file."""
    host.mounts.clear()

    assert await host.report() == {"/d": ROOT}
    assert list(tmp_path.iterdir()) == []


@pytest.mark.anyio
@pytest.mark.parametrize("content", [b"", b"\xff{", b"[]", b'{"/d": 1}', b'{"/d": {"device": "x"}}'])
async def test_a_damaged_file_is_replaced(host, tmp_path, content):
    """The node starts, and writes the file again."""
    (tmp_path / DRIVES_FILE).write_bytes(content)
    host.boot()
    await host.report()
    host.used, host.failed = [], ["/d"]
    host.boot()

    assert await host.report() == {"/d": OLD}
