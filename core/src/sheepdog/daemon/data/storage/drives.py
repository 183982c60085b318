"""Finds the device, model and serial number of each disk, and remembers them for the time when the disk is gone.

It reads only sysfs and the database of udev, because the service may not open devices, and does not see them in /dev.
"""

from __future__ import annotations

import json
import logging
import os
import re
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import anyio

from sheepdog.contracts.services import Clock
from sheepdog.errors import ConfigError
from sheepdog.model.drives import Drive, Hardware
from sheepdog.model.health_details import Detail
from sheepdog.toolkit import linux
from sheepdog.toolkit.textfiles import write_text

logger = logging.getLogger(__name__)

DRIVES_FILE = "drives"
REMEMBERED_MAX = 256  # disks; the oldest entries are dropped
CHARACTERS_MAX = 80  # of a model or serial number
PATIENCE_S = 1.0  # a health report waits so long for the description of a new disk
POLL_S = 0.005
SECTOR_BYTES = 512  # the unit of sysfs, whatever the device's own is
OVERHEAD, OVERHEAD_BYTES = 0.08, 128 << 20  # ext4 and XFS keep less than this share and these bytes for themselves


class BlockDevices:
    """The kernel's block devices. The methods may block."""

    def __init__(self, sysfs: Path = Path("/sys"), udev: Path = Path("/run/udev/data")) -> None:
        self._sysfs = sysfs
        self._udev = udev

    def under(self, path: str) -> Hardware | None:
        """What the directory is on; ``None`` if that is no block device, as with tmpfs, ZFS or NFS."""
        with suppress(OSError):
            number = os.stat(path).st_dev
            if os.major(number):
                return self.numbered(os.major(number), os.minor(number))
            return self.named(linux.mount_source(os.path.realpath(path)))  # btrfs has numbers of its own
        return None

    def unused(self, paths: Iterable[str]) -> list[tuple[str, int]]:
        """Each mount point whose device has grown, with the bytes that its file system leaves unused."""
        found = []
        for path in paths:
            with suppress(OSError):
                if os.major(number := os.stat(path).st_dev) and os.path.ismount(path):
                    size_bytes = _size_bytes(self._sysfs / f"dev/block/{os.major(number)}:{os.minor(number)}")
                    status = os.statvfs(path)
                    unused = size_bytes - status.f_blocks * status.f_frsize
                    if unused > OVERHEAD_BYTES + OVERHEAD * size_bytes:
                        found.append((path, unused))
        return found

    def numbered(self, major: int, minor: int) -> Hardware:
        """:raises OSError: there is no such device."""
        return self._hardware((self._sysfs / f"dev/block/{major}:{minor}").resolve(strict=True))

    def named(self, source: str) -> Hardware | None:
        """The device of that name, with the drives of all devices that share a btrfs with it."""
        for link in self._sysfs.glob("class/block/*") if source.startswith("/dev/") else ():
            if _name(link) == source:
                shared = [one.parent for one in self._sysfs.glob("fs/btrfs/*/devices/*") if one.name == link.name]
                return self._hardware(link.resolve(), *(sorted(shared[0].iterdir()) if shared else ()))
        return None

    def _hardware(self, device: Path, *others: Path) -> Hardware:
        drives = (drive for one in (device, *others) for drive in self._drives(one))
        return Hardware(_name(device), tuple(dict.fromkeys(drives)), _size_bytes(device))

    def _drives(self, device: Path) -> Iterator[Drive]:
        device = device.resolve()
        if (device / "partition").exists():
            device = device.parent
        if parts := sorted(device.glob("slaves/*")):
            for part in parts:
                yield from self._drives(part)
            return
        # udev comes first: sysfs cuts the model of a SATA drive to 16 characters.
        lines = _content(self._udev / f"b{_text(device / 'dev')}").splitlines()
        udev = {key: value for line in lines for key, _, value in [line.partition(b"=")]}
        encoded = udev.get(b"E:ID_MODEL_ENC", b"")
        model = (
            _clean(re.sub(rb"\\x([0-9a-f]{2})", lambda code: bytes([int(code[1], 16)]), encoded))
            or _text(device / "device/model")
            or _clean(udev.get(b"E:ID_MODEL", b""))
        )
        serial = (
            _clean(udev.get(b"E:ID_SCSI_SERIAL") or udev.get(b"E:ID_SERIAL_SHORT", b""))
            or _text(device / "device/serial")  # NVMe and MMC
            or _clean(_content(device / "device/vpd_pg80")[4:])  # SCSI and SATA, after the header of the page
            or _text(device / "serial")  # virtio
        )
        yield Drive(_name(device), model, serial)


