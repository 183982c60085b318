"""Replaces the whole content of a shard (``ObjectStore.stage``). The other content is a *spare* with its own name."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from sheepdog.api import Buffer, ObjectNotFound, ShardKey, Staged, StoreBusy, StoreFull
from sheepdog_store_packs import building
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.disks import PackDisks
from sheepdog_store_packs.layout import LIVE, Layout, Name, spare_name

RELEASED_MAX = 16  # contents whose space is freed together


class Exchanges:
    """The exchanges of one store. Its methods are those of the store contract."""

    def __init__(self, disks: PackDisks) -> None:
        self._disks = disks
        self._staged: dict[Name, int] = {}  # the serial of the content that was live when it was staged
        self._kept: set[Name] = set()
        self._released: list[tuple[PackDisk, tuple[int, int]]] = []
        self._left = {name for disk in disks.open for name in disk.names(live=False) if name.epoch < LIVE}
        """The spares that an earlier process has left, and the replay of its log has not claimed."""

    def stage(self, key: ShardKey, data: Buffer, *, durable: bool) -> Staged | None:
        with self._disks.locked(Name(*key)) as found:
            if found is None or found.layout.size != len(data):
                return None
            disk, live = found
            serial = disk.new_serial()
            name = spare_name(key, serial)
            try:
                disk.make_room(key.oid)
                content = building.Content(live.size, [(0, memoryview(data))], live.reserved)
                building.build(disk, name, content, syncs=durable)
            except StoreFull:
                return None
            self._staged[name] = live.serial
        if durable or not disk.durable:
            disk.sync((key.oid,))
            disk.confirm_shard(key.index)
        return Staged(key, serial, live.serial)

    def unstage(self, staged: Staged) -> None:
        name = spare_name(staged.key, staged.new)
        if self._staged.pop(name, None) is not None:
            self._drop([name])

    def exchange(self, staged: Staged) -> PackDisk:
        """Returns the disk that has changed."""
        name = spare_name(staged.key, staged.new)
        with self._disks.locked(Name(*staged.key)) as found:
            if found and self._staged.get(name) == found.layout.serial and self._swap(staged.key, staged.new, *found):
                del self._staged[name]
                return found.disk
        self.unstage(staged)
        if found is None:
            raise ObjectNotFound(f"no object oid={staged.key.oid:016x}")
        raise StoreBusy(f"oid={staged.key.oid:016x} was replaced while its next content was staged")

    def _swap(self, key: ShardKey, serial: int, disk: PackDisk, live: Layout) -> bool:
        """Makes the spare live, and keeps the live content as a spare. The caller holds the family's lock."""
        spare = disk.find(spare_name(key, serial))
        if spare is None:
            return False
        with disk.lock:
            building.replace(disk, spare_name(key, live.serial), live, None)
            building.replace(disk, spare_name(key, serial), None, None)
            building.replace(disk, Name(*key), spare, None)
        self._kept.add(spare_name(key, live.serial))
        self._left.discard(spare_name(key, serial))  # the next exchange keeps a content under that name again
        return True

    def put_back(self, key: ShardKey, old: int) -> bool:
        """As ``ObjectStore.put_back``, and always durable."""
        with self._disks.locked(Name(*key)) as found:
            if found is None:
                raise ObjectNotFound(f"no object oid={key.oid:016x}")
            if found.layout.serial != old and not (spare_name(key, old) in self._kept and self._swap(key, old, *found)):
                return False
        self._kept.discard(spare_name(key, old))
        self.release([(key, found.layout.serial)])
        found.disk.sync()
        return True

    def release(self, versions: Iterable[tuple[ShardKey, int]] | None) -> None:
        names = set(self._kept) if versions is None else self._kept.intersection(spare_name(*one) for one in versions)
        self._kept -= names
        self._drop(sorted(names))

    def finish(self, exchanges: Sequence[Staged], kept: Iterable[tuple[ShardKey, int]]) -> list[ShardKey]:
        """As ``ObjectStore.finish_exchanges``."""
        touched = []
        for staged in exchanges:
            with self._disks.locked(Name(*staged.key)) as found:
                if found is not None:
                    touched.append(staged.key)
                    self._swap(staged.key, staged.new, *found)
        self._left |= self._kept
        self._kept = self._left.intersection(spare_name(*one) for one in kept)
        self._left -= self._kept
        return sorted(touched)

    def upkeep(self) -> None:
        left, self._left = self._left, set()
        self._drop(sorted(left))

    def _drop(self, names: Iterable[Name]) -> None:
        for name in names:
            for disk in self._disks.open:
                if (family := self._disks.drop(disk, name)) is not None:
                    self._released.append((disk, family))
        if len(self._released) >= RELEASED_MAX:
            released, self._released = self._released, []
            for disk in self._disks.open:
                self._disks.reclaimer(disk).run([family for where, family in released if where is disk])
