"""The record of a backup: a small file that describes the volume and names the lists of its chunks.

A volume is cut into blocks of at most 4 MiB, and its blocks into groups of ``GROUP``. The *list* of a group names the
chunks of each block (``blocks``), and is a chunk itself. Groups that did not change share one list among all backups.
"""

from __future__ import annotations

import secrets
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any, NamedTuple

from sheepdog_backup.places import Missing
from sheepdog_backup.vault import Damaged, Vault

BACKUPS = "backups"
UNFINISHED = "unfinished"  # the progress notes of interrupted runs, in the same format as records

BLOCK_BYTES_MAX = 4 << 20
GROUP = 1024
AT_ONCE = 16  # records that are read in parallel
AHEAD = 1000  # records that are read ahead
_RUN = "%Y%m%dT%H%M%S"


def new_run(now: float | None = None) -> str:
    """The id of a run that begins now, such as ``20260801T020000-417a3f``: UTC with milliseconds, and a random end.

    The clock may be wrong, so ids give no order (``history``).
    """
    now = time.time() if now is None else now
    return f"{datetime.fromtimestamp(now, UTC):{_RUN}}-{int(now * 1000) % 1000:03d}{secrets.token_hex(2)[:3]}"


def time_of(run: str) -> float:
    """When the run began, in seconds since 1970.

    :raises ValueError: this is not the id of a run.
    """
    when, _, rest = run.partition("-")
    if len(rest) != 6:
        raise ValueError(run)
    return datetime.strptime(when, _RUN).replace(tzinfo=UTC).timestamp() + int(rest[:3]) / 1000


class Snapshot(NamedTuple):
    """A snapshot that was saved with its volume. The fields are those of ``Backup``."""

    tag: str
    state: str
    size_bytes: int
    used_bytes: int
    groups: int
    lists: Mapping[int, bytes]


@dataclass(frozen=True, slots=True)
class Backup:
    """The record of one backup of a volume.

    :param run: the run that made the backup. ``snapshot`` is the run that took its snapshot, which is an earlier one if
        nothing was written since.
    :param time: when the snapshot was taken, in seconds since 1970.
    :param used_bytes: the bytes in blocks that are not holes.
    :param settings: texts that the cluster keeps for the volume, such as its labels.
    :param groups: the number of groups that were processed: all, unless the backup is unfinished.
    :param lists: names of the lists, by the number of the group; none for a group of holes.
    :param cluster: id of the cluster, ``volume`` that of the volume and ``state`` that of the snapshot that was read.
        A backup may lack them.
    :param sequence: higher for a later backup under the same name; 0 in unfinished ones and those without a cluster.
    :param repairs: the result of ``repairs.repairs`` when the backup was made.
    :param attributes: ``None`` if they were not saved.
    :param snapshots: the oldest first.
    :param encryption: whether the volume and its snapshots are encrypted, as the cluster recorded it, by state.
    """

    name: str
    run: str
    snapshot: str
    time: float
    size_bytes: int
    object_bytes: int
    redundancy: str
    used_bytes: int
    settings: Mapping[str, str]
    groups: int
    lists: Mapping[int, bytes]
    cluster: str = ""
    volume: str = ""
    state: str = ""
    sequence: int = 0
    repairs: str = ""
    attributes: Mapping[bytes, bytes] | None = None
    snapshots: Sequence[Snapshot] = ()
    encryption: Mapping[str, str] = field(default_factory=dict)

    @property
    def block_bytes(self) -> int:
        return min(self.object_bytes, BLOCK_BYTES_MAX)

    def showing(self, snapshot: Snapshot) -> Backup:
        """A copy of the record with the content of that snapshot."""
        return replace(
            self, state=snapshot.state, size_bytes=snapshot.size_bytes, used_bytes=snapshot.used_bytes,
            groups=snapshot.groups, lists=snapshot.lists, snapshots=(),
        )  # fmt: skip

    def all_lists(self) -> set[bytes]:
        """The lists of the volume and of its snapshots."""
        return {name for lists in (self.lists, *(one.lists for one in self.snapshots)) for name in lists.values()}

    def write(self, vault: Vault, kind: str = BACKUPS) -> None:
        """Writes the record to the repository."""
        vault.write_fields(
            file_name(vault, self.name, self.run, kind),
            {
                "name": self.name,
                "run": self.run,
                "snapshot": self.snapshot,
                "time": self.time,
                "size": self.size_bytes,
                "object": self.object_bytes,
                "redundancy": self.redundancy,
                "used": self.used_bytes,
                "settings": dict(self.settings),
                "groups": self.groups,
                "lists": _pack_lists(self.lists),
                "cluster": self.cluster,
                "volume": self.volume,
                "state": self.state,
                "sequence": self.sequence,
                "repairs": self.repairs,
                "attributes": _pack_attributes(self.attributes),
                "snapshots": [[*one[:-1], _pack_lists(one.lists)] for one in self.snapshots],
                "encryption": dict(self.encryption),
            },
        )

    @classmethod
    def read(cls, vault: Vault, file: str) -> Backup:
        """:raises Missing: the record does not exist.
        :raises Damaged: the record is corrupt.
        """
        fields = vault.read_fields(file)
        try:
            return cls(
                str(fields["name"]),
                str(fields["run"]),
                str(fields["snapshot"]),
                float(fields["time"]),
                int(fields["size"]),
                int(fields["object"]),
                str(fields["redundancy"]),
                int(fields["used"]),
                {str(key): str(text) for key, text in fields["settings"].items()},
                int(fields["groups"]),
                _unpack_lists(fields["lists"]),
                str(fields.get("cluster", "")),
                str(fields.get("volume", "")),
                str(fields.get("state", "")),
                int(fields.get("sequence", 0)),
                str(fields.get("repairs", "")),
                _unpack_attributes(fields.get("attributes")),
                [
                    Snapshot(str(tag), str(state), int(size), int(used), int(groups), _unpack_lists(lists))
                    for tag, state, size, used, groups, lists in fields.get("snapshots", ())
                ],
                {str(state): str(record) for state, record in fields.get("encryption", {}).items()},
            )
        except KeyError, TypeError, ValueError, AttributeError:
            raise Damaged(f"{file} is damaged") from None

    @classmethod
    def find(cls, vault: Vault, name: str, run: str, kind: str = BACKUPS) -> Backup | None:
        """The backup of that volume which that run has made, or ``None``."""
        try:
            return cls.read(vault, file_name(vault, name, run, kind))
        except Missing:
            return None


