"""Frees the blocks that no shard refers to any more.

There are no reference counts, which a crash could leave wrong. A *pass* reads all layouts of one family and derives
from them which blocks are in use. It counts the committed layouts, those in the log and those in memory, so
that it frees nothing that a crash could bring back into use. The same pass finds the slots that have become private
again, and counts each shard's shared blocks.

A family without members is *extinct*, and needs no such pass: all its slots are freed. A large batch of removals leaves
that to ``step``, which core calls in the background. Such families stay due in the index, so a crash leaks nothing.

Any other removal is followed by its pass at once. The passes after small replacements share a commit (``run_soon``). A
family whose shards have only dropped single blocks waits for ``run_due``. Only that moves blocks (``moving``), to
merge layers and to empty packs, and it does less of that while guests write to the disk.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial

from sheepdog_store_packs.constants import block_count
from sheepdog_store_packs.disk import PackDisk
from sheepdog_store_packs.emptying import Emptier, blocks_in
from sheepdog_store_packs.layout import HOLE, Layout, Name, lock_number, marked_runs
from sheepdog_store_packs.merging import is_long, scattered
from sheepdog_store_packs.moving import BLOCKS_MAX, move
from sheepdog_store_packs.records import Slot
from sheepdog_store_packs.rewriting import rewrite_punched

WORK_MAX = 200_000  # layers for each call of ``run_due``, which is about a second of CPU time
FAMILY_WORK = 50  # what a pass costs besides, in the same unit
BLOCK_WORK = 3  # of a block that is moved, so that a call moves about 256 MiB at most
MOVE_BLOCKS_MIN = 512  # a smaller move counts as this many, because of its flushes
BUSY_RECORDS = 300  # with more appends between two calls, the disk is busy
BUSY_COST = 4  # a move then counts this many times
EMPTYING_SHARE = 4  # the emptying of packs gets at least this fraction of ``WORK_MAX``
PUNCH_BYTES_MAX = 32 << 20  # in one system call, for which the writes to that pack wait
SOON_MAX = 64  # families that wait for a shared commit
STEP_FAMILIES = 512  # that one step frees; a file system that discards takes up to a millisecond for each
POSTPONE_ROOM_BYTES = 16 << 30  # with less free space, every removal frees its own at once

type Choice = Callable[[Mapping[Name, Layout]], Layout | None]
"""From the members of a family to the source of a ``move``, if any."""


@dataclass(slots=True)
class _Use:
    """The references to one slot. The masks are those of ``Layout.mask``."""

    once: int = 0
    twice: int = 0
    names: set[Name] = field(default_factory=set)


class Reclaimer:
    """Frees the unused blocks of one disk. Thread-safe."""

    def __init__(self, disk: PackDisk) -> None:
        self._disk = disk
        self._freeing: set[int] = set()  # the extinct families that a thread is freeing
        self._after = 0  # the last family that ``run_due`` reached
        self._soon: list[tuple[int, int]] = []
        self._postponed = False  # extinct families have stayed due since the last round of ``step`` began
        self._stepped = 0  # the last family that this round has reached; 0 between rounds
        self._emptier = Emptier(disk)
        self._record = disk.log.position.number  # the last one of the log when ``run_due`` last ended
        self._block_work = BLOCK_WORK

    def run(self, families: Iterable[tuple[int, int]], *, postpone: bool = False) -> None:
        """Commits, and then makes a pass over each family, which is given with the number of its lock.

        :param postpone: many extinct families may be left to ``step``.
        """
        locks = dict(families)
        self._disk.commit()
        extinct = self._extinct(locks)
        if not (postpone and self._postpones(extinct, SOON_MAX)):
            self._free_extinct(extinct)
        for family, lock in locks.items():
            if family not in extinct:
                self._pass(family, lock)

    def _extinct(self, locks: Mapping[int, int]) -> set[int]:
        """The families that have no member left.

        That needs no lock, because only a member can give a family another one. A new family is due before it has its
        first member, but its lock is held until then. So the locks are checked before the members.
        """
        disk = self._disk
        extinct = {family for family, lock in locks.items() if not disk.lock_of(lock).locked()}
        extinct -= {layout.family for layout in disk.pending_shards().values() if layout is not None}
        extinct -= {row.family for _, row in disk.earlier_rows()}
        extinct -= disk.families_with_new_slots()
        extinct -= disk.index.families_with_members(extinct)
        disk.alarm.check()  # a repair replaces the index before it knows the frozen families
        return extinct - disk.frozen

    def _postpones(self, extinct: set[int], count_min: int) -> bool:
        """Leaves the families to ``step`` if there are ``count_min`` or more, and the disk has plenty of space."""
        if postpones := len(extinct) >= count_min and self._disk.files.has_room(POSTPONE_ROOM_BYTES):
            self._postponed = True
        return postpones

    def _free_extinct(self, families: set[int]) -> None:
        """Frees the slots of these families. It skips those that another thread is freeing, and never waits."""
        disk = self._disk
        with disk.lock:
            families = families - self._freeing
            self._freeing |= families
        try:
            freed = disk.pending_slots(0)  # no family is 0; before the query, because a commit may remove their packs
            slots = {at: slot for at, slot in disk.index.slots(families).items() if at not in freed}
            ranges: dict[int, int] = {}  # the begin by the end, so that neighbours are freed together
            for at in sorted(slots):
                ranges[at + slots[at].size] = ranges.pop(at, at)
            disk.reclaims += 1
            for end, begin in ranges.items():
                for at in range(begin, end, PUNCH_BYTES_MAX):
                    disk.files.free(at, min(end - at, PUNCH_BYTES_MAX))
            with disk.lock:
                for at, slot in slots.items():
                    disk.drop_slot(at, slot.size)
                for family in families:
                    disk.set_due(family, None)
        finally:
            with disk.lock:
                self._freeing -= families

    @property
    def wanted(self) -> bool:
        """Whether ``step`` has anything to do."""
        return len(self._soon) >= SOON_MAX or self._postponed or self._stepped > 0 or self._disk.commit_wanted

    def step(self) -> None:
        """Commits, runs the collected passes, and frees some postponed families. One call may run at a time.

        A family has the number of its first serial, so this order is about that of the slots, and most of them are
        freed together with their neighbours. After an error the round ends, and ``run_due`` finds the rest.
        """
        if self._disk.commit_wanted:
            self._disk.commit()
        self._run_collected()
        if self._postponed or self._stepped:
            after, self._stepped = self._stepped, 0
            if not after:
                self._postponed = False
            due = dict(self._disk.index.due(after, STEP_FAMILIES))
            self._free_extinct(self._extinct(due))
            self._disk.commit()
            self._stepped = max(due) if len(due) == STEP_FAMILIES else 0

    def try_defer(self, family: int, lock: int) -> bool:
        """As ``run_soon``, but leaves the run to ``step``. False if that has fallen too far behind."""
        with self._disk.lock:
            if room := len(self._soon) < 4 * SOON_MAX:
                self._soon.append((family, lock))
            return room

    def run_soon(self, family: int, lock: int) -> None:
        """As ``run``, when enough families have collected. The family is due, so ``run_due`` may reach it first."""
        with self._disk.lock:
            self._soon.append((family, lock))
        self._run_collected()

    def _run_collected(self) -> None:
        """Runs the families that have collected, if they are enough."""
        with self._disk.lock:
            if len(self._soon) < SOON_MAX:
                return
            families, self._soon = self._soon, []
        self.run(families)

    def run_due(self, placement_oid: Callable[[int], int]) -> None:
        """Continues with the families that wait for a pass, and with the nearly empty packs, for a bounded time.

        :param placement_oid: as in ``Lineage``.
        """
        disk, work = self._disk, 0
        self._block_work = BLOCK_WORK * (BUSY_COST if disk.log.position.number - self._record > BUSY_RECORDS else 1)
        merge = partial(scattered, placement_oid=placement_oid)
        disk.commit()
        due = dict(disk.index.due(self._after) + disk.index.due(0))
        extinct = self._extinct(due)
        if not self._postpones(extinct, STEP_FAMILIES):
            self._free_extinct(extinct)
        for family, lock in due.items():
            if family not in extinct:
                work += FAMILY_WORK + self._pass(family, lock, merge)
            self._after = family
            if work >= WORK_MAX:
                break
        disk.commit()
        self._empty_packs(max(WORK_MAX - work, WORK_MAX // EMPTYING_SHARE))
        self._record = disk.log.position.number

    def _empty_packs(self, work_max: int) -> None:
        work = 0
        for slot, family, lock in self._emptier.slots():
            work += FAMILY_WORK + self._pass(family, lock, partial(blocks_in, slot), merges=False)
            if work >= work_max:
                break
        if work:
            self._disk.commit()

    def _pass(self, family: int, lock: int, choose: Choice | None = None, *, merges: bool = True) -> int:
        """Runs a pass, and returns its work.

        :param choose: lets it move blocks first, once. Only the background does that.
        :param merges: ``choose`` looks for layers to merge. Otherwise a family with many layers stays due.
        """
        disk, work = self._disk, 0
        with disk.lock_of(lock):
            disk.alarm.check()
            pending = disk.pending_shards()
            writing = [(name, Layout.of(row)) for name, row in disk.earlier_rows() if row.family == family]
            committed = {name: Layout.of(row) for name, row in disk.index.members(family)}
            if any(lock_number(name.oid) != lock for name in committed):
                raise disk.index.damaged("a family is due under the wrong lock")
            changed = {name: layout for name, layout in pending.items() if layout and layout.family == family}
            members = {name: layout for name, layout in committed.items() if name not in pending} | changed
            if family in disk.frozen or not disk.lost.keys().isdisjoint(members):
                return 0  # it stays due, and keeps its blocks, until the cluster has restored the lost shards
            source = choose and choose(members)
            if source is not None:
                work = self._block_work * max(min(source.used, BLOCKS_MAX), MOVE_BLOCKS_MIN)
            if source is None or not move(disk, members, source):
                all_committed = not (changed or writing) and pending.keys().isdisjoint(committed)
                work += self._free(family, committed, [*changed.items(), *writing], all_committed)
                slots = disk.index.slots([family]) if disk.punched else {}
                punched = {at: slot for at, slot in slots.items() if at in disk.punched}
                is_thorough = choose is not None and merges
                if is_thorough:
                    work += self._block_work * rewrite_punched(disk, punched)
                if all_committed and (is_thorough or not (punched or any(map(is_long, members.values())))):
                    disk.set_due(family, None)
                return work
        if disk.durable:
            disk.commit()
        else:
            disk.seal()  # or a power loss could take blocks that were written long ago
        return work + self._pass(family, lock)

    def _free(
        self, family: int, committed: dict[Name, Layout], newer: list[tuple[Name, Layout]], all_committed: bool
    ) -> int:
        """Frees the family's unused blocks, and returns the number of layers that it has examined.

        ``all_committed`` says that no member has an uncommitted change.
        """
        disk = self._disk
        pending_slots = disk.pending_slots(family)  # before the query, so that none is missed
        slots = disk.index.slots([family]) | pending_slots
        # A name with several layouts counts once: their blocks are joined.
        masks: dict[Name, dict[int, int]] = {}
        listed: set[int] = set()
        for name, layout in (*committed.items(), *newer):
            own = masks.setdefault(name, {})
            for layer in set(layout.layers) - {HOLE}:
                own[layout.slots[layer]] = own.get(layout.slots[layer], 0) | layout.mask(layer)
            listed.update(layout.slots[layer] for layer in layout.private)
        uses = _uses(masks)
        disk.reclaims += 1
        for at, slot in slots.items():
            if slot is not None and at not in listed:
                self._trim(at, slot, uses.get(at))
        if all_committed:
            for name, layout in committed.items():
                self._update(name, layout, masks[name], uses)
        return sum(map(len, masks.values()))

    def _trim(self, at: int, slot: Slot, use: _Use | None) -> None:
        """Frees the unused blocks of a slot that is not private to any shard."""
        disk = self._disk
        if use is None:
            disk.files.free(at, slot.size)
            disk.drop_slot(at, slot.size)
            return
        held = use.once.bit_count()
        if held != slot.held:
            blocks = slot.size >> 12
            unused = (use.once ^ int.from_bytes(b"\1" * blocks, "little")).to_bytes(blocks, "little")
            stored = bytearray(blocks)
            for begin, end in disk.files.stored(at, slot.size):
                stored[begin >> 12 : block_count(end)] = b"\1" * (block_count(end) - (begin >> 12))
            for first, end in marked_runs(unused):
                if slot.reserved or any(stored[first:end]):  # a file system shows reserved space as a hole
                    disk.log_punch(at, first, end)
                    disk.punch(at, first, end)
        # A slot that is about to become private will gain blocks, and its count would mislead a later pass.
        held = -1 if len(use.names) == 1 else held
        if held != slot.held:
            disk.note_slot(at, slot._replace(held=held))

    def _update(self, name: Name, stored: Layout, masks: dict[int, int], uses: dict[int, _Use]) -> None:
        """Updates the layout's count of shared blocks, and makes the slots private that no other shard uses."""
        shared = sum((mask & uses[slot].twice).bit_count() for slot, mask in masks.items())
        private = stored.private | {
            layer for layer, slot in enumerate(stored.slots) if slot in masks and len(uses[slot].names) == 1
        }
        if (shared, private) != (stored.shared, stored.private):
            layout = self._disk.cache.get(name, stored)
            with self._disk.lock:
                layout.shared, layout.private = shared, private
                self._disk.put(name, layout)


def _uses(masks: dict[Name, dict[int, int]]) -> dict[int, _Use]:
    uses: dict[int, _Use] = {}
    for name, own in masks.items():
        for slot, mask in own.items():
            use = uses.get(slot)
            if use is None:
                use = uses[slot] = _Use()
            use.twice |= use.once & mask
            use.once |= mask
            use.names.add(name)
    return uses
