"""Writes volumes object by object, as restores and mirrors do."""

from __future__ import annotations

import threading
from array import array
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Protocol

from sheepdog.client import orders, volume
from sheepdog.client.admin import Call
from sheepdog.client.attributes import replace_attributes
from sheepdog.client.claims import Claim, new_note
from sheepdog.client.connection import Buffer
from sheepdog.client.encryption_record import read_record, write_record
from sheepdog.client.ownership import store_ownership
from sheepdog.client.volume_state import VolumeState
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.inode import encryption_record, map_offset
from sheepdog.model.ownership import OWNERSHIP, Ownership
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.schedule import is_selector
from sheepdog.model.settings import CACHE, INCOMPLETE, LABELS, LIMIT, SCHEDULE, Change
from sheepdog.toolkit.volume_info import encode_name
from sheepdog.wire.opcodes import Flag

ENTRIES_AT_ONCE = 16  # map entries are written after this many objects
SECTOR_BYTES = 512
PART_BYTES = 4 << 20
BY_OPERATORS = (LABELS, LIMIT, SCHEDULE, CACHE)


class Cluster(Protocol):
    """The part of ``VolumeStates`` that is needed here."""

    @property
    def call(self) -> Call: ...
    def owners(self, vid: int, objects: int) -> bytes: ...
    def state(self, vid: int) -> VolumeState: ...


class Filling:
    """A working volume that gets its content object by object. Threads may write different ones at once.

    Each object is written before its map entry, so every object in the map is complete.
    """

    def __init__(self, states: Cluster, state: VolumeState, settings: Mapping[str, str] | None = None) -> None:
        self._states = states
        self._settings = settings or {}
        self._load(state)
        self._unmapped: list[int] = []
        self._lock = threading.Lock()
        self._writing = threading.Lock()
        policy = CopyPolicy.parse(state.redundancy)
        self._store = partial(
            volume.write_object, states.call, copies=policy.copies, policy=policy.policy, flags=Flag.DIRECT
        )
        self.object_bytes = state.object_bytes

    def _load(self, state: VolumeState) -> None:
        self._state = state
        self._map = array("I", self._states.owners(state.vid, state.span))

    @property
    def present(self) -> bytes:
        """One byte for each object, 0 for what has not been written into this volume."""
        return bytes(owner == self._state.vid for owner in self._map)

    def below(self, index: int) -> int:
        """The owner of the object; 0 if there is none."""
        return self._map[index]

    def write(self, index: int, parts: Iterable[tuple[int, Buffer]]) -> None:
        """Writes these bytes at these offsets of the object. The rest stays as it was, or zeros for a new object.

        :param parts: are consumed one by one. If there are none, nothing changes.
        :raises ObjectWriteError: refused.
        """
        below = self._map[index]
        create = True
        for offset, data in parts:
            oid, cow_oid = data_oid(self._state.vid, index), data_oid(below, index) if create and below else 0
            self._store(oid, data if below else _without_end(data), offset=offset, create=create, cow_oid=cow_oid)
            create = False
        if not create:
            self._name(index, self._state.vid)

    def record_encryption(self, record: str) -> None:
        """Records whether the volume is encrypted. ``record`` is ``VolumeStates.encryption`` of the source."""
        wanted = encryption_record(record.encode())
        if read_record(self._states.call, self._state.vid) != wanted:
            write_record(self._states.call, self._state.vid, wanted)

    def clear(self, index: int) -> None:
        """Turns the object into a hole."""
        self._name(index, 0)

    def clear_from(self, first: int) -> None:
        """Removes all objects from that index on, and stores the map."""
        for index in range(first, len(self._map)):
            if self._map[index]:
                self.clear(index)
        self.flush()

    def _name(self, index: int, owner: int) -> None:
        with self._lock:
            self._map[index] = owner
            self._unmapped.append(index)
            enough = len(self._unmapped) >= ENTRIES_AT_ONCE
        if enough:
            self.flush()

    def flush(self) -> None:
        """Stores the map entries of all objects written so far.

        :raises ObjectWriteError: refused.
        """
        with self._writing:  # if two ranges overlap, the later one must be written last
            with self._lock:
                if not self._unmapped:
                    return
                first, last = min(self._unmapped), max(self._unmapped)
                entries = self._map[first : last + 1].tobytes()
                self._unmapped = []
            self._store(inode_oid(self._state.vid), entries, offset=map_offset(first))

    def complete(self) -> None:
        """Stores the map and the settings, and lets clients open the volume."""
        self.flush()
        opened = Change(INCOMPLETE, encode_name(self._state.name), None)
        orders.change_settings(self._states.call, [*self._wanted_settings(), opened])

    def _wanted_settings(self) -> list[Change]:
        name = encode_name(self._state.name)
        own = [subject for subject in BY_OPERATORS if subject != SCHEDULE or not is_selector(name)]
        return [Change(subject, name, text) for subject, text in self._settings.items() if subject in own]


