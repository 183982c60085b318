"""The order of a volume's backups, and which cluster has made each.

Sequence numbers give the order, because clocks can be wrong. Each backup has an empty file
``index/VOLUME/ID.SEQUENCE.CLUSTER.IDENTITY``, so a listing shows the order without reading every record. Records that
have neither a number nor a cluster count as the newest, until the next run numbers them and adopts them for its
cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from sheepdog_backup.manifests import BACKUPS, Backup, in_parallel, known, read_many
from sheepdog_backup.places import PlaceError
from sheepdog_backup.vault import Vault

INDEX = "index"
KEY_CHARACTERS = 16


class Entry(NamedTuple):
    """One backup. ``hidden`` is the hash of the volume's name; ``cluster`` and ``volume`` are hashes by ``key_of``.

    :param sequence: 0 for a backup that has no number yet.
    """

    hidden: str
    run: str
    sequence: int = 0
    cluster: str = ""
    volume: str = ""

    @property
    def file(self) -> str:
        """Its record."""
        return f"{BACKUPS}/{self.hidden}/{self.run}"

    @property
    def index_file(self) -> str:
        return f"{INDEX}/{self.hidden}/{self.run}.{self.sequence}.{self.cluster}.{self.volume}"


class Ambiguous(PlaceError):
    """Several clusters have backups under one name, and the operator has to choose."""


def key_of(vault: Vault, identity: str) -> str:
    """The hash that represents a cluster or volume id in file names; empty for an empty id."""
    return vault.hidden(identity)[:KEY_CHARACTERS] if identity else ""


def entry_of(vault: Vault, backup: Backup) -> Entry:
    """The index entry for that backup."""
    keys = key_of(vault, backup.cluster), key_of(vault, backup.volume)
    return Entry(vault.hidden(backup.name), backup.run, backup.sequence, *keys)


def indexed(vault: Vault, name: str | None = None) -> dict[str, tuple[str, Entry]]:
    """Each index file with its entry, keyed by the file of its record, which may no longer exist."""
    found = {}
    for file, _ in sorted(vault.place.names(INDEX if name is None else f"{INDEX}/{vault.hidden(name)}")):
        match file.replace("/", ".").split("."):
            case [_, hidden, run, sequence, cluster, volume] if sequence.isascii() and sequence.isdigit():
                entry = Entry(hidden, run, int(sequence), cluster, volume)
                found[entry.file] = file, entry
    return found


def history(vault: Vault, name: str | None = None) -> dict[str, list[Entry]]:
    """The backups of each volume as ``Vault.hidden`` names it, the oldest first.

    :param name: only this volume.
    """
    plain = [Entry(hidden, run) for hidden, runs in known(vault, name).items() for run in runs]
    # Listed second because it is written first.
    entries = {file: entry for file, (_, entry) in indexed(vault, name).items()}
    for file, backup in read_many(vault, [entry.file for entry in plain if entry.file not in entries]):
        if isinstance(backup, Backup):
            entries[file] = entry_of(vault, backup)
    found: dict[str, list[Entry]] = {}
    for entry in plain:
        found.setdefault(entry.hidden, []).append(entries.get(entry.file, entry))
    for its in found.values():
        its.sort(key=lambda entry: (not entry.sequence, entry.sequence, entry.run))
    return found


def adopt(vault: Vault, entries: Sequence[Entry], cluster: str, volume: str) -> list[Entry]:
    """Numbers the backups of one volume name that have no sequence number, and returns the whole history.

    :param cluster: adopts those backups, as backups of ``volume``.
    """
    numbered = [entry for entry in entries if entry.sequence]
    first = numbered[-1].sequence + 1 if numbered else 1
    new = [
        Entry(entry.hidden, entry.run, sequence, key_of(vault, cluster), key_of(vault, volume))
        for sequence, entry in enumerate(entries[len(numbered) :], first)
    ]
    for entry in new:  # in order, so that an interruption leaves the newest without a number
        vault.place.write(entry.index_file, b"")
    return numbered + new


def of_cluster(vault: Vault, entries: Iterable[Entry], cluster: str | None) -> list[Entry]:
    """Those that the cluster has made, or that have no cluster yet; all for ``None``."""
    wanted = None if cluster is None else ("", key_of(vault, cluster))
    return [entry for entry in entries if wanted is None or entry.cluster in wanted]


def by_cluster(entries: Iterable[Entry]) -> list[list[Entry]]:
    """Groups the backups of one name by cluster. If there is only one cluster, those without a cluster join it."""
    groups: dict[str, list[Entry]] = {}
    ordered = list(entries)
    for entry in ordered:
        groups.setdefault(entry.cluster, []).append(entry)
    return list(groups.values()) if len(groups.keys() - {""}) > 1 else [ordered] * bool(ordered)


def choose(vault: Vault, entries: Sequence[Entry], fits: Callable[[str], bool], prefer: str = "") -> Entry | None:
    """The newest backup whose run id satisfies ``fits``.

    :param prefer: the cluster whose backups are meant, if it has any under this name.
    :raises Ambiguous: backups of several clusters match, or only those of a cluster other than ``prefer``.
    """
    fitting = [entry for entry in entries if fits(entry.run)]
    if not fitting:
        return None
    if prefer and key_of(vault, prefer) in {entry.cluster for entry in entries}:
        if own := of_cluster(vault, fitting, prefer):
            return own[-1]
    elif len(by_cluster(fitting)) == 1:
        return fitting[-1]
    raise ambiguous(vault, entries)


def ambiguous(vault: Vault, entries: Iterable[Entry]) -> Ambiguous:
    """The error for a name with backups of several clusters, which lists their ids."""
    newest = [found for _, found in read_many(vault, (group[-1].file for group in by_cluster(entries)))]
    sound = [backup for backup in newest if isinstance(backup, Backup)]
    told = ", ".join(f"{backup.cluster or 'unknown'} (last backup {backup.run})" for backup in sound)
    name = sound[0].name if sound else "a volume"
    return Ambiguous(f"several clusters have backups of {name}: {told}. Choose one with --cluster ID")


def histories(vault: Vault, names: Sequence[str], few: int = 50) -> dict[str, list[Entry]]:
    """The backups of each of these volumes, by name. For more than ``few`` one listing of everything is cheaper."""
    if len(names) > few:
        everything = history(vault)
        return {name: everything.get(vault.hidden(name), []) for name in names}
    return dict(in_parallel(lambda name: history(vault, name).get(vault.hidden(name), []), names))
