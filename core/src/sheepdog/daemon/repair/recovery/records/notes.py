"""Keeps the state of recovery across a restart of the process, in small files beside the config file.

``recovery.state`` records how far recovery has come (see ``Progress``).

``recovery.active`` lists the objects whose replicas may differ because writes were in flight, so that exactly those are
compared after all their nodes have crashed at once. Marking an object is a write to the page cache, which survives a
killed process. Only a node with durable writes flushes the marks, and it does so before the data
(``Shards.before_flush``). In a thin cluster, the end of the write log stands in for the newest marks
(``ChecksummedStore.cover_marks``).

The marks lie in two halves. While one takes new marks, the other keeps those of the previous period. When a period
ends, the older half is rewritten with the objects that still have writes in flight, and takes the new marks from then
on. So a mark outlasts its write, and the end of a write need not remove one. A half also has the oid 0 as its *tag*, so
that its count is 0 only in a damaged file.

``recovery.removed`` lists the objects that were removed since the last clean epoch. An absent node may still have them,
and they must not come back with it. The next clean epoch empties the list.

``recovery.intents`` belongs to the write cache (``storage.write_cache``), and exists once that has been used.

The original Sheepdog ignores all of these files.
"""

from __future__ import annotations

import json
import logging
import os
import threading
import zlib
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields, replace
from itertools import chain, islice
from struct import Struct

from sheepdog.daemon.data.objects.divergent import Marks
from sheepdog.daemon.data.storage.manifest import (
    ACTIVE_FILE,
    INTENTS_FILE,
    MARKS_HALF_BYTES,
    RECOVERY_STATE,
    REMOVED_FILE,
)
from sheepdog.daemon.data.storage.write_cache import INTENTS_BYTES
from sheepdog.errors import ConfigError, StoreError
from sheepdog.toolkit.directories import path_exists, sync_directory
from sheepdog.toolkit.reserve import NoteFile, Reserve
from sheepdog.toolkit.state_files import read_state_file, write_state_file

logger = logging.getLogger(__name__)

MARKS_MAX = MARKS_HALF_BYTES // 8 - 1  # per half; far above what can be in flight
REMOVALS_MAX = 1 << 20  # entries; half of them for distinct objects, the rest for updates
_WORD = Struct("<Q")
_REMOVAL = Struct("<QQ")  # the oid, and the epoch of its removal or 0 if it was created again
_CHECK = Struct("<I")  # of one removal; 0 if an earlier release has written it
# After the count and the entries, where earlier releases truncate the file.
_CHECKS_AT = _REMOVAL.size * (1 + REMOVALS_MAX)
_REMOVED_BYTES = _CHECKS_AT + _CHECK.size * REMOVALS_MAX
REMOVED_BYTES_MIN = 64 << 10  # so much of the list of removals is preallocated


def _check(oid: int, epoch: int) -> int:
    return zlib.crc32(_REMOVAL.pack(oid, epoch))


@dataclass(frozen=True, slots=True)
class Absence:
    """The last epoch in which a node has used a disk, and the fields of its ``Progress`` at that time."""

    last: int
    retired: int = 0
    standby: int = 0
    standby_zones: int = 0
    lowered: list[list[int]] = field(default_factory=list)


