"""The interfaces that the engine needs from a cluster. ``sheepdog.client.states.VolumeStates`` implements them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol, runtime_checkable


class State(Protocol):
    """A volume, or a snapshot of it."""

    @property
    def name(self) -> str: ...
    @property
    def tag(self) -> str:
        """The tag of a snapshot; empty for the working volume."""

    @property
    def vid(self) -> int: ...
    @property
    def size_bytes(self) -> int: ...
    @property
    def object_bytes(self) -> int: ...
    @property
    def redundancy(self) -> str:
        """Such as ``3`` or ``4:2``."""

    @property
    def objects(self) -> int:
        """The number of objects that have data."""


class Source(Protocol):
    """A cluster whose volumes are backed up. It must be thread-safe."""

    def freeze(
        self, names: Sequence[str], tag: str, unless: Mapping[str, Any]
    ) -> tuple[Sequence[State], Mapping[str, str]]:
        """Snapshots the volumes with that tag, at one point in time as far as the cluster can.

        Returns the snapshots, and the reason for each volume that cannot have one.

        :param unless: earlier snapshots, by volume. A volume that has not changed since needs no new one, and is in
            neither result.
        """

    def owners(self, vid: int, objects: int) -> bytes:
        """The four-byte owner of each of the first ``objects`` objects.

        Equal owners at the same index in two states of a volume mean equal content. Zero means that there is no data.
        """

    def read(self, owner: int, index: int, offset: int, length: int) -> bytes | bytearray | memoryview:
        """Reads from an object of a snapshot."""

    def remove(self, name: str, tag: str) -> None:
        """Deletes the snapshot. It is not an error if it does not exist."""


@runtime_checkable
class IdentifiedSource(Protocol):
    """A ``Source`` that has ids. Its states have an ``identity`` that no other state ever gets.

    Without this interface the engine uses the ``vid`` as the id, and treats all such sources as one cluster.
    """

    def identity(self) -> str:
        """The unique id of the cluster."""

    def exists(self, state: Any) -> bool:  # Any: the source's own kind of ``State``
        """Whether the state has not been deleted."""


@runtime_checkable
class SourceOfEncryption(Protocol):
    """A ``Source`` that records whether a state is encrypted, so that its first bytes need not decide."""

    def encryption(self, state: Any) -> str:  # Any: as above
        """The record; empty if there is none."""


@runtime_checkable
class SourceOfChanges(Protocol):
    """A ``Source`` that reports which parts of an object have changed, so that the others need not be read."""

    def changes(self, owner: int, before: int, index: int, object_bytes: int) -> Sequence[tuple[int, int]]:
        """The (offset, length) of the ranges in which two objects of snapshots may differ, in ascending order.

        :param before: the owner of the object to compare with, or 0 for zeros.
        """


def encryption_records(source: Source, states: Iterable[State]) -> dict[str, str]:
    """The records of those states that have one, by their ids."""
    if not isinstance(source, SourceOfEncryption):
        return {}
    return {state_id(state): record for state in states if (record := source.encryption(state))}


def cluster_id(source: Source) -> str:
    """Empty if the source has none."""
    return source.identity() if isinstance(source, IdentifiedSource) else ""


def state_id(state: State) -> str:
    return str(getattr(state, "identity", state.vid))


def exists(source: Source, state: State) -> bool:
    return source.exists(state) if isinstance(source, IdentifiedSource) else True


def span(state: State) -> int:
    """How many objects the size of the state covers."""
    return -(-state.size_bytes // state.object_bytes)


class Made(Protocol):
    """A volume that is being filled. Threads may write different objects at once."""

    @property
    def present(self) -> bytes:
        """One byte for each object, nonzero if an earlier, interrupted attempt has written the whole object."""

    def write(self, index: int, parts: Iterable[tuple[int, bytes]]) -> None:
        """Writes these bytes at these offsets, and leaves zeros elsewhere in the object.

        The parts are consumed one by one. Without any parts, the volume has no object at this index.
        """

    def complete(self) -> None:
        """Marks the volume as complete, so that clients can open it."""


@runtime_checkable
class MadeInFull(Made, Protocol):
    """A ``Made`` that also supports attributes and snapshots. Each snapshot resets ``present``."""

    @property
    def snapshots(self) -> Sequence[str]:
        """The tags of the volume's snapshots, including those of an earlier attempt."""

    def resize(self, size_bytes: int) -> None:
        """Sets the size of the volume, and removes the objects beyond it."""

    def snapshot(self, tag: str) -> None:
        """Takes a snapshot of what has been written so far."""

    def set_attributes(self, attributes: Mapping[bytes, bytes]) -> None:
        """Replaces all attributes of the volume."""

    def record_encryption(self, record: str) -> None:
        """Stores the record that ``SourceOfEncryption`` returned."""


class Target(Protocol):
    """A cluster into which volumes are restored."""

    def make(
        self, name: str, size_bytes: int, object_bytes: int, redundancy: str, settings: Mapping[str, str], origin: str
    ) -> Made:
        """Creates a volume that clients cannot open yet, or resumes the one that was begun from the same ``origin``.

        A target whose volumes are ``MadeInFull`` also takes ``snapshots``, the tags that the volume is going to get.

        :raises VdiExists: another volume has the name.
        """
