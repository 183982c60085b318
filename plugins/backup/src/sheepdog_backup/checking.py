"""Checks that every chunk that the backups need exists, and reports the data that any damage affects."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import NamedTuple

from sheepdog_backup.blocks import Block, unpack_list
from sheepdog_backup.forgetting import pieces
from sheepdog_backup.listing import files_of
from sheepdog_backup.manifests import AT_ONCE, GROUP, UNFINISHED, Backup, in_parallel, read_many
from sheepdog_backup.names import Names
from sheepdog_backup.places import Missing
from sheepdog_backup.ranges import Range, joined
from sheepdog_backup.repairs import note_repair
from sheepdog_backup.vault import PIECES, Damaged, Vault, piece_name
from sheepdog_backup.visits import alone

Progress = Callable[[int, int], None]


class Cost(NamedTuple):
    """The byte ranges that one backup has lost."""

    name: str
    run: str
    ranges: Sequence[Range]


@dataclass
class Findings:
    """The result of checking a whole repository.

    :param damaged: chunks that are missing or corrupt, including ``lost_lists``.
    :param unreadable: records that are damaged; their backups are lost.
    :param costs: the data that the damaged chunks affect.
    """

    backups: int = 0
    pieces: int = 0
    stored_bytes: int = 0
    damaged: list[str] = field(default_factory=list)
    unreadable: list[str] = field(default_factory=list)
    costs: list[Cost] = field(default_factory=list)
    lost_lists: set[bytes] = field(default_factory=set)


def check(vault: Vault, *, read_all: bool = False, progress: Progress = lambda done, total: None) -> Findings:
    """Reads the records of all backups, and checks that their chunks exist. Backups may run at the same time.

    :param read_all: also reads and verifies the chunks.
    :param progress: receives the progress of that reading, in bytes.
    """
    found = Findings()
    # A run writes its record last, so the listing that follows has all chunks of the records listed here.
    files = files_of(vault)
    there = Names()
    for number in range(256):
        for name, _, size in pieces(vault, number):
            there.add(name)
            found.pieces += 1
            found.stored_bytes += size
    there.freeze()
    lists: set[bytes] = set()
    for file, backup in read_many(vault, files):
        found.backups += 1
        if isinstance(backup, Damaged):
            found.unreadable.append(file)
        else:
            lists.update(backup.all_lists())
    bad: set[bytes] = set()
    for name, blocks in _lists(vault, lists):
        if blocks is None:
            bad.add(name)
            continue
        bad.update(piece for block in blocks for piece in block.chunks if piece not in there)
    damaged = _damaged(vault, found.stored_bytes, progress) if read_all else set()
    if bad or damaged:
        damaged |= _find_costs(vault, found, files, lists, bad | damaged)
    found.damaged = sorted(map(piece_name, damaged))
    return found


def _find_costs(vault: Vault, found: Findings, files: Sequence[str], lists: set[bytes], bad: set[bytes]) -> set[bytes]:
    """Adds the data that the bad chunks affect to the findings. Returns the bad chunks that a backup still needs."""
    lost: dict[bytes, dict[int, set[bytes]] | None] = {}  # by list: its bad chunks by block; None if the list is lost
    for name, listed in _lists(vault, lists):
        missing = {number: chunks for number, block in enumerate(listed or ()) if (chunks := bad & {*block.chunks})}
        lost[name] = None if listed is None else missing
    damaged: set[bytes] = set()
    for _, backup in read_many(vault, files):
        if isinstance(backup, Damaged):
            continue
        for tag, one in [("", backup), *((snapshot.tag, backup.showing(snapshot)) for snapshot in backup.snapshots)]:
            blocks: list[tuple[int, int]] = []
            for group, name in one.lists.items():
                its = lost.get(name, {})
                damaged.update(*([{name}] if its is None else its.values()))
                if its is None:
                    found.lost_lists.add(name)
                    blocks.append((group * GROUP, (group + 1) * GROUP))
                else:
                    blocks += [(group * GROUP + number, group * GROUP + number + 1) for number in its]
            if blocks:
                size = one.block_bytes
                ranges = joined(Range(first * size, min(end * size, one.size_bytes)) for first, end in blocks)
                found.costs.append(Cost(f"{backup.name}, snapshot {tag}" if tag else backup.name, backup.run, ranges))
    return damaged


def remove_damaged(vault: Vault, found: Findings) -> None:
    """Removes the files that are still damaged, and makes the next run read every volume in full.

    :raises Busy: another program is using the repository, and nothing was removed.
    """

    def is_damaged(file: str) -> bool:
        try:
            if file.startswith(PIECES):
                vault.load(bytes.fromhex(file.rpartition("/")[2]))
            else:
                Backup.read(vault, file)
        except Missing:
            return False
        except Damaged:
            return True
        return False

    with alone(vault) as visit:
        still = [file for file, damaged in in_parallel(is_damaged, [*found.unreadable, *found.damaged]) if damaged]
        if found.damaged:
            note_repair(vault, found.lost_lists)
            vault.place.delete(files_of(vault, UNFINISHED))  # no run may resume from them now
        visit.remove(still)


def _lists(vault: Vault, names: Iterable[bytes]) -> Iterable[tuple[bytes, list[Block] | None]]:
    """Each list with the blocks in it, ``None`` for one that is lost."""

    def load(name: bytes) -> list[Block] | None:
        try:
            return list(unpack_list(vault.load(name)))
        except Damaged:
            return None

    return in_parallel(load, names, AT_ONCE)


def _damaged(vault: Vault, total: int, progress: Progress) -> set[bytes]:
    """The chunks that exist but are corrupt. Unused ones count too, because the next backup may reuse them."""

    def check_piece(piece: tuple[bytes, str, int]) -> tuple[int, bytes | None]:
        name, file, size = piece
        try:
            vault.load(name)
        except Damaged:
            return size, name if vault.place.has(file) else None  # else it was freed meanwhile
        return size, None

    bad = set()
    done = 0
    with ThreadPoolExecutor(AT_ONCE) as pool:
        for number in range(256):
            for size, name in pool.map(check_piece, pieces(vault, number)):
                done += size
                progress(done, total)
                if name is not None:
                    bad.add(name)
    return bad
