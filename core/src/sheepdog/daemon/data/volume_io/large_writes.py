"""Keeps one volume's large writes from setting the latency of other volumes on the same gateway.

A small request waits behind the large writes that are in flight: for the event loop, the connections between the nodes
and the disks. So while other volumes have small requests, a volume has only ``WINDOW_BYTES`` of large writes in flight.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from sheepdog.contracts.services import Buffer, Done
from sheepdog.daemon.data.requests.client import Client
from sheepdog.daemon.data.volume_io.block_device import BlockDevice
from sheepdog.daemon.data.volume_io.object_requests import Delayed

LARGE_BYTES = 128 << 10
WINDOW_BYTES = 2 << 20  # a longer write runs alone
QUIET_S = 1.0  # without a small request of another volume for so long, there is no window


@dataclass(slots=True)
class SmallRequests:
    """How many reads and writes below ``LARGE_BYTES`` a gateway has had."""

    count: int = 0


class LargeWrites:
    """The large writes of one open volume. They start in their order."""

    def __init__(self, device: BlockDevice, small: SmallRequests) -> None:
        self._device = device
        self._small = small
        self._seen = small.count  # differs from that count when another volume has had a request
        self._shared_until = 0.0
        self._in_flight_bytes = 0
        self._waiting: deque[tuple[int, Delayed]] = deque()
        self._starting = False

    def note_small(self) -> None:
        """Counts a small request of this volume."""
        self._small.count += 1
        self._seen += 1

    def write(self, offset: int, data: Buffer, done: Done, client: Client) -> None:
        """As ``BlockDevice.write``."""
        device, length = self._device, len(data)

        def ended(error: Exception | None, _: object) -> None:
            self._in_flight_bytes -= length
            self._start()
            done(error, None)

        self._waiting.append(
            (length, Delayed(device, lambda: device.write(offset, data, ended, client), ended, client))
        )
        self._start()

    def _start(self) -> None:
        if self._starting:  # a write that ends at once must not recurse
            return
        self._starting = True
        try:
            while self._waiting and self._has_room(self._waiting[0][0]):
                length, write = self._waiting.popleft()
                self._in_flight_bytes += length
                write.resume()
        finally:
            self._starting = False

    def _has_room(self, length: int) -> bool:
        now = self._device.now()
        if self._seen != self._small.count:
            self._seen, self._shared_until = self._small.count, now + QUIET_S
        return now >= self._shared_until or not self._in_flight_bytes or self._in_flight_bytes + length <= WINDOW_BYTES
