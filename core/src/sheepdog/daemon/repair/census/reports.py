"""Turns the tallies of a census into the record that callers get. It runs on a worker thread."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from sheepdog.daemon.repair.census.counting import Kind, Tally
from sheepdog.daemon.vdi_table import VdiTable
from sheepdog.model.census import NAMED_MAX, Affected, Census, ObjectCounts, RedundancyInUse, VolumeCensus
from sheepdog.model.policy import redundancy_text
from sheepdog.model.vdi_state import VdiState
from sheepdog.toolkit.volume_info import decode_name


class Report:
    """The report of one census. It leaves out the volumes that were deleted since.

    :param retained: the former names of the volumes that modules retain, by the names that they are stored under.
    """

    def __init__(self, tallies: Iterable[Tally], table: VdiTable, retained: Mapping[bytes, str]) -> None:
        self._table = table
        self._retained = retained
        self._tallies = list(tallies)
        self._rows = {
            vid: row for tally in self._tallies for vid, row in tally.volumes.items() if vid not in table.deleted
        }

    def summary(self, epoch: int, silent: Iterable[str]) -> Census:
        """The census without the list of single volumes."""
        troubled: dict[str, list[int]] = {}
        users: dict[Kind, list[int]] = {}
        widths = Counter[int]()
        for vid, (counts, kinds) in self._rows.items():
            for word in ("misplaced", "degraded", "unreadable"):
                if getattr(counts, word):
                    troubled.setdefault(word, []).append(vid)
            for kind in kinds:
                users.setdefault(kind, []).append(vid)
            widths[max(shards for shards, _, _ in kinds)] += 1
        return Census(
            state="counted",
            epoch=epoch,
            objects=sum((tally.objects for tally in self._tallies), ObjectCounts()),
            affected={word: self._affected(vids) for word, vids in troubled.items()},
            redundancies=tuple(RedundancyInUse(*kind, self._affected(users[kind])) for kind in sorted(users)),
            widths=dict(widths),
            silent=tuple(sorted(silent)),
        )

    def volumes(self, vids: Iterable[int]) -> tuple[VolumeCensus, ...]:
        """Those of the volumes and snapshots that were counted."""
        return tuple(self._volume(vid) for vid in sorted(set(vids)) if vid in self._rows)

    def vids(self, after: int, *, troubled: bool) -> list[int]:
        """The vids above ``after``, ascending. With ``troubled``, only those that have incomplete objects."""
        rows = self._rows.items()
        return sorted(vid for vid, (its, _) in rows if vid > after and not (troubled and its.complete == its.total))

    def _volume(self, vid: int) -> VolumeCensus:
        counts, kinds = self._rows[vid]
        known = self._table.get(vid) or VdiState(vid)
        redundancies = Counter[str]()
        for (shards, policy, _), count in sorted(kinds.items()):
            redundancies[redundancy_text(shards, policy)] += count
        retained = known.name in self._retained
        name = self._retained[known.name] if retained else decode_name(known.name)
        number = known.snap_id if known.snapshot and not retained else 0
        return VolumeCensus(vid, name, number, retained, counts, dict(redundancies))

    def _affected(self, vids: list[int]) -> Affected:
        def rank(vid: int) -> tuple[bool, bytes, int]:
            known = self._table.get(vid) or VdiState(vid)
            return known.snapshot, known.name, known.snap_id

        return Affected(len(vids), tuple(self._volume(vid).label for vid in sorted(vids, key=rank)[:NAMED_MAX]))
