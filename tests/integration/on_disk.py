"""Inspects and damages what a node has stored, behind its back, in a thin and in a classic cluster alike.

A *shard* here is also a replica. ``sheepdog_store_packs.testing`` knows the format of the packs.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from sheepdog.testing.processes.cluster import SheepCluster
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result
from sheepdog_store_packs import checksums
from sheepdog_store_packs.testing import PackedShard

Key = tuple[int, int]  # the oid, and the number of the shard or -1
_FILE_NAME = re.compile(r"([0-9a-f]{16})(?:_(\d+))?")
_CHECKSUM_DIGITS = str.maketrans("0123456789abcdef", "ghijklmnopqrstuv")


@dataclass(frozen=True)
class _ObjectFile:
    """A shard of a classic cluster, with the methods of ``PackedShard``."""

    path: Path

    def read_bytes(self, length: int | None = None) -> bytes:
        with self.path.open("rb") as file:
            return file.read(length)

    def overwrite(self, data: bytes, offset: int) -> None:
        with self.path.open("r+b") as file:
            os.pwrite(file.fileno(), data, offset)

    def remove(self) -> None:
        self.path.unlink()


@dataclass(frozen=True)
class Shard:
    """One shard on one node, at the place where it was found. A repair may give it another place; see ``now``."""

    cluster: SheepCluster
    node: int
    key: Key
    _place: _ObjectFile | PackedShard

    @property
    def packed(self) -> bool:
        return isinstance(self._place, PackedShard)

    @property
    def path(self) -> Path:
        """Its file, or the directory of its packs."""
        return self._place.directory if isinstance(self._place, PackedShard) else self._place.path

    def is_on(self, disk: Path | str) -> bool:
        return self.path.is_relative_to(disk)

    @property
    def size(self) -> int:
        return self._place.layout.size if isinstance(self._place, PackedShard) else self.path.stat().st_size

    @property
    def version(self) -> object:
        """Where its first byte is. That changes when the node recreates the shard, and not when it writes to it."""
        return self._place.place(0) if isinstance(self._place, PackedShard) else self.path.stat().st_ino

    @property
    def places(self) -> object:
        """Where all its bytes are."""
        return self._place.layout.row() if isinstance(self._place, PackedShard) else self.path

    def read_bytes(self, length: int | None = None) -> bytes:
        """The bytes at its place, or the first ones. Empty if the place has gone meanwhile."""
        try:
            return self._place.read_bytes(length)
        except FileNotFoundError:
            return b""

    def now(self) -> Shard | None:
        """The same shard at its present place; ``None`` if the node lacks it."""
        return shards(self.cluster, self.node).get(self.key)

    def content(self) -> bytes | None:
        """What the node has for it at present."""
        return None if (found := self.now()) is None else found.read_bytes()

    # ---- damage

    def overwrite(self, data: bytes, at: int = 0) -> None:
        """The disk has other bytes. In packs the range must have been written, and snapshots may share it."""
        self._place.overwrite(data, at)

    def flip(self, at: int) -> bytes:
        """One bit decays, which leaves a file's modification time alone. Returns the former content."""
        before, status = self.read_bytes(), self.path.stat()
        self.overwrite(bytes([before[at] ^ 0x40]), at)
        if not self.packed:
            os.utime(self.path, ns=(status.st_atime_ns, status.st_mtime_ns))
        return before

    def edit(self, data: bytes, at: int = 0) -> None:
        """As ``overwrite``, on a node that has shut down, and no checksum reveals the change."""
        assert not self.cluster.sheep[self.node].running
        self.overwrite(data, at)
        if isinstance(self._place, PackedShard):  # the checksums of a file count only with its modification time
            self._place.forget_checksums()
            name = f"{self.key[0]:016x}".translate(_CHECKSUM_DIGITS)  # from before a conversion
            for path in self.cluster.sheep[self.node].directory.glob(f"sums/*/{name}*"):
                path.unlink()

    def forge(self, data: bytes, at: int) -> None:
        """As ``edit``, within one block. In packs it gets a matching checksum, so that no read has it compared."""
        if not isinstance(self._place, PackedShard):
            return self.edit(data, at)
        self.overwrite(data, at)
        layout, begin = self._place.layout, at - at % 4096
        address, block = layout.slots[layout.layers[at >> 12]] + begin, self.read_bytes()[begin:][:4096]
        with open(checksums.side_path(str(self._place.directory), address >> 32), "r+b") as file:
            os.pwrite(file.fileno(), checksums.checksums_of(memoryview(block)), checksums.position_of(address))

    def cut_short(self, length: int) -> None:
        """The bytes from ``length`` on are lost: a file ends there, and a pack has zeros."""
        if self.packed:
            self.overwrite(bytes(self.size - length), length)
        else:
            os.truncate(self.path, length)

    def remove(self) -> None:
        """This node lacks the shard, and starts no recovery for it.

        A running thin node also forgets its undo record, as no real loss would make it do. So nothing may be writing to
        an erasure-coded object.
        """
        if not self.packed or not self.cluster.sheep[self.node].running:
            self._place.remove()
            return
        with self.cluster.connect(self.node) as connection:  # only the node itself can change an index in use
            oid, index = self.key
            epoch = self.cluster.epoch(self.node)
            answer = connection.request(Op.REMOVE_PEER, oid=oid, epoch=epoch, ec_index=max(index, 0))
        assert answer.result == Result.SUCCESS, answer.result


