"""Backs up volumes: snapshots them, compares each with its last backup, and stores the differences.

The snapshot that was saved last stays in the cluster. A backup records the ids of its cluster and of that snapshot, and
is a base for the next one only while exactly that snapshot exists. An interrupted run also leaves a snapshot, and a
note of its progress. The next run uses what it had stored like an earlier backup.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from sheepdog.api import RequestError, SheepdogError
from sheepdog_backup.cluster import Source, State, cluster_id, encryption_records, exists, state_id
from sheepdog_backup.history import Entry, adopt, entry_of, histories, of_cluster
from sheepdog_backup.listing import files_of
from sheepdog_backup.manifests import UNFINISHED, Backup, Snapshot, file_name, new_run, read_many
from sheepdog_backup.places import Missing, PlaceError
from sheepdog_backup.repairs import repairs
from sheepdog_backup.storing import Base, Progress, Storing
from sheepdog_backup.vault import VERSION_EXTENDED, Damaged, Vault, require_version
from sheepdog_backup.visits import Visit, living, wait_for_freeing

logger = logging.getLogger(__name__)

TAG = "backup"
TRANSFERS = 8  # in parallel
VOLUMES = 8
NOTE_S = 30.0  # between progress notes: the work that an interrupted run may lose
ATTRIBUTE_BYTES_MAX = 32 << 20  # for one volume: they are part of its record, which has a size limit


@dataclass
class Saved:
    """What a run has done."""

    run: str
    volumes: list[str] = field(default_factory=list)
    left: dict[str, str] = field(default_factory=dict)  # volume that another run is saving -> its user and host
    failed: dict[str, str] = field(default_factory=dict)  # volume -> reason
    read_bytes: int = 0
    sent_bytes: int = 0
    time: float = 0.0  # when the snapshots were taken
    damaged: list[str] = field(default_factory=list)  # records of earlier backups that the run could not read


class Details(NamedTuple):
    """What is saved with a volume besides its data.

    :param identity: its id in the cluster.
    :param snapshots: those to save with it, the oldest first. Their tags are unique.
    """

    identity: str = ""
    attributes: Mapping[bytes, bytes] | None = None
    snapshots: Sequence[State] = ()


class _Plan(NamedTuple):
    """
    :param last: the volume's last backup, if new ones may share its chunks.
    :param saved: the same, if its snapshot is still there.
    :param bases: the best first. Their snapshots are not needed after the next backup.
    """

    sequence: int = 0
    last: Backup | None = None
    saved: Base | None = None
    bases: Sequence[Base] = ()


def tag_of(vault: Vault, run: str = "") -> str:
    """The tag of the snapshots that this run takes for this repository; without a run, the prefix of all such tags."""
    return f"{TAG}.{vault.identity}.{run}"


class Saving:
    """One backup run."""

    def __init__(
        self,
        vault: Vault,
        source: Source,
        *,
        read_all: bool = False,
        progress: Progress = lambda done, total: None,
        transfers: int = TRANSFERS,
    ) -> None:
        """:param read_all: also read unchanged data, and store again any chunks that the repository lacks."""
        self._vault = vault
        self._source = source
        self._read_all = read_all
        self._storing = Storing(vault, source, progress, transfers, read_all=read_all)
        self._lock = threading.Lock()
        self._living: dict[str, str | None] = {}
        self._cluster = self._repairs = ""
        self._settings: Mapping[str, Mapping[str, str]] = {}
        self._details: dict[str, Details] = {}
        self.result = Saved(new_run())

    def run(
        self,
        names: Sequence[str],
        states: Iterable[State],
        settings: Mapping[str, Mapping[str, str]],
        details: Mapping[str, Details] | None = None,
    ) -> Saved:
        """Backs up the current state of the volumes. The result lists those that were not saved.

        :param states: the cluster's states, including at least all snapshots of these volumes.
        :param settings: texts that go with each volume.
        :raises PlaceError: the repository has failed. Finished backups remain, and the next run resumes the others.
        :raises RequestError: the snapshots cannot be taken.
        :raises TransportError: the cluster does not answer.
        """
        own = [state for state in states if state.tag.startswith(tag_of(self._vault))]
        self._cluster, self._settings = cluster_id(self._source), settings
        self._details = {name: (details or {}).get(name, Details()) for name in names}
        before: dict[str, list[State]] = {name: [] for name in names}
        for state in own:
            before.get(state.name, []).append(state)
        with Visit(self._vault, self.result.run) as visit, ThreadPoolExecutor(VOLUMES, "volume") as volumes:
            try:
                wait_for_freeing(self._vault, self.result.run)
                self._repairs = repairs(self._vault)
                notes, earlier = self._notes(own), histories(self._vault, list(before))
                plans = volumes.map(lambda name: self._plan(name, before[name], earlier[name], notes), before)
                self._save_all(visit, volumes, dict(zip(before, plans, strict=True)))
            finally:
                self._storing.stopped = True
                volumes.shutdown(cancel_futures=True)
                self._storing.close()
        self.result.read_bytes, self.result.sent_bytes = self._storing.read_bytes, self._storing.sent_bytes
        return self.result

    def _save_all(self, visit: Visit, volumes: ThreadPoolExecutor, plans: Mapping[str, _Plan]) -> None:
        wanted = [name for name in plans if name not in self.result.left]
        saved = {name: plan.saved.state for name, plan in plans.items() if plan.saved is not None}
        frozen, refused = self._source.freeze(wanted, tag_of(self._vault, self.result.run), saved)
        self.result.failed.update(refused)
        self.result.time = time.time()
        snapshots = [state for name in wanted for state in self._details[name].snapshots]
        self._storing.total = sum(state.objects * state.object_bytes for state in [*frozen, *snapshots])
        states = {state.name: state for state in frozen}

        def save(name: str) -> None:
            """Saves one volume. An error that concerns only this volume does not stop the others."""
            try:
                self._save(visit, name, plans[name], states.get(name))
            except CancelledError:
                pass  # another error has stopped the run, and that one is reported
            except PlaceError:
                self._storing.stopped = True
                raise
            except SheepdogError as error:
                self.result.failed[name] = str(error)

        list(volumes.map(save, [name for name in wanted if name not in refused]))

    # ---- earlier backups and snapshots

    def _is_base(self, backup: Backup) -> bool:
        """Whether a new backup may take over its lists unread. That needs the id of its snapshot."""
        same = (backup.cluster, backup.repairs) == (self._cluster, self._repairs)
        return same and bool(backup.state) and not self._read_all

    def _notes(self, snapshots: Iterable[State]) -> dict[str, Backup]:
        """The notes of interrupted runs, by the id of their snapshots. Those that are of no use are removed."""
        there = {state_id(state) for state in snapshots}
        found, useless = {}, []
        for file, note in read_many(self._vault, files_of(self._vault, UNFINISHED)):
            if (
                isinstance(note, Damaged)
                or not note.state
                or (note.cluster == self._cluster and note.state not in there)
            ):
                useless.append(file)
            elif self._is_base(note):
                found[note.state] = note
        self._vault.place.delete(useless)
        return found

    def _plan(self, name: str, before: Sequence[State], entries: Sequence[Entry], notes: Mapping[str, Backup]) -> _Plan:
        """Chooses the bases of the volume's backup, and removes the snapshots of earlier runs that are of no use."""
        entries = adopt(self._vault, entries, self._cluster, self._details[name].identity)
        last = self._last(of_cluster(self._vault, entries, self._cluster))
        saved = next((Base(state, last) for state in before if last and state_id(state) == last.state), None)
        others = [state for state in before if saved is None or state != saved.state]
        for state in others:
            who = self._who(state.tag.removeprefix(tag_of(self._vault)))
            if who is not None:
                self.result.left[name] = who
                return _Plan()
        begun = [Base(state, notes[state_id(state)]) for state in others if state_id(state) in notes]
        farthest = sorted(begun, key=lambda base: base.backup.groups)[-1:]
        for state in others:
            if not farthest or state != farthest[0].state:
                self._remove(state)
        sequence = entries[-1].sequence + 1 if entries else 1
        return _Plan(sequence, last, saved, [*farthest, *filter(None, [saved])])

    def _last(self, entries: Sequence[Entry]) -> Backup | None:
        try:
            last = Backup.read(self._vault, entries[-1].file) if entries else None
        except Missing:
            return None
        except Damaged:
            self.result.damaged.append(entries[-1].file)
            return None
        return last if last is not None and self._is_base(last) else None

    def _who(self, run: str) -> str | None:
        """The user and host of a run, or ``None`` if the run is not alive."""
        with self._lock:  # it takes a while, and many volumes ask for one run
            if run not in self._living:
                mark = living(self._vault, run)
                self._living[run] = None if mark is None else mark.who
            return self._living[run]

    def _remove(self, state: State) -> None:
        try:
            self._source.remove(state.name, state.tag)
        except RequestError as error:
            logger.info("snapshot %s of %s stays until the next run: %s", state.tag, state.name, error)
            return
        self._drop_note(state.name, state.tag.removeprefix(tag_of(self._vault)))

    def _drop_note(self, name: str, run: str) -> None:
        self._vault.place.delete([file_name(self._vault, name, run, UNFINISHED)])

    # ---- one volume

    def _save(self, visit: Visit, name: str, plan: _Plan, frozen: State | None) -> None:
        """:param frozen: ``None`` if the volume has not changed since it was saved last."""
        run, details = self.result.run, self._details[name]
        if sum(len(key) + len(value) for key, value in (details.attributes or {}).items()) > ATTRIBUTE_BYTES_MAX:
            raise SheepdogError(f"its attributes exceed {ATTRIBUTE_BYTES_MAX >> 20} MiB; delete some")
        if frozen is not None:
            current = Base(frozen, self._fill(self._begun(name, frozen), frozen, plan.bases, visit))
        else:
            assert plan.saved is not None, "a volume that needs no new snapshot has one"
            current = plan.saved
        backup = replace(
            current.backup, run=run, time=self.result.time, settings=self._settings.get(name, {}),
            sequence=plan.sequence, volume=details.identity, attributes=details.attributes,
            snapshots=self._snapshots(details.snapshots, current, plan.last),
        )  # fmt: skip
        saved = {snapshot.state for snapshot in backup.snapshots}
        states = [current.state, *(state for state in details.snapshots if state_id(state) in saved)]
        backup = replace(backup, encryption=encryption_records(self._source, states))
        self._keep(visit, backup)
        for base in plan.bases:
            if base.state != current.state:
                self._remove(base.state)
        if frozen is not None:
            self._drop_note(name, run)

    def _begun(self, name: str, state: State) -> Backup:
        """The record of a state, without lists."""
        run = self.result.run
        return Backup(
            name, run, run, self.result.time, state.size_bytes, state.object_bytes, state.redundancy,
            state.objects * state.object_bytes, {}, 0, {}, self._cluster, state=state_id(state), repairs=self._repairs,
        )  # fmt: skip

    def _fill(self, begun: Backup, state: State, bases: Sequence[Base], visit: Visit | None = None) -> Backup:
        """Stores the state and returns its record with all lists. With ``visit``, it also writes progress notes."""
        lists: dict[int, bytes] = {}
        noted, groups = time.monotonic(), 0
        # A note replaces that of an earlier run, so it must cover at least as many groups.
        earlier = max((base.backup.groups for base in bases if base.backup.sequence == 0), default=0)
        for group, name in self._storing.groups(state, bases):
            groups = group + 1
            if name is not None:
                lists[group] = name
            if visit is not None and time.monotonic() > noted + NOTE_S and groups >= earlier:
                with self._publishing(visit, [file_name(self._vault, begun.name, begun.run, UNFINISHED)]):
                    replace(begun, groups=groups, lists=lists).write(self._vault, UNFINISHED)
                noted = time.monotonic()
        return replace(begun, groups=groups, lists=lists)

    def _snapshots(self, states: Sequence[State], newest: Base, last: Backup | None) -> list[Snapshot]:
        """Stores the snapshots. Each is compared with the one after it, unless the last backup has it already."""
        stored = {snapshot.state: snapshot for snapshot in last.snapshots} if last else {}
        found = []
        after = newest
        for state in reversed(states):
            begun = self._begun(newest.backup.name, state)
            if state.object_bytes != newest.state.object_bytes:
                continue  # of an earlier volume with this name
            if state_id(state) in stored:
                record = begun.showing(stored[state_id(state)])
                self._storing.advance(record.used_bytes)
            else:
                try:
                    record = self._fill(begun, state, [after])
                except RequestError:
                    if exists(self._source, state):
                        raise
                    continue  # a schedule or an operator has deleted it meanwhile
            found.append(
                Snapshot(state.tag, record.state, record.size_bytes, record.used_bytes, record.groups, record.lists)
            )
            after = Base(state, record)
        return found[::-1]

    def _keep(self, visit: Visit, backup: Backup) -> None:
        """Publishes the backup by writing its index file and its record."""
        if self._storing.stopped:
            raise CancelledError
        entry = entry_of(self._vault, backup)
        with self._publishing(visit, [entry.file, entry.index_file]):
            if backup.snapshots:
                require_version(self._vault, VERSION_EXTENDED)
            self._vault.place.write(entry.index_file, b"")
            backup.write(self._vault)
        self.result.volumes.append(backup.name)

    @contextmanager
    def _publishing(self, visit: Visit, files: Sequence[str]) -> Iterator[None]:
        """Guards a block that writes these files, whose lists later runs reuse without reading them.

        If the run was declared dead, its chunks may have been freed, so the files are deleted again.
        """
        self._vault.place.sync()
        visit.check()
        try:
            yield
            visit.check()
        except PlaceError:
            with suppress(PlaceError):
                self._vault.place.delete(files)
            raise