def _pack_lists(lists: Mapping[int, bytes]) -> dict[str, str]:
    return {str(group): name.hex() for group, name in lists.items()}


def _unpack_lists(fields: Any) -> dict[int, bytes]:  # Any: what JSON carries, as in what follows
    return dict(sorted((int(group), bytes.fromhex(name)) for group, name in fields.items()))


def _pack_attributes(attributes: Mapping[bytes, bytes] | None) -> dict[str, str] | None:
    if attributes is None:
        return None
    return {b64encode(key).decode(): b64encode(value).decode() for key, value in attributes.items()}


def _unpack_attributes(fields: Any) -> dict[bytes, bytes] | None:
    return None if fields is None else {b64decode(key): b64decode(value) for key, value in fields.items()}


def read_many(vault: Vault, files: Iterable[str]) -> Iterator[tuple[str, Backup | Damaged]]:
    """Each file with its record or its error, in order. A backup that was forgotten meanwhile is left out."""

    def read(file: str) -> Backup | Damaged | None:
        try:
            return Backup.read(vault, file)
        except Missing:
            return None
        except Damaged as error:
            return error

    return ((file, found) for file, found in in_parallel(read, files) if found is not None)


def in_parallel[T, R](work: Callable[[T], R], items: Iterable[T], ahead: int = AHEAD) -> Iterator[tuple[T, R]]:
    """Each item with the result of ``work``, in order. Threads compute at most ``ahead`` results in advance."""
    waiting = list(items)
    with ThreadPoolExecutor(AT_ONCE) as pool:
        for start in range(0, len(waiting), ahead):
            some = waiting[start : start + ahead]
            yield from zip(some, pool.map(work, some), strict=True)


def file_name(vault: Vault, name: str, run: str, kind: str = BACKUPS) -> str:
    """The file of a backup."""
    return f"{kind}/{vault.hidden(name)}/{run}"


def known(vault: Vault, volume: str | None = None, kind: str = BACKUPS) -> dict[str, list[str]]:
    """The ids of the runs that have made backups, sorted, for each volume as ``Vault.hidden`` names it.

    :param volume: only this volume.
    """
    found: dict[str, list[str]] = {}
    for file, _ in vault.place.names(kind if volume is None else f"{kind}/{vault.hidden(volume)}"):
        parts = file.split("/")
        if len(parts) == 3 and is_run(parts[2]):
            found.setdefault(parts[1], []).append(parts[2])
    return {hidden: sorted(runs) for hidden, runs in found.items()}


def is_run(text: str) -> bool:
    """Whether this is the id of a run."""
    try:
        time_of(text)
    except ValueError:
        return False
    return True
