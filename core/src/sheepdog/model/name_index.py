"""The volumes and snapshots in the order of their names, so that a listing or a family costs what it returns."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator

from sheepdog.model.names import is_ambiguous
from sheepdog.model.tag_index import TagIndex
from sheepdog.model.vdi_state import VdiState


def sort_key(state: VdiState) -> bytes:
    """Orders by name, and the snapshots of a name by their number. A name contains no NUL."""
    return state.name + b"\0" + (state.snap_id & 0xFFFFFFFF).to_bytes(4) + state.vid.to_bytes(3)


class NameIndex:
    """An index of all states that are not deleted."""

    __slots__ = ("_keys", "ambiguous", "tags", "unnamed")

    def __init__(self, states: Iterable[VdiState]) -> None:
        living = [state for state in states if not state.deleted]
        self.unnamed = {state.vid for state in living if not state.name}
        """The vids whose name has not been read yet."""
        self.ambiguous = {state.vid for state in living if not state.snapshot and is_ambiguous(state.name)}
        """The working volumes whose names can mean something else too."""
        self.tags = TagIndex(state.vid for state in living if state.snapshot)
        self._keys = {
            snapshot: sorted(sort_key(state) for state in living if state.name and state.snapshot == snapshot)
            for snapshot in (False, True)
        }

    def replace(self, old: VdiState | None, new: VdiState | None) -> None:
        """Updates the index for a changed state of a vid. ``None`` stands for an unknown state."""
        if old is not None and not old.deleted:
            self.unnamed.discard(old.vid)
            self.ambiguous.discard(old.vid)
            self.tags.forget(old.vid)
            if old.name:
                keys, key = self._keys[old.snapshot], sort_key(old)
                at = bisect_left(keys, key)
                assert keys[at] == key, f"the index lacks vid={old.vid:x}"
                del keys[at]
        if new is not None and not new.deleted:
            if new.snapshot:
                self.tags.unread.add(new.vid)
            elif is_ambiguous(new.name):
                self.ambiguous.add(new.vid)
            if new.name:
                insort(self._keys[new.snapshot], sort_key(new))
            else:
                self.unnamed.add(new.vid)

    def vids(self, prefix: bytes, *, snapshots: bool, start: bytes = b"") -> Iterator[int]:
        """The vids whose key has the prefix, in order from the key ``start``. Do not await while iterating."""
        keys = self._keys[snapshots]
        for at in range(bisect_left(keys, max(prefix, start)), len(keys)):
            if not keys[at].startswith(prefix):
                return
            yield int.from_bytes(keys[at][-3:])
