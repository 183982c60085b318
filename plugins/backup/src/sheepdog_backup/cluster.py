"""What the engine needs of a cluster. ``sheepdog.client.states.VolumeStates`` has it; tests bring their own."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol, runtime_checkable


class State(Protocol):
    """A volume, or a snapshot of it."""

    @property
    def name(self) -> str: ...
    @property
    def tag(self) -> str:
        """Of a snapshot; empty for the volume itself."""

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
        """So many have data."""


class Source(Protocol):
    """A cluster whose volumes are saved. Threads may ask at once."""

    def freeze(
        self, names: Sequence[str], tag: str, unless: Mapping[str, Any]
    ) -> tuple[Sequence[State], Mapping[str, str]]:
        """The volumes have snapshots with that tag, of one moment as far as the cluster can do that. Of which volumes
        there can be none is in the second part, with the reason.

        :param unless: states of volumes that need no new one if they are still as in that. They are in neither part.
        """

    def owners(self, vid: int, objects: int) -> bytes:
        """Four bytes for each of so many objects. Equal ones at the same place in two states of a volume mean equal
        content, and zeros that there is none."""

    def read(self, owner: int, index: int, offset: int, length: int) -> bytes | bytearray | memoryview:
        """Bytes of an object that a frozen state has."""

    def remove(self, name: str, tag: str) -> None:
        """The snapshot is gone. That it was gone before is no error."""


@runtime_checkable
class IdentifiedSource(Protocol):
    """A ``Source`` that has ids. Its states have an ``identity`` that no other state ever gets.

    The engine also works without: it takes the ``vid`` for the id, and all such sources for one cluster.
    """

    def identity(self) -> str:
        """Tells the cluster from all others."""

    def exists(self, state: Any) -> bool:  # Any: the source's own kind of ``State``
        """Whether the state has not been deleted."""


@runtime_checkable
class SourceOfEncryption(Protocol):
    """A ``Source`` that records whether a state is encrypted, so that its first bytes need not decide."""

    def encryption(self, state: Any) -> str:  # Any: as above
        """The record; empty if there is none."""


@runtime_checkable
class SourceOfChanges(Protocol):
    """A ``Source`` that can tell which parts of an object have changed, so that the others need not be read."""

    def changes(self, owner: int, before: int, index: int, object_bytes: int) -> Sequence[tuple[int, int]]:
        """The (offset, length) of the ranges outside which two objects of frozen states are equal, in ascending order.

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
        """One byte for each object: not 0 if an earlier, interrupted attempt has written it as a whole."""

    def write(self, index: int, parts: Iterable[tuple[int, bytes]]) -> None:
        """The object has these bytes at these offsets, and zeros elsewhere. They are taken one by one; without
        any there is no object."""

    def complete(self) -> None:
        """Everything is written: clients can open the volume."""


@runtime_checkable
class MadeInFull(Made, Protocol):
    """A ``Made`` that can also get attributes and snapshots. After a snapshot, ``present`` begins anew."""

    @property
    def snapshots(self) -> Sequence[str]:
        """The tags of those that it has, from an earlier attempt too."""

    def resize(self, size_bytes: int) -> None:
        """The volume has that size, and no object behind it."""

    def snapshot(self, tag: str) -> None:
        """What is written so far is a snapshot."""

    def set_attributes(self, attributes: Mapping[bytes, bytes]) -> None:
        """The volume has exactly these."""

    def record_encryption(self, record: str) -> None:
        """The volume has that record of ``SourceOfEncryption``."""


class Target(Protocol):
    """A cluster into which volumes are restored."""

    def make(
        self, name: str, size_bytes: int, object_bytes: int, redundancy: str, settings: Mapping[str, str], origin: str
    ) -> Made:
        """A new volume of that name that nobody can open yet; or the one that was begun from the same ``origin``.

        A target whose volumes are ``MadeInFull`` also takes ``snapshots``, the tags that the volume is going to get.

        :raises VdiExists: another one has the name.
        """
