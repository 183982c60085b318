"""The management commands that front ends may run on volumes: the everyday commands of ``dog vdi``.

Each command acts on the current state under the cluster-wide lock. Concurrent commands therefore run one after the
other, and the second is refused if it is no longer valid. A cancelled command may still have been executed. A refusal
is a ``RequestError`` or one of the errors named below, with the same message as in ``dog``.

Names and tags are text. Bytes that are not UTF-8 become surrogate escapes, as in ``VolumeInfo``. A snapshot is
identified by its tag or by its number.
"""

from __future__ import annotations

from collections.abc import Sequence

from sheepdog.contracts.services import VolumeInfo
from sheepdog.errors import ClusterUnavailable


class Orders:
    """Runs management commands on volumes. This base class refuses them all; core passes a working subclass."""

    async def create(self, name: str, size_bytes: int, *, copies: str = "") -> VolumeInfo:
        """Creates an empty volume.

        :param copies: as ``dog vdi create -c``: ``3``, ``4:2``, or empty for the cluster's default.
        :raises VdiExists: the name is taken.
        :raises InvalidParameters: the name, size or redundancy is invalid.
        """
        raise _unsupported()

    async def snapshot(self, name: str, tag: str) -> VolumeInfo:
        """Takes a snapshot of the volume, and returns it.

        :raises VdiExists: another snapshot of the volume has the tag.
        """
        raise _unsupported()

    async def snapshot_together(self, names: Sequence[str], tag: str) -> Sequence[VolumeInfo]:
        """Takes snapshots of several volumes that are crash-consistent with each other: all of them, or none.

        :raises VdiExists: another snapshot of one of the volumes has the tag.
        """
        raise _unsupported()

    async def clone(self, name: str, snapshot: str | int, target: str) -> VolumeInfo:
        """Creates a volume from a snapshot.

        :raises VdiExists: the name ``target`` is taken.
        """
        raise _unsupported()

    async def resize(self, name: str, size_bytes: int) -> VolumeInfo:
        """Grows the volume, and notifies the clients that have it open. A volume never shrinks.

        :raises InvalidParameters: it is already larger, or cannot be that large.
        """
        raise _unsupported()

    async def roll_back(self, name: str, snapshot: str | int, *, vid: int = 0, force: bool = False) -> VolumeInfo:
        """Rolls the volume back to a snapshot, and discards what was written since.

        :param vid: the expected vid of the working volume, or 0 for any. If a snapshot or rollback has changed the vid,
            nothing is done.
        :param force: proceed even if a client has the volume open.
        :raises VdiLocked: a client has it open; the message names the client.
        """
        raise _unsupported()

    async def delete(self, name: str, snapshot: str | int | None = None, *, vid: int = 0, force: bool = False) -> None:
        """Deletes a volume or snapshot. Its name is free at once, and its space is freed in the background.

        If the cluster has a trash, a volume goes there and keeps its space until it is purged.

        :param vid: as for ``roll_back``.
        :param force: proceed even if a client has it open.
        :raises VdiLocked: a client has it open; the message names the client.
        """
        raise _unsupported()

    async def users(self, name: str, snapshot: str | int | None = None) -> Sequence[str]:
        """Describes the clients that have the volume or snapshot open on any node."""
        raise _unsupported()

    async def cancel_job(self, job: str) -> None:
        """Cancels the job with that id.

        :raises InvalidParameters: such a job cannot be cancelled.
        """
        raise _unsupported()


def _unsupported() -> ClusterUnavailable:
    return ClusterUnavailable("management commands are not available here")
