"""Moves a clone's busiest overlays from the nodes of its template to its own, in the background.

Whenever the guest has written as many bytes to overlays as an object has, the overlay of the last write moves. That
picks objects in proportion to their load without a counter for each, and copies no more bytes than the guest writes.

The first overlay that is written under a map lease moves too, for two reasons. Gateways that write by turns soon have
ordinary objects, for which they need no lease. And a classic client, which finds no change in a map without the
volume's own vid, does not skip the snapshot of a clone that has been written.
"""

from __future__ import annotations

import logging

from sheepdog.daemon.data.requests.client import Client
from sheepdog.daemon.data.volume_io.object_requests import Device, Unshare
from sheepdog.daemon.state import CLUSTER_ITSELF
from sheepdog.model.overlays import is_overlay_of
from sheepdog.wire.results import error_for

logger = logging.getLogger(__name__)


class OverlayMoves:
    """The overlay moves of one open volume, which run one at a time."""

    def __init__(self, device: Device) -> None:
        self._device = device
        self._mover: _Mover | None = None
        self._moving = False
        self._due_bytes = 0  # until the next move

    def written(self, index: int, length: int) -> None:
        """A write of so many bytes to an overlay has been acknowledged."""
        device = self._device
        self._due_bytes -= length
        owner = device.owners[index]
        if self._moving or not device.exact or index in device.busy or not is_overlay_of(device.vid, owner):
            return
        if self._mover is None or not self._mover.may_wait():
            self._mover, self._due_bytes = _Mover(device), 0
        if self._due_bytes <= 0:
            self._moving, self._due_bytes = True, device.object_bytes
            _Move(device, index, owner, self._moved, self._mover).start()

    def _moved(self, error: Exception | None, _: object) -> None:
        self._moving = False
        if error is not None:
            logger.debug("vid=%x: an overlay stays where it is: %s", self._device.vid, error)


class _Mover(Client):
    """The client of the moves under one map lease. It waits for their results even if the guest has gone."""

    __slots__ = ("_device", "_exact", "_generation")

    def __init__(self, device: Device) -> None:
        super().__init__()
        self.host = CLUSTER_ITSELF
        self._device, self._exact, self._generation = device, device.exact, device.generation

    def may_wait(self) -> bool:
        return self._generation == self._device.generation and self._device.still_exact(self._exact)

    is_open = may_wait


class _Move(Unshare):
    """Makes one attempt, because the overlay is as good as its copy."""

    __slots__ = ()

    def failed(self, result: int) -> None:
        self.done(error_for(result), None)