@dataclass(slots=True)
class Progress:
    """How far recovery has come.

    :param ctime: of the cluster that this state belongs to.
    :param clean_epoch: the last epoch in which all members finished recovery.
    :param retired: the store is checked up to this epoch: every shard that one of them excludes is marked stale.
    :param lost: shards that were stored here up to this epoch may be gone for good.
    :param is_restored: recovery has made up for that loss.
    :param absent: by their ids, the disks without which the node has continued since its last clean epoch. The
        dictionary is replaced and never changed, like ``lowered``.
    :param disabled: recovery is switched off for the cluster.
    :param clean_epoch_of: by node, the last clean epoch of which it was a member. It had handed over all that it held
        before that epoch.
    :param disks: the directories that have stored objects. If one of them is absent, shards may be missing.
    :param standby: if not 0, the node has standby shards, which have all writes up to this epoch (``standby``).
    :param standby_zones: the zones of the kept ring for which it has them.
    :param unproven: a write log was torn, and no epoch has become clean since (``unproven``).
    :param doubted: until then, stale versions up to this epoch may lack writes, because a log was damaged.
    :param proven: the clean epoch that has last ended ``unproven``.
    :param lowered: the epoch, the vid and the new replica count of each reduction that is not checked yet. The list is
        replaced and never changed, because a worker thread may be saving it.
    """

    ctime: int = 0
    clean_epoch: int = 0
    retired: int = 0
    lost: int = 0
    is_restored: bool = True
    absent: dict[str, Absence] = field(default_factory=dict)
    disabled: bool = False
    disks: list[str] = field(default_factory=list)
    clean_epoch_of: dict[str, int] = field(default_factory=dict)
    lowered: list[list[int]] = field(default_factory=list)
    standby: int = 0
    standby_zones: int = 0
    unproven: bool = False
    doubted: int = 0
    proven: int = 0

    @property
    def lossy(self) -> int:
        """Up to this epoch, the lack of a shard here proves nothing."""
        return max(self.lost, self.unrestored_until) if self.absent else self.lost

    @property
    def unrestored_until(self) -> int:
        """The last epoch of a loss or an absent disk for which recovery has yet to make up, or 0."""
        return max((0 if self.is_restored else self.lost, *(disk.last for disk in self.absent.values())))

    def lose(self, epoch: int) -> None:
        """Records that shards which were stored here up to that epoch may be gone for good."""
        self.lost, self.is_restored = max(self.lost, epoch), False

    def restored(self) -> None:
        """Records that the cluster needs nothing that this node has lost, or has on absent disks."""
        self.lost, self.is_restored, self.absent = self.lossy, True, {}

    def was_torn(self, removed: Container[str]) -> bool:
        """Whether a node that may have the write of a torn record has yet to compare its replicas with ours."""
        behind = (node for node, epoch in self.clean_epoch_of.items() if epoch < self.proven)
        return self.unproven or any(node not in removed for node in behind)

    def unchecked(self, last: int) -> list[tuple[int, dict[int, int]]]:
        """In their order, the unchecked epochs before ``last``, and the lowered replica counts (by vid) up to it."""
        epochs: list[tuple[int, dict[int, int]]] = [(epoch, {}) for epoch in range(self.retired + 1, last)]
        lowered = [(epoch, {vid: copies}) for epoch, vid, copies in self.lowered if self.retired <= epoch <= last]
        return sorted(epochs + lowered, key=lambda one: one[0])

    def learn(self, clean_epoch_of: Mapping[str, int]) -> None:
        """Adds to ``clean_epoch_of``, in a new dictionary: a worker thread may be saving the old one."""
        known = self.clean_epoch_of
        self.clean_epoch_of = known | {node: max(epoch, known.get(node, 0)) for node, epoch in clean_epoch_of.items()}


# The key of each field in ``recovery.state``. Other releases read the same file.
_STORED_KEYS = {row.name: row.name for row in fields(Progress)} | {
    "clean_epoch": "gathered",
    "clean_epoch_of": "gathered_with",
}


class Notes(Marks):
    """The state of recovery in memory only, for gateways, tests and simulations."""

    def __init__(self) -> None:
        self.progress = Progress()
        self._halves: list[dict[int, None]] = [{}, {}]
        self._current = 0
        self._intents = b""
        self.removed: dict[int, int] = {}
        """By oid, the epoch of its removal, since the last clean epoch."""

    def save(self) -> None:
        """Makes ``progress`` durable. May block.

        :raises ConfigError: it cannot be written, and a restart may find the former state.
        """

    def recall(self) -> list[int]:
        """The objects that were marked when the process ended, ascending."""
        return sorted({*self._halves[0], *self._halves[1]})

    def mark(self, oid: int) -> None:
        """Records that writes to ``oid`` begin. Called once per object and period; must not block."""
        self._halves[self._current][oid] = None

    def turn(self, active: Iterable[int]) -> None:
        """Begins a new period. The objects in ``active`` still have writes in flight."""
        self._current ^= 1
        self._halves[self._current] = dict.fromkeys(active)

    def note_removal(self, oid: int, epoch: int) -> None:
        """Records that the object is about to be removed. Must not block."""
        self.removed[oid] = epoch

    def forget_removal(self, oid: int) -> None:
        """Records that the object is created again. Must not block."""
        self.removed.pop(oid, None)

    def forget_removals(self) -> None:
        """Empties the list of removals, because no node has these objects any more. Must not block."""
        self.removed = {}

    def flush(self) -> None:
        """Makes all marks and removals so far durable. May block, and is called from worker threads."""

    def flush_but_marks(self) -> None:
        """As ``flush``, but skips the file of marks if only ``mark`` has changed it."""

    def mark_durably(self, oids: Iterable[int]) -> None:
        """Marks objects at the start, before ``recall``. May block."""
        for oid in oids:
            self.mark(oid)
        self.flush()

    def read_intents(self) -> bytes:
        """See ``IntentFile``."""
        return self._intents

    def write_intents(self, data: bytes) -> None:
        """See ``IntentFile``."""
        self._intents = data

    def close(self) -> None:
        """Closes the files. No other call may follow."""