class NewVolume(Filling):
    """A volume that is being restored: first its snapshots, if it is to have any, and then its own content."""

    def __init__(
        self, states: Cluster, claim: Claim, settings: Mapping[str, str], snapshots: Sequence[VolumeState] = ()
    ) -> None:
        """:param snapshots: those that an interrupted attempt has restored, the oldest first."""
        super().__init__(states, states.state(claim.vid), settings)
        self._claim = claim
        self.snapshots = [state.tag for state in snapshots]
        last = snapshots[-1] if snapshots else None
        self._base = array("I", states.owners(last.vid, last.span) if last else b"")

    @property
    def present(self) -> bytes:
        """One byte for each object, 0 for what has not been written since the last snapshot."""
        base = self._base
        return bytes(owner not in (0, base[at] if at < len(base) else 0) for at, owner in enumerate(self._map))

    def write(self, index: int, parts: Iterable[tuple[int, Buffer]]) -> None:
        """Replaces the object with these bytes at ascending offsets, and zeros elsewhere. No parts make a hole."""
        if not self._map[index]:
            super().write(index, parts)
            return
        rest = iter(parts)
        first = next(rest, None)
        if first is None:
            self.clear(index)
        else:
            super().write(index, self._with_zeros(first, rest))

    def _with_zeros(
        self, first: tuple[int, Buffer], rest: Iterable[tuple[int, Buffer]]
    ) -> Iterator[tuple[int, Buffer]]:
        end = 0
        for offset, data in chain([first], rest, [(self.object_bytes, b"")]):
            for at in range(end, offset, PART_BYTES):
                yield at, bytes(min(PART_BYTES, offset - at))
            if data:
                yield offset, data
            end = offset + len(data)

    def resize(self, size_bytes: int) -> None:
        """Sets the size of the volume, and removes the objects beyond it."""
        if size_bytes != self._state.size_bytes:
            self.clear_from(-(-size_bytes // self.object_bytes))
            self._claim.step(self._claim.note, then="size", size=size_bytes)
            self._load(self._states.state(self._claim.vid))

    def snapshot(self, tag: str) -> None:
        """Takes a snapshot with that tag of what is written so far."""
        self.flush()
        claim = self._claim
        answer = orders.conditional(self._states.call, [claim.expected], then="snapshot", tags=[encode_name(tag)])
        claim.vid = int(answer["vids"][0][0])
        self.snapshots.append(tag)
        self._base = self._map
        self._load(self._states.state(claim.vid))

    def set_attributes(self, attributes: Mapping[bytes, bytes]) -> None:
        """Replaces all attributes of the volume."""
        self._claim.step(new_note(self._claim.why))  # they are set by name, which must still be this volume's
        replace_attributes(self._states.call, self._claim.name, attributes)

    def complete(self) -> None:
        """Stores the map and the settings, and lets clients open the volume.

        :raises Superseded: another command has changed the volume meanwhile; it stays incomplete.
        """
        self.flush()
        if (text := self._settings.get(OWNERSHIP)) is not None:
            store_ownership(self._states.call, self._claim.name, self._claim.note, Ownership.unpack(text))
        self._claim.release(self._wanted_settings())


def _without_end(data: Buffer) -> memoryview:
    """Without the zeros at the end, which a new object has anyway. They would take space on the disks."""
    used = len(bytes(data).rstrip(b"\0"))
    return memoryview(data)[: max(-(-used // SECTOR_BYTES) * SECTOR_BYTES, SECTOR_BYTES)]
