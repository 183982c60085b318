"""What a mapper needs from the kernel's NBD driver. ``netlink`` has the real implementation."""

from __future__ import annotations

import socket
from dataclasses import dataclass
from typing import Protocol

from sheepdog_map.records import MappingError

SECTOR_BYTES = 512
FLAG_READ_ONLY = 2  # of the NBD protocol's transmission flags


class KernelError(MappingError):
    """The kernel refused a request."""


@dataclass(frozen=True, slots=True)
class Device:
    """A configured NBD device."""

    index: int
    backend: str
    size_bytes: int

    @property
    def path(self) -> str:
        return f"/dev/nbd{self.index}"


class Kernel(Protocol):
    """The NBD devices of a host. Each method that changes a device raises ``KernelError`` if it cannot."""

    def find(self, backend: str) -> Device | None:
        """The device with this backend identifier. This call needs no privileges."""

    def connect(
        self, backend: str, stream: socket.socket, size_bytes: int, flags: int, timeout_s: int | None
    ) -> Device:
        """Configures a free device. The kernel keeps its own reference to the socket.

        :param flags: the transmission flags of the export.
        :param timeout_s: how long I/O waits for a connection; ``None`` for no limit.
        """

    def reconnect(self, device: Device, stream: socket.socket) -> None:
        """Offers a socket. The kernel silently ignores it while it considers the old one alive."""

    def resize(self, device: Device, size_bytes: int) -> None:
        """Sets the size. Newer kernels first wait for the requests in flight, so the device must be connected."""

    def announce(self, device: Device) -> None:
        """Sets up the queue of a connected device, and tells udev about it. Repeating this is harmless."""

    def disconnect(self, device: Device) -> None:
        """Fails all waiting I/O. The device becomes free when its last user closes it."""

    def listen(self) -> None:
        """Starts to record broken connections for ``wait_broken``."""

    def wait_broken(self, device: Device | None, timeout_s: float) -> bool:
        """Whether the device's connection has broken since the last call, or breaks within the time."""

    def users(self, device: Device, *, probe: bool) -> list[str]:
        """What uses the device, as phrases such as ``mounted on /srv``.

        :param probe: the device may be opened for the check, which can block while it has no connection.
        """
