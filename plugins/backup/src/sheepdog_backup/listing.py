"""Finds backups: the newest of each volume, or all of one."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from sheepdog_backup.history import Ambiguous, by_cluster, choose, history, of_cluster
from sheepdog_backup.manifests import BACKUPS, Backup, known, read_many
from sheepdog_backup.places import PlaceError
from sheepdog_backup.vault import Damaged, Vault


def files_of(vault: Vault, kind: str = BACKUPS) -> list[str]:
    """The record files of all backups."""
    return [f"{kind}/{hidden}/{run}" for hidden, runs in known(vault, kind=kind).items() for run in runs]


def newest(
    vault: Vault, unread: list[Damaged], fits: Callable[[str], bool] = lambda run: True, *, cluster: str | None = None
) -> Iterator[tuple[Backup, int]]:
    """The newest backup of each volume of each cluster, and how many it has.

    :param unread: receives the errors of damaged records.
    :param fits: selects the runs whose backups count.
    :param cluster: only the backups of this cluster.
    """
    counts = {
        series[-1].file: len(series)
        for entries in history(vault).values()
        for series in by_cluster(entry for entry in of_cluster(vault, entries, cluster) if fits(entry.run))
    }
    for file, found in read_many(vault, counts):
        if isinstance(found, Backup):
            yield found, counts[file]
        else:
            unread.append(found)


def of_volume(vault: Vault, name: str, unread: list[Damaged], *, cluster: str | None = None) -> Iterator[Backup]:
    """All backups of one volume, the oldest first.

    :param unread: receives the errors of damaged records.
    :param cluster: only the backups of this cluster.
    """
    for entries in history(vault, name).values():
        for _, found in read_many(vault, (entry.file for entry in of_cluster(vault, entries, cluster))):
            if isinstance(found, Backup):
                yield found
            else:
                unread.append(found)


def find(
    vault: Vault,
    name: str,
    at: Callable[[str], bool] = lambda run: True,
    *,
    cluster: str | None = None,
    prefer: str = "",
) -> Backup | None:
    """The newest backup of the volume whose run id satisfies ``at``.

    :param cluster: only a backup of this cluster.
    :param prefer: the cluster whose backups are meant, if it has any of that name.
    :raises Damaged: it cannot be read.
    :raises Ambiguous: several clusters have one.
    """
    for entries in history(vault, name).values():
        entry = choose(vault, of_cluster(vault, entries, cluster), at, prefer)
        if entry is not None:
            return Backup.read(vault, entry.file)
    return None


def find_all(
    vault: Vault, at: Callable[[str], bool] = lambda run: True, *, cluster: str | None = None, prefer: str = ""
) -> Iterator[Backup | PlaceError]:
    """As ``find`` for every volume; its error where that fails."""
    files = []
    for entries in history(vault).values():
        try:
            entry = choose(vault, of_cluster(vault, entries, cluster), at, prefer)
        except Ambiguous as error:
            yield error
        else:
            files += [entry.file] if entry else []
    yield from (found for _, found in read_many(vault, files))
