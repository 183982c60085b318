"""Finds damage in the packs of a node, and confines it to the shards that it affects.

A thread that meets damage raises the alarm of that disk, which then refuses all lookups. ``repair`` rewrites a damaged
index (``salvage``), and hides the shards that have lost blocks. The node records that it has lost data, and only then
lets the disk ``resume``: from that moment, a missing shard would otherwise count as proof that it was never written.

Nothing is deleted here before ``release``. A lost shard keeps its row and its other blocks, so it returns at the next
start if its pack does. Recovery replaces it like any missing shard.
"""

from __future__ import annotations

import logging
import os
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice

from sheepdog.api import Damage, Integrity, StoreDamaged, StoreDeviceError, plural, remove_path
from sheepdog_store_packs import salvage
from sheepdog_store_packs.constants import block_count
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.disks import PackDisks
from sheepdog_store_packs.files import Loss
from sheepdog_store_packs.layout import Layout, Name, lock_number

logger = logging.getLogger(__name__)

REWRITES_MAX = 8  # of one index since the start; with more, the disk counts as failed
RELEASED_AT_ONCE = 256
NOTE_CHARACTERS_MAX = 300


class PackIntegrity(Integrity):
    """Checks and repairs the disks of one store."""

    def __init__(self, disks: PackDisks) -> None:
        self._disks = disks
        self._rewrites: Counter[PackDisk] = Counter()
        self._repaired: list[PackDisk] = []
        self._kept: dict[PackDisk, tuple[list[str], list[str]]] = {}  # the notes' texts, and the paths
        for disk in disks.open:
            self._list_kept(disk)

    # ---- finding damage

    @property
    def alarmed(self) -> bool:
        return any(disk.alarm.reason for disk in self._disks.open)

    def check(self) -> None:
        """Raises the alarm of each disk with a missing, short or replaced file. Opens only the side files."""
        for disk in self._disks.open:
            with disk.without_commits():
                if not disk.alarm.reason:
                    with suppress(StoreDamaged):
                        disk.index.check_files()
                    disk.files.check()
                    disk.files.side.check(list(disk.files.packs))
            self._list_kept(disk)

    def verify(self, *, again: bool) -> None:
        """As ``check``, and also reads each index completely.

        :param again: also one that has been verified since the start, and each row, which its next use does anyway.
        """
        self.check()
        for disk in self._disks.open:
            if (again or not disk.verified) and not disk.alarm.reason:
                with suppress(StoreDamaged):
                    disk.index.verify(rows=again)
                disk.verified = True

    # ---- repairs

    def repair(self) -> None:
        for disk in self._disks.open:
            if disk.alarm.reason:
                with disk.stopped():
                    while not self._repair(disk):
                        pass
                self._list_kept(disk)
                self._repaired.append(disk)

    def _repair(self, disk: PackDisk) -> bool:
        """Repairs a stopped disk. Returns False if it has met further damage in the index."""
        if disk.alarm.about_index:
            self._rewrites[disk] += 1
            if self._rewrites[disk] > REWRITES_MAX:
                path = disk.disk.path
                raise StoreDeviceError(f"disk {path} failed repeatedly: {disk.alarm.about_index}", path=path)
        try:
            if disk.alarm.about_index:
                disk.rewrite_index()
            disk.reload()
            disk.files.check()
            lost = dict(_lost_shards(disk, unwritten=False))
            if lost:
                lost.update(_lost_shards(disk, unwritten=True))
                logger.error("%s: %s lost", disk.disk.path, plural(len(lost), "replica is", "replicas are"))
            elif not all(map(disk.files.is_gone, list(disk.files.losses))):
                disk.commit()  # a pending change may hide a layout that would read zeros after a crash
                disk.files.forget_losses()
            disk.lost = lost
        except StoreDamaged:
            return False
        return True

    def resume(self) -> None:
        repaired, self._repaired = self._repaired, []
        for disk in repaired:
            if not disk.alarm.about_index:
                disk.alarm.reason = ""

    # ---- what is kept

    def _list_kept(self, disk: PackDisk) -> None:
        if disk.alarm.about_index:
            return
        with disk.without_commits():
            paths = disk.files.unexplained()
        notes = []
        with suppress(OSError):
            paths += (f"{disk.directory}/{name}" for name in os.listdir(disk.directory) if salvage.KEPT.fullmatch(name))
        for path in sorted(path for path in paths if path.endswith(".txt")):
            text = f"the index in {disk.directory} was damaged"
            with suppress(OSError), open(path, encoding="utf-8", errors="replace") as file:
                text = file.readline(NOTE_CHARACTERS_MAX).strip() or text
            notes.append(text)
        self._kept[disk] = notes, sorted(paths)

    def keep(self, reason: str, paths: Sequence[str]) -> None:
        """Keeps a damaged write log with the packs, and reports that shards may be missing, as for a damaged index."""
        for disk in self._disks.open[:1]:
            try:
                salvage.keep_log(disk.directory, reason, paths)
            except OSError as error:
                raise disk.disk.trouble(error, "keeping a damaged log") from error
            self._list_kept(disk)

    @property
    def has_lost(self) -> bool:
        return any(disk.lost or self._kept.get(disk, ([], []))[0] for disk in self._disks.open)

    @property
    def is_outdated(self) -> bool:
        return any(salvage.is_outdated(disk.directory) for disk in self._disks.open)

    def clear_outdated(self) -> None:
        for disk in self._disks.open:
            try:
                remove_path(f"{disk.directory}/{salvage.OUTDATED}")
            except OSError as error:
                raise disk.disk.trouble(error, f"removing {salvage.OUTDATED}") from error

    def findings(self) -> list[Damage]:
        found = []
        for disk in self._disks.open:
            notes, kept = self._kept.get(disk, ([], []))
            losses = [loss.reason for its in list(disk.files.losses.values()) for loss in its] if disk.lost else []
            reasons = tuple(dict.fromkeys(filter(None, (disk.alarm.reason, *notes, *losses))))
            if reasons or kept:
                found.append(Damage(disk.disk.path, reasons, len(disk.lost), tuple(kept)))
        return found

    def filesystems(self) -> dict[str, str]:
        return {disk.disk.path: disk.filesystem for disk in self._disks.open}

    @property
    def untidy(self) -> bool:
        return any(self._is_untidy(disk) for disk in self._disks.open)

    def _is_untidy(self, disk: PackDisk) -> bool:
        partial = any(not disk.files.is_gone(pack) for pack in list(disk.files.losses))
        return not (disk.lost or self._kept.get(disk, ([], []))[1]) and bool(disk.frozen or partial)

    def release(self, findings: Iterable[Damage]) -> None:
        confirmed = {finding.disk: finding for finding in findings}
        for disk in self._disks.open:
            if (finding := confirmed.get(disk.disk.path)) is not None:
                names = iter(list(disk.lost))
                while some := list(islice(names, RELEASED_AT_ONCE)):
                    self._disks.reclaimer(disk).run(filter(None, (_drop_lost(disk, name) for name in some)))
                try:
                    for path in sorted(finding.kept, key=lambda path: path.endswith(".txt")):  # the notes go last
                        remove_path(path)
                except OSError as error:
                    raise disk.disk.trouble(error, "removing damaged files") from error
                self._list_kept(disk)
            if self._is_untidy(disk):
                disk.commit()  # a layout that a crash brought back would read zeros from the extended pack
                with disk.without_commits():
                    disk.alarm.check()
                    disk.index.thaw()
                    disk.frozen = set()
                    disk.files.forget_losses()


