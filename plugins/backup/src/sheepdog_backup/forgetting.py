"""Forgets backups, and frees the chunks that no remaining backup needs.

Backups can be forgotten at any time. Space is freed only while no other program uses the repository, because a running
backup relies on chunks that no record names yet. Otherwise the next program that forgets a backup frees the space.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from sheepdog_backup.blocks import unpack_list
from sheepdog_backup.history import Entry, by_cluster, histories, history, indexed, of_cluster
from sheepdog_backup.listing import files_of
from sheepdog_backup.manifests import (
    AT_ONCE,
    BACKUPS,
    UNFINISHED,
    Backup,
    in_parallel,
    read_many,
    time_of,
)
from sheepdog_backup.names import Names
from sheepdog_backup.repairs import lost_lists
from sheepdog_backup.vault import NAME_BYTES, PIECES, Damaged, Vault
from sheepdog_backup.visits import Busy, alone

Kept = Callable[[Iterable[float]], Collection[float]]
"""A retention rule: selects the times of the backups to keep. It gets them in the order of their creation."""

REPAIR = "no space is freed until 'dog backup check --read-all --remove-damaged' has removed it"
_PIECE = re.compile(f"[0-9a-f]{{{2 * NAME_BYTES}}}")


def forget(
    vault: Vault,
    names: Iterable[str] | None,
    kept: Kept,
    *,
    cluster: str | None = None,
    replaced: bool = False,
    spare: str = "",
) -> int:
    """Forgets the backups of these volumes that ``kept`` does not select, and returns their number.

    The rule applies to each cluster's backups separately. A backup whose record is damaged does not count for the rule,
    and is only removed if the rule keeps none.

    :param names: the volumes, or ``None`` for all.
    :param cluster: only the backups of this cluster.
    :param replaced: also the last backup of each earlier volume with the same name, which otherwise stays.
    :param spare: a run whose backups stay in any case.
    """
    found = history(vault) if names is None else histories(vault, list(names))
    gone: list[Entry] = []
    for entries in found.values():
        for series in by_cluster(of_cluster(vault, entries, cluster)):
            gone += [entry for entry in _surplus(vault, series, kept, replaced) if entry.run != spare]
    vault.place.delete(entry.file for entry in gone)
    vault.place.delete(entry.index_file for entry in gone if entry.sequence)
    return len(gone)


def _surplus(vault: Vault, series: Sequence[Entry], kept: Kept, replaced: bool) -> list[Entry]:
    def surplus(entries: Sequence[Entry]) -> list[Entry]:
        stay = kept([time_of(entry.run) for entry in entries])
        last = {} if replaced or not stay else {entry.volume: entry for entry in entries if entry.volume}
        return [entry for entry in entries if time_of(entry.run) not in stay and last.get(entry.volume) != entry]

    first = surplus(series)
    if len(first) in (0, len(series)):
        return first
    sound = {file for file, found in read_many(vault, [entry.file for entry in series]) if isinstance(found, Backup)}
    return surplus([entry for entry in series if entry.file in sound]) if sound else []


def free(vault: Vault) -> tuple[int | None, str]:
    """Deletes unneeded chunks. Returns the bytes freed, or ``None`` and the user and host that use the repository.

    :raises Damaged: a record or a list is damaged, so that it is unknown what its backup needs. Nothing is freed.
    """
    try:
        with alone(vault) as visit:
            needed = _needed(vault)

            def sweep(number: int) -> int:
                surplus = [(file, size) for name, file, size in pieces(vault, number) if name not in needed]
                visit.remove([file for file, _ in surplus])
                return sum(size for _, size in surplus)

            with ThreadPoolExecutor(AT_ONCE) as pool:
                freed = sum(pool.map(sweep, range(256)))
            index, records = indexed(vault), set(files_of(vault))
            visit.remove([file for record, (file, _) in index.items() if record not in records])
            vault.place.clean()
    except Busy as busy:
        return None, busy.who
    return freed, ""


def pieces(vault: Vault, number: int) -> Iterator[tuple[bytes, str, int]]:
    """The name, file and size of each stored chunk whose name begins with the byte ``number``."""
    for file, size in vault.place.names(f"{PIECES}/{number:02x}"):
        text = file.rpartition("/")[2]
        if _PIECE.fullmatch(text):
            yield bytes.fromhex(text), file, size


def forget_unfinished(vault: Vault, name: str) -> None:
    """Removes the notes of the volume's interrupted runs, so that their chunks can be freed."""
    vault.place.delete([file for file, _ in vault.place.names(f"{UNFINISHED}/{vault.hidden(name)}")])


def _needed(vault: Vault) -> Names:
    """All chunks that a backup or the note of an interrupted run names."""
    lists: set[bytes] = set()
    for _, backup in read_many(vault, files_of(vault, BACKUPS)):
        if isinstance(backup, Damaged):
            raise Damaged(f"{backup}; {REPAIR}")
        lists.update(backup.all_lists())
    for _, note in read_many(vault, files_of(vault, UNFINISHED)):
        if isinstance(note, Backup):  # no run resumes from a damaged note
            lists.update(note.all_lists())
    lost = lost_lists(vault)

    def load(name: bytes) -> bytes:
        try:
            return vault.load(name)
        except Damaged as error:
            if name in lost:
                return b""
            raise Damaged(f"{error}; {REPAIR}") from None

    needed = Names()
    for name, data in in_parallel(load, sorted(lists)):
        needed.add(name)
        for block in unpack_list(data):
            for piece in block.chunks:
                needed.add(piece)
    return needed.freeze()