def _paths(cluster: SheepCluster, node: int, disks: Iterable[Path | str] = ()) -> Iterator[Path]:
    """Everything in the node's directory and on its disks. Tests name the disks of node 2 ``disk2...``."""
    for base in disks or (cluster.sheep[node].directory, *cluster.base.glob(f"disk{node}*")):
        for directory, directories, files in os.walk(base):
            directories[:] = [name for name in directories if name != "sums"]
            yield from (Path(directory, name) for name in (*directories, *files))


def _packed(cluster: SheepCluster, node: int, paths: list[Path]) -> list[PackedShard]:
    return cluster.packed(node, [path.parent for path in paths if path.name == "packs"])


def shards(cluster: SheepCluster, node: int, disks: Iterable[Path | str] = ()) -> dict[Key, Shard]:
    """The live shards on these disks of a node. By default on all, also those that it has unplugged."""
    paths = list(_paths(cluster, node, disks))
    places: dict[Key, _ObjectFile | PackedShard] = {
        one.name.key: one for one in _packed(cluster, node, paths) if one.live
    }
    for path in paths:
        if (match := _FILE_NAME.fullmatch(path.name)) and ".stale" not in path.parts and path.is_file():
            places[int(match[1], 16), int(match[2] or -1)] = _ObjectFile(path)
    return {key: Shard(cluster, node, key, place) for key, place in places.items()}


def digests(cluster: SheepCluster, node: int) -> dict[Key, bytes]:
    """Of the live shards of a node that may be running.

    Its background work removes and moves shards, and their former places then read as zeros. So a digest counts only if
    the shard is still there afterwards.
    """
    found, unread = {}, shards(cluster, node)
    while unread:
        read = {key: hashlib.blake2b(shard.read_bytes()).digest() for key, shard in unread.items()}
        now = {key: shard for key, shard in shards(cluster, node).items() if key in unread}
        found |= {key: read[key] for key, shard in now.items() if shard.places == unread[key].places}
        unread = {key: shard for key, shard in now.items() if key not in found}
    return found


def replicas(cluster: SheepCluster, oid: int, index: int = -1) -> list[Shard]:
    """The replicas of an object, or its shard with that number, on all nodes in their order, stopped ones too."""
    return [found for sheep in cluster.sheep if (found := shards(cluster, sheep.index).get((oid, index)))]


def stale(cluster: SheepCluster, node: int) -> list[str]:
    """The names of the stale versions on a node, without the spares of whole-shard writes."""
    paths = list(_paths(cluster, node))
    files = [path.name for path in paths if path.parent.name == ".stale" and not path.name.startswith("spare.")]
    packed = [one.name for one in _packed(cluster, node, paths) if one.name.epoch >= 0]
    return [f"{name.oid:016x}.{name.epoch}" for name in packed] + files


def spares(cluster: SheepCluster, node: int) -> int:
    """How many contents a node keeps beside its shards, for writes of whole shards."""
    paths = list(_paths(cluster, node))
    files = sum(path.parent.name == ".stale" and path.name.startswith("spare.") for path in paths)
    return files + sum(one.name.epoch < 0 and not one.live for one in _packed(cluster, node, paths))


def allocated(paths: Iterable[Path]) -> int:
    """The space that the file system has allocated to these files."""
    total = 0
    for path in paths:
        with suppress(FileNotFoundError):  # a sheep deletes a pack when its last slot is gone
            total += path.stat().st_blocks * 512
    return total


def allocated_bytes(cluster: SheepCluster) -> int:
    """The space that the file systems of all nodes have allocated to object files and packs."""
    paths = (path for sheep in cluster.sheep for path in _paths(cluster, sheep.index))
    return allocated(path for path in paths if path.suffix == ".pack" or _FILE_NAME.match(path.name))
