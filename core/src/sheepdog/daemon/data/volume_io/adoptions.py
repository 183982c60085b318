"""Gives a volume its own object in place of an inherited one, without new data. Only a thin cluster can do that.

The copy shares all blocks with its source. A discard can then make holes in it, and those blocks are freed as soon as
no snapshot has them. If the source belongs to a deleted snapshot, it is removed after the copy, and the copy's blocks
can be overwritten in place. A write that finds the disk full therefore adopts the object, and is then repeated.
"""

from __future__ import annotations

from sheepdog.contracts.services import Done
from sheepdog.daemon.control.catalog.interface import VdiControl
from sheepdog.daemon.data.volume_io.object_requests import Unshare, Write
from sheepdog.model.overlays import is_overlay_of, volume_of

RELEASE_S = 10.0  # until all nodes have removed the source, which happens in the background
PAUSE_S = 0.05  # between the attempts of a write meanwhile


class Adoption(Unshare):
    """As ``Unshare``, on the nodes that have the source."""

    __slots__ = ()

    def _owner_of_copy(self) -> int:
        return self.device.control.owner_of_copy(self.vid, self.source)

    def _stored(self, result: int) -> None:
        if result:
            super()._stored(result)
        elif not self.device.replay_discards(self):  # without data, it is no reason to move an overlay
            self.ended(result)


class Adoptions:
    """The adoptions of one open volume."""

    def __init__(self, control: VdiControl) -> None:
        self._control = control
        self._adopted: dict[int, float] = {}  # for a write: index -> when, the oldest first

    def adopt(self, part: Write, done: Done) -> bool:
        """Adopts the object of the part, and then calls ``done``. False if its copy would not share its blocks."""
        device, control = part.device, self._control
        source = device.owners[part.index]
        inherited = source and source != device.vid and not is_overlay_of(device.vid, source)
        if not (inherited and control.thin() and control.copy_shares(device.vid, source)):
            return False
        Adoption(device, part.index, source, done, part.client).start()
        return True

    def make_room(self, part: Write) -> bool:
        """A write has found no space. Returns whether it will be repeated, because it may need none soon."""
        device, index, now = part.device, part.index, self._control.now()
        while self._adopted and now - self._adopted[oldest := next(iter(self._adopted))] > RELEASE_S:
            del self._adopted[oldest]
        if index in self._adopted:
            device.reloads.wait(part, PAUSE_S)
            return True
        if not self._control.thin() or volume_of(device.owners[index]) not in self._control.inherited(device.vid):
            return False

        def adopted(error: Exception | None, _: object) -> None:
            if error is not None:
                part.fail(error)
                return
            self._adopted.setdefault(index, self._control.now())
            part.resume()

        return self.adopt(part, adopted)
