"""The shards of a stopped node, with changes that stay in memory.

It has the methods of ``ObjectStore`` that the node's replay and rollback call, so ``dog store`` runs that very code.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import partial

from sheepdog.contracts.stopped_disks import ShardContent, ShardVersion, Trust
from sheepdog.contracts.store import Buffer, ShardKey, Staged
from sheepdog.daemon.data.storage.block_sums import INSIDE, block_count
from sheepdog.daemon.data.storage.local_store import Abilities
from sheepdog.errors import ObjectNotFound


class Overlay:
    """A store over the node's shards. It keeps the contract of ``ObjectStore``, except that nothing is durable."""

    log, abilities = None, Abilities()
    """As in ``LocalStore``: a rollback is not logged, and frees no space."""

    def __init__(self) -> None:
        self.versions: dict[ShardKey, list[ShardVersion]] = {}
        """The versions of each shard. The live version comes first, if there is one."""
        self.spares: dict[ShardKey, dict[int, ShardVersion]] = {}
        """The other contents of exchanges, by their numbers as in ``Staged``."""
        self.inodes: dict[ShardKey, int] = {}
        """The inode numbers of the live shards that are files. Those are the numbers of their exchanges."""
        self.spare_files: dict[int, ShardVersion] = {}
        self._writes: dict[ShardKey, list[tuple[int, bytes]]] = {}

    def part(self, key: ShardKey) -> Overlay:
        """An overlay of one shard, whose changes do not reach this one."""
        made = Overlay()
        made.versions[key], made.spares[key] = list(self.versions.get(key, ())), dict(self.spares.get(key, {}))
        return made

    def add(self, key: ShardKey, version: ShardVersion) -> None:
        versions = self.versions.setdefault(key, [])
        versions.append(version)
        versions.sort(key=lambda one: (one.superseded, one.stale is not None, -(one.stale or 0)))

    def live(self, key: ShardKey) -> ShardVersion | None:
        return self._find(key, None)

    def _find(self, key: ShardKey, stale: int | None) -> ShardVersion | None:
        return next((one for one in self.versions.get(key, ()) if one.stale == stale and not one.superseded), None)

    def _needed(self, key: ShardKey, stale: int | None = None) -> ShardVersion:
        if (version := self._find(key, stale)) is None:
            raise ObjectNotFound(f"no object oid={key.oid:016x}")
        return version

    def _replace(self, key: ShardKey, version: ShardVersion | None, stale: int | None = None) -> None:
        former = self._find(key, stale)
        self._writes.pop(key, None)  # later writes must not reach a version that was kept or shared
        if rest := [one for one in self.versions.pop(key, ()) if one is not former]:
            self.versions[key] = rest
        if version is not None:
            self.add(key, version._replace(stale=stale))

    # ---- live shards

    def keys(self) -> Iterator[ShardKey]:
        return (key for key in self.versions if self.exists(key))

    def exists(self, key: ShardKey) -> bool:
        return self.live(key) is not None

    def size(self, key: ShardKey) -> int:
        return self._needed(key).size

    def read_into(self, key: ShardKey, buffer: memoryview, *, offset_bytes: int) -> int:
        version, before = self._needed(key), offset_bytes & INSIDE
        length = min(block_count(before + len(buffer)) << 12, version.size - offset_bytes + before)
        data = version.read(offset_bytes - before, length).data[before:][: len(buffer)]
        buffer[: len(data)] = data
        return len(data)

    def create(self, key: ShardKey, data: Buffer, *, offset_bytes: int, size_bytes: int, **_: bool) -> None:
        self._replace(key, ShardVersion(size_bytes, _read_zeros))
        self.write(key, data, offset_bytes=offset_bytes)

    def write(self, key: ShardKey, data: Buffer, *, offset_bytes: int, **_: bool) -> None:
        version = self._needed(key)
        if key not in self._writes:
            writes: list[tuple[int, bytes]] = []
            self._replace(key, version._replace(read=partial(_read_written, version, writes)))
            self._writes[key] = writes
        self._writes[key].append((offset_bytes, bytes(data)))

    def remove(self, key: ShardKey) -> None:
        self._replace(key, None)

    def receive(self, key: ShardKey, size_bytes: int, **_: bool) -> _Share:
        return _Share(self, key)

    def share(self, key: ShardKey, source: ShardKey) -> None:
        """Gives the shard the content that ``source`` has now."""
        self._writes.pop(source, None)
        self._replace(key, self._needed(source)._replace(checksums=None))

    # ---- exchanges

    def finish_exchanges(self, exchanges: Sequence[Staged], kept: Iterable[tuple[ShardKey, int]]) -> list[ShardKey]:
        for key, new, old in exchanges:
            if (live := self.live(key)) is None:
                continue
            spares = self.spares.setdefault(key, {})
            if (inode := self.inodes.get(key)) is not None:
                other = {new: old, old: new}.get(inode, 0)
                if other in self.spare_files:
                    spares[other] = self.spare_files[other]
                elif inode != new:  # in a copy of the directory, the numbers name other files or none
                    self._replace(key, doubted(live))
            if new in spares:
                spares.setdefault(old, live)
                self._replace(key, spares.pop(new))
        return []

    def put_back(self, key: ShardKey, old: int, **_: bool) -> bool:
        self._needed(key)
        if (spare := self.spares.get(key, {}).get(old)) is not None:
            self._replace(key, spare)
        return spare is not None

    # ---- stale versions

    def stale_keys(self) -> Iterator[tuple[ShardKey, int]]:
        for key, versions in self.versions.items():
            yield from ((key, one.stale) for one in versions if one.stale is not None and not one.superseded)

    def revive(self, key: ShardKey, epoch: int) -> None:
        self._replace(key, self._needed(key, epoch))

    def retire(self, key: ShardKey, epoch: int) -> None:
        self._replace(key, self._needed(key), epoch)
        self.remove(key)

    def drop_stale(self, key: ShardKey, epoch: int) -> None:
        self._replace(key, None, epoch)

    def sync(self, keys: Iterable[ShardKey]) -> None:
        """There is nothing to flush."""

    def sync_stale(self) -> None:
        """There is nothing to flush."""


class _Share:
    """The ``Incoming`` of a replica that shares the blocks of another one."""

    def __init__(self, overlay: Overlay, key: ShardKey) -> None:
        self._overlay, self._key = overlay, key

    def take(self, source: ShardKey) -> bool:
        self._overlay.share(self._key, source)
        return True

    def finish(self, **_: bool) -> None:
        """``take`` has made the replica."""

    def discard(self) -> None:
        """Nothing is held."""


def doubted(version: ShardVersion) -> ShardVersion:
    """The same version, of which every block may be outdated."""

    def read(offset: int, length: int) -> ShardContent:
        content = version.read(offset, length)
        content.limit(Trust.DOUBTFUL)
        return content

    return version._replace(read=read)


def _read_zeros(offset: int, length: int) -> ShardContent:
    return ShardContent.zeros(length, Trust.UNCHECKED)


def _read_written(version: ShardVersion, writes: Sequence[tuple[int, bytes]], offset: int, length: int) -> ShardContent:
    content = version.read(offset, length)
    for at, data in writes:
        begin, end = max(at, offset) - offset, min(at + len(data), offset + length) - offset
        if begin < end:
            content.data[begin:end] = data[begin + offset - at : end + offset - at]
            for block in range(block_count(begin), end >> 12):
                content.trust[block] = Trust.UNCHECKED
    return content
