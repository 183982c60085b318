"""The block map of an open volume: which vid owns each data object, and how changes are stored.

``FlatMap`` is the array in the inode, and ``tree_map`` has the B-tree of a hypervolume. Both offer ``owners``, which
maps an object index to its owner's vid, or to 0 for a hole. ``store`` writes changes to the inode and leaves ``owners``
alone: the block device updates it once it knows that the change counts.

``FlatMap`` sends one write for each run of neighbouring changed entries. In a thin cluster, one write also covers
changes that are close to each other, and names the entries between them as ``KEEP``. It cannot repeat their values,
because an object's primary may clear an entry at any time.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import TypeAlias

from sheepdog.daemon.data.requests.client import Client
from sheepdog.daemon.data.volume_io.object_io import ObjectIO, read_object
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import MAP_ENTRIES, MAP_OFFSET, InodeHeader, map_offset
from sheepdog.model.map_writes import KEEP, SPAN_ENTRIES, spans

assert sys.byteorder == "little", "map entries are kept in the order of the wire"

MiB = 1024 * 1024
READ_BYTES = MiB  # of the map for each request when a volume is opened

Stored: TypeAlias = Callable[[Mapping[int, int]], None]
"""Receives the result code for each index that was to change."""


Owners: TypeAlias = "array[int] | dict[int, int]"
"""Indexed with an object index: the owner's vid, 0 for a hole."""


class FlatMap:
    """The map of an ordinary volume: as many u32 entries as its size needs."""

    frees = True  # clearing an entry makes the server drop the reference to the object that it named

    def __init__(self, io: ObjectIO, header: InodeHeader, entries: array[int], *, thin: bool) -> None:
        """:param thin: the cluster is thin, so all its nodes understand ``KEEP``."""
        self._io = io
        self._span_entries = SPAN_ENTRIES if thin else 0
        self._inode = inode_oid(header.vdi_id)
        self._copies = header.nr_copies
        self.owners: Owners = entries

    @classmethod
    async def load(cls, io: ObjectIO, header: InodeHeader, *, thin: bool) -> FlatMap:
        """The map as it is stored now."""
        count = min(header.objects, MAP_ENTRIES)
        entries = array("I")
        assert entries.itemsize == 4, "the platform's unsigned int has 32 bits"
        inode = inode_oid(header.vdi_id)
        for start in range(0, count * 4, READ_BYTES):
            entries.frombytes(await read_object(io, inode, MAP_OFFSET + start, min(READ_BYTES, count * 4 - start)))
        return cls(io, header, entries, thin=thin)

    def allocated(self, first: int, last: int) -> Iterator[tuple[int, int]]:
        """(index, owner) of what is not a hole, ``first`` <= index < ``last``, ascending."""
        owners = self.owners
        return ((index, owners[index]) for index in range(first, last) if owners[index])

    def store(self, changes: Mapping[int, int], done: Stored, client: Client | None = None) -> None:
        """Writes the changed entries to the inode. Only one call may be in progress at a time."""
        results: dict[int, int] = {}
        groups = list(spans(sorted(changes), self._span_entries))
        left = len(groups)

        def written(indexes: list[int], result: int, _: object) -> None:
            nonlocal left
            results.update(dict.fromkeys(indexes, result))
            left -= 1
            if not left:
                done(results)

        for indexes in groups:
            first = indexes[0]
            entries = array("I", [KEEP]) * (indexes[-1] + 1 - first)
            for index in indexes:
                entries[index - first] = changes[index]
            self._io.submit_write(
                self._inode, map_offset(first), entries.tobytes(), partial(written, indexes), copies=self._copies,
                client=client,
            )  # fmt: skip