def read_progress(base: str) -> Progress:
    """Reads ``recovery.state`` in the base directory. A damaged file counts as absent. Changes nothing."""
    try:
        found = json.loads(read_state_file(base, RECOVERY_STATE) or b"{}")
        known = {name: found[key] for name, key in _STORED_KEYS.items() if key in found}
        disks = known.pop("disks", [])
        absent = {disk: Absence(**its) for disk, its in dict(known.pop("absent", {})).items()}
        if "lost" not in found and "lossy" in found:  # release 1.5 and earlier ones know one kind of loss
            known["lost"], known["is_restored"] = found["lossy"], found["lossy"] < max(known.get("clean_epoch", 0), 1)
        clean_epoch_of = dict(known.pop("clean_epoch_of", {}))
        lowered = [[epoch, vid, copies] for epoch, vid, copies in known.pop("lowered", [])]
        if not all(isinstance(value, int) for value in chain(known.values(), clean_epoch_of.values(), *lowered)):
            raise ValueError("not a number")
        if not (isinstance(disks, list) and all(isinstance(path, str) for path in disks)):
            raise ValueError("not a list of disks")
        return Progress(**known, disks=disks, absent=absent, clean_epoch_of=clean_epoch_of, lowered=lowered)
    except (OSError, ValueError, TypeError) as error:
        logger.warning("%s is ignored: %s", os.path.join(base, RECOVERY_STATE), error)
    return Progress()


def read_marks(base: str) -> frozenset[int] | None:
    """As ``recall``, for a stopped node; ``None`` if the file is not whole. Changes nothing."""
    try:
        with open(os.path.join(base, ACTIVE_FILE), "rb") as file:
            data = file.read(2 * MARKS_HALF_BYTES)
    except OSError:
        return None
    if len(data) < 2 * MARKS_HALF_BYTES:
        return None
    halves = (memoryview(data)[at : at + MARKS_HALF_BYTES].cast("Q") for at in (0, MARKS_HALF_BYTES))
    return frozenset(oid for half in halves for oid in half[1 : 1 + min(half[0], MARKS_MAX)]) - {0}