def _name(device: Path) -> str:
    mapped = _text(device / "dm/name")
    return f"/dev/mapper/{mapped}" if mapped else f"/dev/{device.name.replace('!', '/')}"


def _size_bytes(device: Path) -> int:
    sectors = _text(device / "size")
    return int(sectors) * SECTOR_BYTES if sectors.isdigit() else 0


def _content(file: Path) -> bytes:
    with suppress(OSError):
        return file.read_bytes()
    return b""


def _text(file: Path) -> str:
    return _clean(_content(file))


def _clean(raw: bytes) -> str:
    """Firmware pads its texts, and may put any byte into them."""
    return b" ".join(re.findall(rb"[!-~]+", raw)).decode()[:CHARACTERS_MAX]


class KnownDrives:
    """The hardware of one node's disks.

    A disk is described only when the node begins to use it. Later its mount may be gone, and the path would lead to
    the drive of the root file system.
    """

    def __init__(
        self,
        base: str,
        used: Callable[[], Collection[str]],
        failed: Callable[[], Collection[str]],
        clock: Clock,
        describe: Callable[[str], Hardware | None] | None = None,
    ) -> None:
        """:param used: returns the paths of the disks in use, and ``failed`` those of the disks that are missed."""
        self._base = base
        self._file = os.path.join(base, DRIVES_FILE)
        self._used = used
        self._failed = failed
        self._clock = clock
        self._describe = describe or BlockDevices().under
        self._stored = self._read()
        self._known = dict(self._stored)
        self._seen: set[str] = set()
        self._threads: list[threading.Thread] = []
        self._patient_until_s = 0.0
        self._storing = threading.Lock()

    def check(self) -> None:
        """Starts to describe the disks that have come into use since the last call. Does not block."""
        before, self._seen = self._seen, set(self._used())
        for path in self._seen - before:
            # Not a worker thread: a drive that hangs would keep it from the guests.
            thread = threading.Thread(target=self._learn, args=(path,), name="sheepdog-drives", daemon=True)
            thread.start()
            self._threads = [*filter(threading.Thread.is_alive, self._threads), thread]
            self._patient_until_s = self._clock.monotonic() + PATIENCE_S

    async def facts(self, details: Detail) -> dict[str, object]:
        """For the health report; ``model.drives.hardware_of`` reads them."""
        self.check()
        while self._clock.monotonic() < self._patient_until_s and any(one.is_alive() for one in self._threads):
            await anyio.sleep(POLL_S)
        known = self._known.copy()
        return {"hardware": {path: known[path].pack() for path in (*self._used(), *self._failed()) if path in known}}

    def _learn(self, path: str) -> None:
        self._known.pop(path, None)
        if (found := self._describe(path)) is not None:
            self._known[path] = found
        # The node does not outlive the device of its base directory, so it need not remember a disk on that one.
        wanted = None if found == self._describe(self._base) else found
        with self._storing:
            if self._stored.get(path) == wanted:
                return
            self._stored.pop(path, None)
            if wanted is not None:
                self._stored[path] = wanted
            newest = {name: one.pack() for name, one in list(self._stored.items())[-REMEMBERED_MAX:]}
            try:
                write_text(self._file, json.dumps(newest) + "\n", mode=0o640)
            except ConfigError as error:
                logger.warning("the node cannot remember the drive of %s: %s", path, error)

    def _read(self) -> dict[str, Hardware]:
        try:
            with open(self._file, "rb") as file:
                return {path: Hardware.unpack(packed) for path, packed in json.load(file).items()}
        except FileNotFoundError:
            return {}
        except (OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
            logger.warning("%s is unreadable, so the drives of missing disks are unknown: %s", self._file, error)
            return {}
