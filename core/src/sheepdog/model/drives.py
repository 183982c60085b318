"""What identifies the hardware of a disk to the person who has to find it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple


class Drive(NamedTuple):
    """A whole block device, such as ``/dev/sdb``. A model or serial number that it does not report is empty."""

    device: str
    model: str = ""
    serial: str = ""

    def __str__(self) -> str:
        return ", ".join(filter(None, (self.device, self.model, self.serial and f"serial {self.serial}")))


class Hardware(NamedTuple):
    """What a disk was on when its node last began to use it. The name of a missing device may be another's by now.

    :param device: has the file system: a drive, a partition, or a device of the device mapper or of md.
    :param drives: the drives below it.
    :param size_bytes: of ``device``; 0 if it is unknown.
    """

    device: str
    drives: tuple[Drive, ...]
    size_bytes: int = 0

    def __str__(self) -> str:
        drives = " and ".join(map(str, self.drives))
        return drives if [self.device] == [one.device for one in self.drives] else f"{self.device} on {drives}"

    def pack(self) -> dict[str, Any]:  # Any: what CBOR and JSON carry, here and below
        drives = [drive._asdict() for drive in self.drives]
        return {"device": self.device, "device_size": self.size_bytes, "drives": drives}

    @classmethod
    def unpack(cls, packed: Mapping[str, Any]) -> Hardware:
        """:raises LookupError, TypeError: ``pack`` did not make this."""
        drives = (Drive(*(str(one[name]) for name in Drive._fields)) for one in packed["drives"])
        return cls(str(packed["device"]), tuple(drives), int(packed.get("device_size", 0)))


def hardware_of(health: Mapping[str, Any]) -> dict[str, Hardware]:
    """By path, the hardware of the used and the failed disks in a health report.

    It lacks the disks that are on no block device.
    """
    return {path: Hardware.unpack(packed) for path, packed in health.get("hardware", {}).items()}