def _drop_lost(disk: PackDisk, name: Name) -> tuple[int, int] | None:
    """Returns its family and the number of its lock, unless recovery has replaced it meanwhile."""
    number = lock_number(name.oid)
    with disk.lock_of(number):
        family = disk.lost.get(name)
        if family is None:
            return None
        disk.put(name, None)
        return family, number


def _lost_shards(disk: PackDisk, *, unwritten: bool) -> Iterator[tuple[Name, int]]:
    """The versions with blocks in a lost range, with their families.

    :param unwritten: also those that could write there, because the range is part of their private slot.
    """
    losses, pending = {pack: list(its) for pack, its in list(disk.files.losses.items())}, disk.pending_shards()
    unwritten = unwritten or any(map(disk.files.is_gone, losses))  # such a pack cannot be extended again
    families = set[int]().union(*map(disk.index.families_in, losses))
    for family in sorted(families):
        for name, row in disk.index.members(family):
            if name not in pending and _is_hit(Layout.of(row), losses, unwritten):
                yield name, family
    yield from ((name, one.family) for name, one in pending.items() if one and _is_hit(one, losses, unwritten))


def _is_hit(layout: Layout, losses: dict[int, list[Loss]], unwritten: bool) -> bool:
    for layer, slot in enumerate(layout.slots):
        for loss in losses.get(slot >> 32, ()) if layer else ():
            offset = slot & 0xFFFFFFFF
            blocks = layout.layers[max(0, loss.begin - offset) >> 12 : block_count(max(0, loss.end - offset))]
            if layer in blocks or (unwritten and blocks and layer in layout.private):
                return True
    return False
