"""The interfaces for a front end that runs as a separate process, outside any sheep (blocking).

Such a process outlives the sheep that it is connected to, and resends its requests in flight through the next one.
Everything here is thread-safe. Calls to the cluster raise ``SheepdogError`` as they do inside a sheep, and
``TransportError`` if no sheep has answered for ``patience_s``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol, Self

from sheepdog.contracts.services import Buffer, VolumeInfo


@dataclass(frozen=True, slots=True)
class VolumeSummary:
    """A volume or snapshot that is not open, with the space of all its data."""

    info: VolumeInfo
    used_bytes: int
    """The size of its objects, including those that it shares with its ancestors."""


class RemoteVolume(Protocol):
    """An open volume or snapshot. A completed write is visible at once to all other clients."""

    size_bytes: int
    """As of the last ``refresh``."""

    object_bytes: int
    """The object size. Holes are multiples of it."""

    def read(self, offset: int, length: int) -> Buffer:
        """Reads exactly ``length`` bytes. Holes read as zeros."""
        data = bytearray(length)
        self.read_into(offset, memoryview(data))
        return data

    def read_into(self, offset: int, buffer: memoryview) -> None:
        """As ``read``, into the caller's buffer."""

    def write(self, offset: int, data: Buffer) -> None:
        """Writes, and returns when every current replica has the data.

        It is on stable storage, except with ``sheep -n``, and on a write-back volume only after the next ``flush``.
        """

    def write_zeroes(self, offset: int, length: int, *, may_free: bool) -> None:
        """Zeroes the range. With ``may_free`` its space is freed; otherwise it is fully allocated."""

    def flush(self) -> None:
        """Returns when all acknowledged writes are on stable storage."""

    def extents(self, offset: int, length: int) -> Sequence[tuple[int, bool]]:
        """Returns (length, may hold data) for the extents from ``offset`` on. They may cover less than the range."""

    def refresh(self) -> None:
        """Reads ``size_bytes`` from the cluster again."""

    def close(self) -> None:
        """Closes the volume. Repeating it is harmless."""

    def __enter__(self) -> Self:
        """Returns the volume, which the end of the block closes."""
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class RemoteVolumes(Protocol):
    """The volumes of a cluster."""

    address: str
    """The ``host:port`` of the node that is asked first. Setting it moves all open volumes to that node."""

    patience_s: float
    """How long a request waits for any node to answer."""

    def list(self) -> Sequence[VolumeSummary]:
        """Every volume and snapshot that is not lost, ordered by name and snapshot id.

        :raises ObjectAbsent: the inode of one is on hosts or disks that are away.
        """

    def find(self, name: str, *, snapshot: str | int | None = None) -> VolumeSummary:
        """The working volume of that name, or its snapshot by tag or id.

        :raises VdiNotFound: no such name.
        :raises TagNotFound: no such snapshot.
        :raises ObjectAbsent: its inode is on hosts or disks that are away.
        """

    def open(self, name: str, *, snapshot: str | int | None = None, read_only: bool = False) -> RemoteVolume:
        """Opens the volume until ``close``. Raises as ``find`` does."""

    def create(self, name: str, size_bytes: int) -> None:
        """Creates a volume with the cluster's default redundancy.

        :raises VdiExists: the name is taken.
        """

    def grow(self, name: str, size_bytes: int) -> None:
        """Grows the volume to at least that size.

        :raises InvalidParameters: the size exceeds the volume's limit.
        """

    def delete(self, name: str, *, snapshot: str | int | None = None) -> None:
        """Deletes the volume or snapshot.

        :raises VdiLocked: a client has it open; the message names the client.
        """

    def space(self) -> tuple[int, int]:
        """The total and the free bytes of all nodes together."""


@dataclass(frozen=True, slots=True)
class OutsideContext:
    """What a front end outside of a sheep may use."""

    place: str
    """Where the front end serves; for a file system, the mount point."""

    volumes: RemoteVolumes

    report: Callable[[Sequence[str]], bytes]
    """Runs ``dog`` with these arguments against the same cluster, and returns its output."""

    started: Callable[[], None]
    """The front end calls this once it serves."""
