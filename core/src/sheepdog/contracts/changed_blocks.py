"""Lets a front end find the ranges that differ between two snapshots, without reading them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence

from sheepdog.contracts.services import VolumeInfo


class Comparison(ABC):
    """Two snapshots that are being compared. Both count as in use until ``aclose``."""

    @abstractmethod
    async def extents(self, offset: int, length: int) -> Sequence[tuple[int, bool]]:
        """Returns consecutive (length, changed) extents from ``offset`` on, in the offsets that a guest sees.

        They cover at least one byte and at most ``length``; call again for the rest. An extent that is not changed has
        the same bytes in both snapshots. A changed one may differ, or lies beyond the end of the base.

        :raises InvalidParameters: the range is empty, or not inside the snapshot.
        :raises VdiNotFound: one of the snapshots was deleted by force.
        """

    @abstractmethod
    async def aclose(self) -> None:
        """Releases both snapshots. Repeating it is harmless."""


class ChangedBlocks(ABC):
    """Compares the snapshots of a cluster."""

    @abstractmethod
    async def compare(self, snapshot: VolumeInfo, base: VolumeInfo, *, user: str = "") -> Comparison:
        """Opens the comparison of two snapshots. The caller checks that its client may read both.

        :param user: as in ``Volumes.open``.
        :raises InvalidParameters: one of them is a working volume or a hypervolume.
        :raises VdiNotFound: the volume no longer exists.
        :raises TagNotFound: one of the snapshots no longer exists.
        """