class FileNotes(Notes):
    """The state of recovery in files of a node's base directory."""

    def __init__(self, base: str, reserve: Reserve | None = None) -> None:
        """Reads the files of an earlier process. A damaged file counts as absent.

        :param reserve: the one that holds the directory's inodes.
        """
        super().__init__()
        self._base = base
        self._path = os.path.join(base, RECOVERY_STATE)
        self._saving = threading.Lock()
        self._counts = [0, 0]
        self._turns = self._flushed_turns = 0
        self.progress = read_progress(base)
        self._reserve = reserve or Reserve(base)
        self._active = NoteFile(os.path.join(base, ACTIVE_FILE), 2 * MARKS_HALF_BYTES)
        self._removed = NoteFile(os.path.join(base, REMOVED_FILE), _REMOVED_BYTES, reserved=REMOVED_BYTES_MIN)
        self._intents_path = os.path.join(base, INTENTS_FILE)
        self._intent_file = NoteFile(self._intents_path, INTENTS_BYTES) if path_exists(self._intents_path) else None
        self._removals = min(_WORD.unpack(self._removed.read(0, 8))[0], REMOVALS_MAX)
        entries = _REMOVAL.iter_unpack(self._removed.read(_REMOVAL.size, _REMOVAL.size * self._removals))
        checks = _CHECK.iter_unpack(self._removed.read(_CHECKS_AT, _CHECK.size * self._removals))
        for (oid, epoch), (check,) in zip(entries, checks, strict=True):
            if epoch >> 32 or check not in (0, _check(oid, epoch)):  # it could keep another object from being rebuilt
                logger.warning("a damaged entry of %s is ignored", REMOVED_FILE)
            elif epoch:
                self.removed[oid] = epoch
            else:
                self.removed.pop(oid, None)
        for half in (0, 1):
            (count,), (first,) = _WORD.iter_unpack(self._active.read(half * MARKS_HALF_BYTES, 16))
            self._counts[half] = min(count, MARKS_MAX)
            if not count or (count == 1 and first):  # a count of 1 stands for the tag alone
                self._add_mark(half, 0)
        with suppress(StoreError):  # the first write meets the error again
            self._active.flush()

    def save(self) -> None:
        # Two threads may save at once, and the older state must not be written last.
        with self._saving:
            self._save()

    def _save(self) -> None:
        progress = replace(self.progress)  # the event loop may change it meanwhile
        stored = {_STORED_KEYS[name]: value for name, value in asdict(progress).items()}
        data = json.dumps(stored | {"lossy": progress.lossy}).encode()  # for the way back to release 1.5
        try:
            self._reserve.use(lambda: write_state_file(self._base, RECOVERY_STATE, data))
        except OSError as error:
            raise ConfigError(f"cannot write {self._path}: {error.strerror}") from error

    def recall(self) -> list[int]:
        found: set[int] = set()
        for half in (0, 1):
            start = half * MARKS_HALF_BYTES + 8
            words = self._active.read(start, 8 * self._counts[half])
            found.update(oid for (oid,) in _WORD.iter_unpack(words))
        return sorted(found - {0})  # zeros lie behind the marks, where a damaged count reaches

    def mark(self, oid: int) -> None:
        self._add_mark(self._current, oid)

    def _add_mark(self, half: int, oid: int) -> None:
        count = self._counts[half]
        if count == MARKS_MAX:
            logger.error("more than %d objects change at once, oid=%016x is not marked", MARKS_MAX, oid)
            return
        at = half * MARKS_HALF_BYTES
        # Write the count last, so that a kill in between leaves a valid list.
        if self._active.write(at + 8 + 8 * count, _WORD.pack(oid)):
            self._active.write(at, _WORD.pack(count + 1))
            self._counts[half] = count + 1

    def turn(self, active: Iterable[int]) -> None:
        self._current = half = self._current ^ 1
        oids = [0, *active][:MARKS_MAX]
        if len(oids) == self._counts[half] == 1:
            return
        at = half * MARKS_HALF_BYTES
        self._active.write(at, _WORD.pack(1))
        self._active.write(at + 8, b"".join(map(_WORD.pack, oids)))
        self._active.write(at, _WORD.pack(len(oids)))
        self._counts[half] = len(oids)
        self._turns += 1

    def note_removal(self, oid: int, epoch: int) -> None:
        super().note_removal(oid, epoch)
        self._append(oid, epoch)

    def forget_removal(self, oid: int) -> None:
        if self.removed.pop(oid, None) is not None:
            self._append(oid, 0)

    def forget_removals(self) -> None:
        super().forget_removals()
        if self._removals:
            self._removals = 0
            self._removed.write(0, _WORD.pack(0))

    def _append(self, oid: int, epoch: int) -> None:
        if self._removals == REMOVALS_MAX:
            if epoch and len(self.removed) > REMOVALS_MAX // 2:
                logger.error("more than %d objects were removed, oid=%016x is not noted", REMOVALS_MAX // 2, oid)
                return
            self._compact()
        elif self._removed.write(_REMOVAL.size * (1 + self._removals), _REMOVAL.pack(oid, epoch)):
            self._removed.write(_CHECKS_AT + _CHECK.size * self._removals, _CHECK.pack(_check(oid, epoch)))
            self._removals += 1
            # Write the count last, so that a kill in between leaves a valid list.
            self._removed.write(0, _WORD.pack(self._removals))

    def _compact(self) -> None:
        """Rewrites the list with one entry for each removed object."""
        # The list is rewritten from the front, under the old count. An overwritten entry has already been copied, or a
        # later one supersedes it. So a kill in the middle leaves a list with the same meaning.
        entries = list(islice(self.removed.items(), REMOVALS_MAX // 2))
        packed = b"".join(_REMOVAL.pack(oid, epoch) for oid, epoch in entries)
        self._removed.write(_CHECKS_AT, bytes(_CHECK.size * len(entries)))
        self._removed.write(_REMOVAL.size, packed)
        self._removed.write(_CHECKS_AT, b"".join(_CHECK.pack(_check(*entry)) for entry in entries))
        self._removals = len(entries)
        self._removed.write(0, _WORD.pack(self._removals))

    def flush(self) -> None:
        turns = self._turns
        self._active.flush()
        self._flushed_turns = turns
        self._removed.flush()

    def flush_but_marks(self) -> None:
        if self._turns == self._flushed_turns:
            self._removed.flush()
        else:
            self.flush()

    def read_intents(self) -> bytes:
        return b"" if self._intent_file is None else self._intent_file.read(0, INTENTS_BYTES)

    def write_intents(self, data: bytes) -> None:
        with self._saving:
            if self._intent_file is None:
                try:
                    made = NoteFile(self._intents_path, INTENTS_BYTES)
                    sync_directory(os.path.dirname(self._intents_path))
                except (ConfigError, OSError) as error:
                    raise StoreError(f"cannot create {self._intents_path}: {error}") from error
                self._intent_file = made
            if not self._intent_file.write(0, data):
                raise StoreError(f"cannot write {self._intents_path}")
            self._intent_file.flush()

    def close(self) -> None:
        if self._intent_file is not None:
            self._intent_file.close()
        self._active.close()
        self._removed.close()
