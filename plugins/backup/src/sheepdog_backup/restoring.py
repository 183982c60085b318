"""Creates volumes from backups. Holes stay holes, and an interrupted restore resumes where it stopped."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait

from sheepdog.api import ConfigError
from sheepdog_backup.blocks import EMPTY, Block, load_block, unpack_list
from sheepdog_backup.cluster import Made, MadeInFull, Target
from sheepdog_backup.manifests import GROUP, Backup, time_of
from sheepdog_backup.places import PlaceError
from sheepdog_backup.ranges import Range, joined
from sheepdog_backup.vault import Damaged, Vault

TRANSFERS = 8  # in parallel
AHEAD = 4  # objects that are queued for each transfer

Progress = Callable[[int, int], None]


class Lost(PlaceError):
    """A part of the backup is damaged."""

    def __init__(self, backup: Backup, lost: Range, reason: str) -> None:
        super().__init__(f"bytes {lost.begin} to {lost.end - 1} of {backup.name} are lost: {reason}")


def not_later(moment: float) -> Callable[[str], bool]:
    """A filter for the runs that began at or before that time."""
    return lambda run: time_of(run) <= moment


class Restoration:
    """Restores one volume."""

    def __init__(
        self,
        vault: Vault,
        target: Target,
        *,
        damaged_as_zeros: bool = False,
        progress: Progress = lambda done, total: None,
        transfers: int = TRANSFERS,
        before_write: Callable[[int], object] = int,
    ) -> None:
        """:param before_write: gets the size of each object before it is restored, and may wait."""
        self._before_write = before_write
        self._vault = vault
        self._target = target
        self._damaged_as_zeros = damaged_as_zeros
        self._progress = progress
        self._transfers = transfers
        self._lock = threading.Lock()
        self._lost: list[Range] = []
        self._done = self._total = 0

    def run(self, backup: Backup, name: str, *, snapshots: bool = False) -> Sequence[Range]:
        """Restores the backup under that name. Returns the ranges that are zeros because of damage.

        :param snapshots: also restore the snapshots in the backup.
        :raises Lost: the backup is damaged and ``damaged_as_zeros`` is off. The volume is incomplete.
        :raises VdiExists: another volume has the name.
        :raises PlaceError: the repository has failed. The volume is incomplete.
        """
        tags = [snapshot.tag for snapshot in backup.snapshots] if snapshots else []
        if tags and self._damaged_as_zeros:
            raise ConfigError("a damaged backup cannot be restored with its snapshots")
        stages = [*map(backup.showing, backup.snapshots[: len(tags)]), backup]
        origin = f"backup {backup.run} of {backup.name} in the place {self._vault.identity}"
        more = {"snapshots": tags} if tags else {}
        made = self._target.make(
            name, stages[0].size_bytes, backup.object_bytes, backup.redundancy, backup.settings,
            f"{origin}, with its snapshots" if tags else origin, **more,
        )  # fmt: skip
        self._total = sum(stage.used_bytes for stage in stages)
        if not isinstance(made, MadeInFull):
            self._fill(made, backup, None)
        else:
            for number in range(len(made.snapshots), len(stages)):
                made.resize(stages[number].size_bytes)
                made.record_encryption(backup.encryption.get(stages[number].state, ""))
                self._done = sum(stage.used_bytes for stage in stages[:number])
                self._fill(made, stages[number], stages[number - 1] if number else None)
                if number < len(tags):
                    made.snapshot(tags[number])
            if backup.attributes is not None:
                made.set_attributes(backup.attributes)
        made.complete()
        return joined(self._lost)

    def _fill(self, made: Made, backup: Backup, before: Backup | None) -> None:
        """Changes the content of the volume from that of ``before`` to that of ``backup``."""
        present = made.present
        with ThreadPoolExecutor(self._transfers, "transfer") as pool:
            waiting: set[Future[None]] = set()
            try:
                for index, blocks in self._objects(backup, before):
                    if index >= len(present):
                        continue  # a backup may have blocks beyond the end of a volume that a rollback made smaller
                    # A restored object of several blocks may have zeros for a damaged one, which must be reported.
                    if present[index] and len(blocks) == 1:
                        self._advance(backup)
                        continue
                    self._before_write(backup.object_bytes)
                    waiting.add(pool.submit(self._restore, backup, made, index, blocks))
                    if len(waiting) >= AHEAD * self._transfers:
                        ended, waiting = wait(waiting, return_when=FIRST_COMPLETED)
                        _raise(ended)
                _raise(waiting)
            finally:
                pool.shutdown(cancel_futures=True)

    def _objects(self, backup: Backup, before: Backup | None) -> Iterable[tuple[int, Sequence[Block]]]:
        """Number and blocks of each object that differs from ``before``, or that has data if there is none."""
        count = backup.object_bytes // backup.block_bytes
        earlier = before.lists if before else {}
        for group in sorted({*backup.lists, *earlier}):
            if backup.lists.get(group) == earlier.get(group):
                continue
            blocks, old = self._list(backup, group), self._list(before, group)
            for at in range(0, GROUP, count):
                if blocks[at : at + count] != old[at : at + count]:
                    yield (group * GROUP + at) // count, blocks[at : at + count]

    def _list(self, backup: Backup | None, group: int) -> list[Block]:
        """All blocks of the group, holes included."""
        blocks: list[Block] = []
        if backup is not None and group in backup.lists:
            try:
                blocks += unpack_list(self._vault.load(backup.lists[group]))
            except Damaged as error:
                begin = group * GROUP * backup.block_bytes
                self._lose(backup, Range(begin, begin + GROUP * backup.block_bytes), error)
        return blocks + [EMPTY] * (GROUP - len(blocks))

    def _restore(self, backup: Backup, made: Made, index: int, blocks: Sequence[Block]) -> None:
        made.write(index, self._parts(backup, index, blocks))
        self._advance(backup)

    def _parts(self, backup: Backup, index: int, blocks: Sequence[Block]) -> Iterator[tuple[int, bytes]]:
        for number, block in enumerate(blocks):
            if block == EMPTY:
                continue
            offset = number * backup.block_bytes
            try:
                yield offset, load_block(self._vault, block)
            except Damaged as error:
                begin = index * backup.object_bytes + offset
                self._lose(backup, Range(begin, begin + backup.block_bytes), error)

    def _lose(self, backup: Backup, lost: Range, error: Damaged) -> None:
        lost = Range(lost.begin, min(lost.end, backup.size_bytes))
        if not self._damaged_as_zeros:
            raise Lost(backup, lost, str(error))
        with self._lock:
            self._lost.append(lost)

    def _advance(self, backup: Backup) -> None:
        with self._lock:
            self._done = min(self._done + backup.object_bytes, self._total)
            self._progress(self._done, self._total)


def _raise(ended: Iterable[Future[None]]) -> None:
    """:raises Exception: the error of the first of these futures that has failed."""
    for future in ended:
        future.result()
