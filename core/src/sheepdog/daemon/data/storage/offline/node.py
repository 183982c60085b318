"""The shards of one stopped node: those in its packs and files, with the writes of its logs and with its checksums."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import cast

from sheepdog.contracts.stopped_disks import ShardContent, ShardVersion, StoppedDisk, Trust
from sheepdog.contracts.store import ObjectStore, ShardKey
from sheepdog.daemon.data.storage import journal_files
from sheepdog.daemon.data.storage.block_sums import BLOCK_BYTES, block_count, sum_of, sums_of
from sheepdog.daemon.data.storage.disk_labels import Label, read_label
from sheepdog.daemon.data.storage.identity_files import DiskRecord, read_identity
from sheepdog.daemon.data.storage.journal import DEFAULT_SHIFT
from sheepdog.daemon.data.storage.journal_files import JOURNAL, SMALL_WRITES, Left, left_journal
from sheepdog.daemon.data.storage.log_ends import SUFFIX, LogDamaged, LogEnds
from sheepdog.daemon.data.storage.manifest import JOURNAL_PLACE, MANIFEST, open_logs
from sheepdog.daemon.data.storage.offline.overlay import Overlay
from sheepdog.daemon.data.storage.storedir import StoreDirectory, parse_path
from sheepdog.daemon.edges.object_store.checksum_files import read_saved, stored_generation, unpack_saved
from sheepdog.daemon.identity import CRASHED, HostRecord
from sheepdog.errors import ConfigError, SheepdogError
from sheepdog.model.clusterinfo import ClusterFlag, DiskConfig, mode_of_flags
from sheepdog.model.stores import PACKS_MISSING
from sheepdog.toolkit.directories import may_exist
from sheepdog.toolkit.filestore.disk import LABEL_FILE, PACKS, has_packs, parse_file_name
from sheepdog.toolkit.state_files import PARSERS, fault_of


class StoppedNode:
    """The content of a stopped node's directories. ``problems`` lists the damage that shows without reading data."""

    def __init__(self, text: str, read_disk: Callable[[str], StoppedDisk | None]) -> None:
        """
        :param text: ``BASE``, ``BASE,DISK,...``, or a disk whose base directory is lost. The directory of the journal
            may stand among the disks.
        :param read_disk: asks the store plugins for what a disk has besides object files.
        :raises ConfigError: that is no such directory, the node runs, or no plugin can read its packs.
        """
        path = parse_path(text)
        self.base = base = path.base
        self.problems: list[str] = []
        self.store = Overlay()
        self.directory = StoreDirectory(base)
        self.config = DiskConfig(ctime=0)
        self.epoch = 0
        self.host: HostRecord | None = None
        self.logs_intact = True
        """Whether the logs are intact. If not, any shard without saved checksums may lack acknowledged writes."""
        self.one_age = True
        """The disks and the base directory are from the same moment. If not, the age of a shard is unknown."""
        self._left = Left()
        self._records: Mapping[str, DiskRecord] = {}
        named = path.disks if path.listed else ()
        for directory in (base, *named):
            try:
                os.close(os.open(f"{directory}/.", os.O_RDONLY | os.O_DIRECTORY))
            except OSError as error:
                raise ConfigError(f"{directory} is not a directory that you can read: {error.strerror}") from error
        journals = [one for one in named if left_journal(one)]
        named = tuple(one for one in named if one not in journals or _is_disk(one))
        if any(may_exist(f"{base}/{name}") for name in ("config", "epoch")):
            self._refuse_if_running()
            self._read_base()
            self.disks = named or self._recorded_disks()
            self._compare_disks()
        elif _is_disk(base):
            self.disks = (base, *named)
            self.problems.append(f"{base} is a disk without its base directory, which has the most recent writes")
            self.logs_intact = self.one_age = False
        else:
            raise ConfigError(f"{base} is neither the base directory of a sheep nor one of its disks")
        self._generation = stored_generation(base)
        for disk in self.disks:
            try:
                self._read_disk(disk, read_disk(disk))
            except OSError as error:
                self.problems.append(f"{error.filename or disk} cannot be read: {error.strerror}")
        if self.logs_intact:
            self._replay_logs(journals)
        self.versions = self.store.versions
        self.undo = self._left.undo
        """The undo records of its erasure-coded shards."""

    @property
    def ctime(self) -> int:
        return self.config.ctime

    @property
    def has_crashed(self) -> bool:
        """Whether the node was serving when it ended, or when its directory was copied."""
        return self.host is not None and self.host.ending == CRASHED

    def live(self, key: ShardKey) -> ShardVersion | None:
        return self.store.live(key)

    def _refuse_if_running(self) -> None:
        with suppress(FileNotFoundError, IsADirectoryError, PermissionError), open(f"{self.base}/lock", "rb") as file:
            try:
                fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except OSError:
                raise ConfigError(f"a sheep is using {self.base}; stop it, or use 'dog cluster check'") from None

    def _read_base(self) -> None:
        self.problems += filter(None, (fault_of(self.base, name) for name in PARSERS))
        try:
            if (config := self.directory.read_config()) is not None:
                self.config, self.directory = config, StoreDirectory(self.base, mode_of_flags(config.flags))
            self.epoch = max(self.directory.epochs(), default=0)
        except ConfigError as error:
            self.problems.append(str(error).splitlines()[0])
        with suppress(ConfigError):  # ``fault_of`` has reported it
            if (stored := read_identity(self.base)) is not None and stored[0].ctime == self.ctime:
                self.host, self._records = stored
        if not self.ctime or not self.epoch or (self.host is not None and self.host.epoch > self.epoch):
            self.one_age = False
            if self.host is not None:
                self.problems.append(f"{self.base}/epoch has lost the node's last epoch")

    # ---- the disks

    def _recorded_disks(self) -> tuple[str, ...]:
        """``obj``, and the disks of the identity file that are still at their paths."""
        out = {disk.id for disk in self._records.values() if disk.out and disk.id}
        disks = [path for path in [os.path.realpath(f"{self.base}/obj")] if _label(path).id not in out]
        for path, disk in self._records.items():
            if not disk.out and _label(path).id == disk.id and disk.id not in (_label(one).id for one in disks):
                disks.append(path)
        return tuple(filter(may_exist, disks))

    def _compare_disks(self) -> None:
        """Checks the labels as the node's start does: each must have the recorded generation or the next one."""
        labels = {label.id: (path, label) for path in self.disks if (label := _label(path)).id}
        for path, disk in self._records.items():
            if disk.id not in labels:
                if not disk.out and disk.generation:
                    self.problems.append(f"the disk {path} is not there; name its directory: {self.base},DISK")
            elif not disk.out and labels[disk.id][1].generation - disk.generation in (0, 1):
                del labels[disk.id]
        for path, _ in labels.values() if self._records else ():
            self.problems.append(f"the disk {path} is older or newer than {self.base}, or was not in use there")
            self.logs_intact = self.one_age = False

    def _read_disk(self, disk: str, stored: StoppedDisk | None) -> None:
        store = self.store
        if stored is not None:
            for key, version in stored.versions():
                if version.staged is None:
                    store.add(key, version)
                elif not version.superseded:
                    store.spares.setdefault(key, {})[version.staged] = version
            self.problems += stored.problems
        elif has_packs(disk):
            raise ConfigError(f"{disk} has packs. {PACKS_MISSING}")
        for directory, _, names in os.walk(disk, onerror=self._unlisted):
            for name in sorted(names):
                status = os.stat(path := f"{directory}/{name}")
                version = ShardVersion(status.st_size, partial(_read_file, path))
                if (parsed := parse_file_name(name)) is None:
                    store.spare_files[status.st_ino] = version
                    continue
                key, epoch = parsed
                if epoch is None and store.exists(key):
                    continue  # as in the node, the packs win over a file that a conversion has left
                store.add(key, version._replace(stale=epoch))
                if epoch is None:
                    store.inodes[key] = status.st_ino

    def _unlisted(self, error: OSError) -> None:
        if os.path.basename(error.filename) != "lost+found":
            self.problems.append(f"{error.filename} cannot be read: {error.strerror}")

    # ---- the write logs

    def _replay_logs(self, journals: Sequence[str]) -> None:
        """Runs the node's replay on the overlay: first the log of small writes, and then the journal."""
        thin, shift = bool(self.config.flags & ClusterFlag.THIN), self.config.block_size_shift or DEFAULT_SHIFT
        for name in (SMALL_WRITES, JOURNAL):
            try:
                directory = self.base if name == SMALL_WRITES else self._journal_directory(journals)
                ends = LogEnds(directory, name, lambda: thin, self.base, in_use=name == SMALL_WRITES)
                journal_files.replay(
                    directory, cast(ObjectStore, self.store), block_size_shift=shift, name=name, left=self._left,
                    ends=ends, sparse=thin,
                )  # fmt: skip
            except (LogDamaged, SheepdogError) as error:
                self.problems.append(str(error))
                self.logs_intact = False
        if self.has_crashed and not self._generation:
            self.problems.append(f"{self.base} may lack writes that the node had not flushed when it crashed")
            self.logs_intact = False

    def _journal_directory(self, named: Sequence[str]) -> str:
        """:raises LogDamaged: the node has or may have used a journal that is not available."""
        base, logs = self.base, open_logs(self.base) or {}
        if named or left_journal(base):
            return named[0] if named else base
        advice = f"name its directory: {base},JOURNAL"
        if recorded := logs.get(JOURNAL) or logs.get(JOURNAL_PLACE):
            # The journal at that path belongs to the node's present state, which a copy of its directory is not.
            if left_journal(recorded) and self._is_in_place():
                return recorded
            raise LogDamaged(f"{base} lacks the writes of its journal, which was in {recorded}; {advice}")
        # A directory without a manifest shows a journal only by the record of a small-write log that is missing.
        may_have = may_exist(f"{base}/{SMALL_WRITES}{SUFFIX}") and not left_journal(base, SMALL_WRITES)
        if self.has_crashed and may_have and not may_exist(f"{base}/{MANIFEST}"):
            raise LogDamaged(f"{base} has no write log; if the node had a journal elsewhere, {advice}")
        return base

    def _is_in_place(self) -> bool:
        """Whether the disks are at the paths at which the node has used them."""
        used = {os.path.realpath(path) for path, disk in self._records.items() if not disk.out}
        return bool(used) and used.issuperset(os.path.realpath(disk) for disk in self.disks if _label(disk).id)

    # ---- reads

    def read(self, key: ShardKey, version: ShardVersion, offset: int, length: int) -> ShardContent:
        """As ``ShardVersion.read``, compared with the checksums."""
        content = version.read(offset, length)
        is_verified = bytes(trust == Trust.VERIFIED for trust in content.trust)
        if not self.logs_intact:
            content.limit(Trust.DOUBTFUL)
        if all(is_verified):
            return content  # the store has checksums of its own
        record = version.checksums() if version.checksums is not None and self._generation else None
        saved = unpack_saved(record, key, self._generation) or read_saved(
            self.base, key, version.stale, self._generation
        )
        if saved is None or len(saved.sums) != block_count(version.size):
            return content
        for block, (found, known) in enumerate(zip(_sums(content.data), saved.sums[offset >> 12 :], strict=False)):
            if known and content.trust[block] and not is_verified[block]:
                content.trust[block] = Trust.VERIFIED if (found or 1) == known else Trust.UNREADABLE
        return content


def _sums(data: bytearray) -> Iterator[int]:
    whole = len(data) - len(data) % BLOCK_BYTES
    yield from sums_of(memoryview(data)[:whole])
    if whole < len(data):
        yield sum_of(data[whole:])


def _is_disk(path: str) -> bool:
    return any(may_exist(f"{path}/{name}") for name in (PACKS, LABEL_FILE, ".stale"))


def _label(path: str) -> Label:
    """The label of the disk. Its id is empty if the disk has no label."""
    with suppress(OSError):
        if (label := read_label(path)) is not None:
            return label
    return Label("", 0)


def _read_file(path: str, offset: int, length: int) -> ShardContent:
    content = ShardContent.zeros(length, Trust.UNCHECKED)
    content.read_file(path, offset, 0, len(content.trust))
    return content
