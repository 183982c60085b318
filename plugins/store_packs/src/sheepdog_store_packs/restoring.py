"""Opens the files of one disk, restores from its log what a crash has left, and closes them.

While a node uses the disk, the index has a format number that says so. A clean stop empties the log and restores the
number. It also writes the count of commits into an attribute of the disk. If the count does not fit at the next start,
another program may have changed blocks without their checksums, and the node discards the side files.
"""

from __future__ import annotations

import logging
import os
import re
from array import array
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from sheepdog.api import (
    ConfigError,
    Disk,
    LoggedWrite,
    Reserve,
    StoreDamaged,
    StoreError,
    StoreFull,
    StoreOptions,
    boot_id,
    check_access,
    file_io,
    inaccessible,
    is_directory,
    is_full,
    is_inaccessible,
    may_exist,
)
from sheepdog_store_packs import kept_writes, log_format, replay, salvage
from sheepdog_store_packs.alarm import Alarm
from sheepdog_store_packs.blocks import Blocks
from sheepdog_store_packs.changes import Batch, BlockChange, Kind
from sheepdog_store_packs.commits import LoggedDisk
from sheepdog_store_packs.constants import DIRECTORY_MODE, PACKS, block_count
from sheepdog_store_packs.edges import saved_checksums
from sheepdog_store_packs.files import PackFiles, Unreadable
from sheepdog_store_packs.index import FILE, Index
from sheepdog_store_packs.kept_writes import KeptWrites
from sheepdog_store_packs.layout import Layout, runs_of
from sheepdog_store_packs.log import WriteLog
from sheepdog_store_packs.log_format import Header, LogContent, Record
from sheepdog_store_packs.records import FORMAT, FORMAT_IN_USE

logger = logging.getLogger(__name__)

HAD_PACKS = "user.sheepdog.packs"  # an attribute of the disk's directory, which outlasts the packs
IN_USE = b"in use"  # its value while the log may have records
OWN_FILES = re.compile(r"[0-9a-f]{8}\.(pack|sums)|(index|sums)\.db(-wal)?|(sums|log)\.end|log", re.ASCII)


class NoSpaceToOpen(ConfigError):
    """The disk is too full for the files that the store needs. The message says how much to free."""


def has_packs(disk: Disk) -> bool:
    """:raises StoreError: the disk cannot tell."""
    try:
        return is_directory(os.path.join(disk.path, PACKS))
    except OSError as error:
        raise disk.trouble(error, f"opening {disk.path}/{PACKS}") from error


def attribute_of(path: str) -> bytes | None:
    """The value of ``HAD_PACKS``; ``None`` if the disk has not had packs."""
    with suppress(OSError):
        return os.getxattr(path, HAD_PACKS)
    return None


def forget_packs(path: str) -> None:
    """Removes the attribute ``HAD_PACKS`` from a disk that was emptied on purpose."""
    with suppress(OSError):
        os.removexattr(path, HAD_PACKS)


def _check_access(directory: str) -> None:
    """:raises ConfigError: access to a file is denied, which the node would otherwise mistake for damage."""
    check_access([directory], os.O_RDONLY)
    with suppress(OSError):
        names = [name for name in sorted(os.listdir(directory)) if OWN_FILES.fullmatch(name)]
        check_access(os.path.join(directory, name) for name in names)


def examine_log(
    directory: str, index_format: int, commits: int, *, with_earlier: bool = False
) -> tuple[LogContent, bool]:
    """What the next start has to replay, and whether the side files are valid. Changes nothing.

    :raises OSError: as ``read_log``.
    """
    attribute, left = (
        attribute_of(os.path.dirname(directory)),
        log_format.read_log(directory, with_earlier=with_earlier),
    )
    has_stopped = attribute == b"%d" % commits
    is_needed = (attribute == IN_USE and left.records) or (left.is_outdated and attribute and not has_stopped)
    if index_format != FORMAT_IN_USE and not is_needed:
        return LogContent(None if left.records or left.is_outdated else left.header), has_stopped
    if left.header is not None and left.header.boot not in (b"", boot_id().encode()):
        return LogContent(), False  # the machine went down while the node ran without flushing
    if left.header is not None and left.header.commits > commits and not left.damage:
        return left._replace(damage=f"{directory}/{FILE} is older than the log"), True
    return left, True


class OpenedDisk(LoggedDisk):
    """The part of ``PackDisk`` that opens and closes it."""

    def __init__(self, disk: Disk, options: StoreOptions) -> None:
        """Opens or creates the packs of the disk. Damage leaves the alarm raised.

        :raises StoreError: the disk cannot be used.
        :raises ConfigError: a file is inaccessible, the index has a newer format, or there is no space to start. Also
            as ``StoreOptions.before_loss``.
        """
        super().__init__(disk, durable=options.durable)
        self._options = options
        self._boot = b"" if options.durable else boot_id().encode()
        self.is_importing = False
        """The side files may lack checksums that are saved elsewhere (``edges.importing``)."""
        self.unmarked: set[int] = set()
        """As in ``ChecksummedStore``."""
        self.last_writes: dict[int, list[LoggedWrite]] = {}
        """As in ``ChecksummedStore.take_last_writes``."""
        self._cannot_keep = False
        disk.check()
        _check_access(self.directory)
        try:
            self._open(verify=False)
        except StoreDamaged:
            fault, self.alarm = self.alarm.about_index.partition(" is damaged: ")[2], Alarm()
            self._open(verify=True, fault=fault)
        self._options = replace(options, before_loss=None, log_torn=None)
        self.index.reserve.fill()

    def _open(self, *, verify: bool, fault: str = "") -> None:
        disk, directory = self.disk, self.directory
        try:
            os.makedirs(directory, DIRECTORY_MODE, exist_ok=True)
            expected = attribute_of(disk.path) is not None
            prepare = partial(
                salvage.prepare,
                directory,
                expected=expected,
                verify=verify,
                fault=fault,
                before_loss=self._options.before_loss,
            )
            self.verified = Reserve(directory).use(prepare)
            """The whole index has been verified since the start."""
            file_io.sync_directory(directory)
            file_io.sync_directory(disk.path)
        except OSError as error:
            if is_full(error) and may_exist(path := os.path.join(directory, FILE)):
                raise NoSpaceToOpen(f"no space to rewrite {path}; free as much space as that file takes") from error
            if is_inaccessible(error) and not is_full(error) and may_exist(os.path.join(directory, FILE)):
                raise inaccessible(error, error.filename or directory) from error
            raise disk.trouble(error, f"opening {directory}") from error
        self.index = Index(disk, directory, self.alarm, durable=self.durable)
        try:
            self._load()
        except BaseException as error:
            has_shards = isinstance(error, StoreFull) and not self.index.is_empty()
            self.index.close()
            for name in vars(self).keys() & {"files", "log"}:  # as far as they were opened
                vars(self).pop(name).close()
            if has_shards:
                raise NoSpaceToOpen(f"{error}; free at least 1 MiB there") from error
            raise

    def _load(self) -> None:
        """Reads the state of the disk from its index and its log."""
        self._reset()
        self.table.clear()
        self._state = state = self.index.state()
        self.frozen = self.index.frozen()
        """The families whose blocks must not be freed, because the index has lost rows of them."""
        try:
            left, has_checksums = examine_log(
                self.directory, self.index.format(), state.commits, with_earlier=self._options.has_marks
            )
            self.last_writes = replay.last_writes(left.earlier, left.records)
            if left.is_torn and not left.damage and self._options.log_torn is not None:
                self._options.log_torn()
            if left.damage:
                if self._options.before_loss is not None:
                    self._options.before_loss(left.damage)
                logger.error("%s; the node replays only the data that is left, and other hosts repair it", left.damage)
                salvage.keep_log(self.directory, left.damage, [f"{self.directory}/{log_format.FILE}"])
            elif left.records:  # the replay frees blocks, and a killed process may not have flushed its last record
                with file_io.opened(f"{self.directory}/{log_format.FILE}", os.O_RDONLY) as fd:
                    os.fsync(fd)
            rows = self._restore_rows(Batch() if left.damage else replay.rows_of(left.records))
            self._open_checksums(left.header, valid=has_checksums)
            self._restore_blocks(left.records, rows, frees=not left.damage)
            self._open_log(left)
            self._find_kept_writes(is_start=not self._stopped and left.header is not None and not left.damage)
        except OSError as error:
            raise self.disk.trouble(error, f"opening {self.directory}") from error
        if left.records:
            logger.info("journal: replayed %d records of %s", len(left.records), self.log.path)
        with suppress(StoreDamaged), self.without_appends():
            self._apply()
            if left.header is not None and left.header.boot and left.records and self.durable:
                self.forget_checksums()  # the previous process has flushed neither them nor the data
            elif left.damage:
                self.checkpoint()

    def _restore_rows(self, rows: Batch) -> Batch:
        """Opens the packs, and makes the logged rows pending. Returns them as they were given."""
        index, pending = self.index, self.pending
        known, end = index.packs(), max(rows.end, self._state.end)
        self.files = files = PackFiles(
            self.disk, self.directory, self.alarm, self._state._replace(end=end), known, direct=self._options.direct_io
        )
        self.blocks = Blocks(files)
        self._lengths = {pack: one.length for pack, one in known.items()}
        used = {at >> 32 for at, slot in rows.slots.items() if slot is not None}
        used |= set(filter(index.pack_in_use, {*rows.packs, *(at >> 32 for at in rows.slots)} - used))
        slots = {at: slot for at, slot in rows.slots.items() if at >> 32 in used}
        lengths = {pack: length for pack, length in rows.packs.items() if pack in used}
        pending.logged = Batch(dict(rows.shards), slots, dict(rows.due), lengths, end)
        pending.shards = {name: None if row is None else Layout.of(row) for name, row in rows.shards.items()}
        pending.slots = dict(slots)
        self._remove_if_empty(set(known))
        files.check()
        for pack, length in sorted(lengths.items()):
            files.restore(pack, length)
        files.remove_uncommitted(self._state, end)
        return rows

    def _open_checksums(self, header: Header | None, *, valid: bool) -> None:
        side, packs, has_shards = self.files.side, self.files.packs, not self.index.is_empty()
        # A pack that is missing or unreadable may return, and nothing could tell its bad blocks without its checksums.
        kept = {pack for pack in side.numbers() if valid and (pack in packs or may_exist(self.files.path(pack)))}
        side.remove_all([pack for pack in side.numbers() if pack not in kept])
        side.check(packs)
        complete = side.covers({pack: one.length for pack, one in packs.items()})
        self._unknown = not complete or (bool(packs) and (header is None or header.unknown))
        self._doubts = self.doubts
        committed = {pack: length for pack, length in self._lengths.items() if may_exist(self.files.path(pack))}
        if not valid and has_shards:
            saved_checksums.remove_unless_current(self.directory)
            for pack, length in committed.items():  # from now on, a missing side file is a lost one
                side.reserve(pack, length)
            side.flush()
        was_importing = header is not None and header.importing and side.covers(committed)
        self.is_importing = was_importing if valid else has_shards
        if not self.is_importing:
            saved_checksums.remove_database(self.directory)

    def _restore_blocks(self, records: Sequence[Record], rows: Batch, *, frees: bool) -> None:
        files, blocks = self.files, self.blocks
        outcome, holes = replay.blocks_of(records, rows, self._stored), list[tuple[int, int]]()
        if outcome.is_torn and self._options.log_torn is not None:
            self._options.log_torn()
        for at, slot in outcome.slots.items():
            if not files.has_slot(at):
                continue
            holes += ((at + (first << 12), end - first << 12) for first, end in runs_of(slot.punched))
            blocks.set_sums(at, slot.sums.items(), len(slot.sums))
            blocks.note(array("I", slot.sums.values()))
            for block, data in sorted(slot.data.items()):
                sums = array("I", (slot.sums[block],))
                self._unapplied.append(BlockChange(Kind.DATA, 0, at, block, len(data), sums, data, held=True))
                blocks.add(self._unapplied[-1])
        for at, length in (*outcome.freed.items(), *holes) if frees else ():
            if files.has_slot(at):
                with suppress(StoreFull):
                    files.punch(at, length)
        if self.durable:  # a killed process may have left their data in the page cache
            with suppress(StoreDamaged):
                files.flush({intent.slot >> 32 for intent in outcome.interrupted})
        self.add_changes((one for one in replay.outcomes(outcome) if files.has_slot(one.slot)), flushed=True)
        self.unmarked = replay.unmarked(records) | {intent.oid for intent in outcome.interrupted}

    def _stored(self, address: int, length: int) -> tuple[memoryview, array[int]]:
        content = memoryview(bytearray(length))
        if self.files.has_slot(address):
            with suppress(StoreDamaged):
                try:
                    self.files.read(address, content)
                except Unreadable:
                    self.files.read_blocks(address, content)
        sums = self.files.side.read(address, block_count(length))
        assert sums is not None, "a read that waits has a result"
        return content, sums

    def _open_log(self, left: LogContent) -> None:
        if left.header is not None and left.records and not left.damage:
            self.log = WriteLog(self.directory, self._header(left.header), left)
            self._applied = self.log.beginning
        else:
            self._create_log(None if left.damage else left.header)
        self.index.set_format(FORMAT_IN_USE)  # first, or a crash would leave an attribute that voids the side files
        self._set_attribute(IN_USE)

    def _create_log(self, former: Header | None) -> None:
        """:param former: the header of the present log, if that is intact and empty."""
        self.log = WriteLog(self.directory, self._header(former or Header.new()), None)
        self._applied = self.log.position

    def _set_attribute(self, value: bytes) -> bool:
        with suppress(OSError):
            os.setxattr(self.disk.path, HAD_PACKS, value)
            file_io.sync_directory(self.disk.path)
            return True
        return False

    def _header(self, former: Header) -> Header:
        return former._replace(
            commits=self._state.commits if self.durable else 0,
            unknown=self.may_lack_checksums,
            importing=self.is_importing,
            boot=self._boot,
        )

    def renew_log(self) -> None:
        """Begins a new log if its files are gone, or if there is space for a larger one now."""
        try:
            if self.log.needs_renewal:
                with self._appending, self._checkpointing:
                    self.checkpoint()
                    if self.log.is_empty:
                        self._create_log(self.log.header)
        except OSError as error:
            raise self._log_trouble(error) from error

    # ---- the writes of write-back volumes

    def _find_kept_writes(self, *, is_start: bool) -> None:
        """:param is_start: the log is as the former process has left it, and ``PackedStore`` repeats those writes."""
        self._kept_path = kept_writes.path_for(self.directory)
        self.kept = KeptWrites.find(
            self._kept_path, self.log.header.salt if is_start else None, self.log.position.number
        )

    def begin_keeping(self) -> KeptWrites | None:
        """Creates ``kept`` if that is possible. It touches no disk. The caller holds the lock."""
        if not (self._cannot_keep or self._closed):
            try:
                self.kept = KeptWrites.create(self._kept_path, self.log.header.salt, self.log.position.number)
            except OSError as error:
                logger.warning(
                    "write-back volumes wait for the disk: cannot create %s: %s", self._kept_path, error.strerror
                )
                self._cannot_keep = True
        return self.kept

    def end_keeping(self, *, if_idle: bool) -> None:
        """Frees the memory of ``kept``. Without ``if_idle``, the log must have all changes."""
        with self._appending, self.lock:
            self._cannot_keep = False
            if self.kept is not None and (not if_idle or self.kept.is_idle()):
                self.kept.remove()
                self.kept = None

    # ---- unknown checksums

    @property
    def doubts(self) -> int:
        """Grows whenever a checksum becomes unknown."""
        return self.blocks.doubts + self.files.side.losses

    @property
    def may_lack_checksums(self) -> bool:
        return self._unknown or self.doubts != self._doubts

    def confirm_checksums(self, doubts: int) -> None:
        """Records that all shards had checksums when ``doubts`` had this value."""
        self._unknown, self._doubts = False, doubts

    def forget_checksums(self) -> None:
        """Makes all checksums unknown. No other thread may be using the disk."""
        self.seal()
        self.files.flush(list(self.files.packs))
        self._unknown = True
        self.end_import()
        self.checkpoint()
        self.files.side.remove_all(self.files.side.numbers())

    def end_import(self) -> None:
        """Makes the imported checksums durable, and removes the saved ones."""
        if self.is_importing:
            self.files.side.flush()
            self.is_importing = False
            try:
                saved_checksums.remove_database(self.directory)
            except OSError as error:
                raise self.disk.trouble(error, f"removing {saved_checksums.FILE}") from error

    # ---- the end

    def finish(self) -> None:
        """Empties the log at a clean stop."""
        with self.without_commits():
            self.index.check_files()  # the open connections may have the last copy of a deleted index
        with self._appending:
            self.seal()
            if not self.log.is_empty:
                raise StoreError(f"{self.log.path} keeps writes for which the disk has no space")
            self.end_keeping(if_idle=False)
            if self._set_attribute(b"%d" % self._state.commits):  # otherwise the next start would void the side files
                self.index.set_format(FORMAT)
            self._closed = True
            with suppress(OSError):
                self.log.shrink()

    def close(self) -> None:
        """Closes the disk, and drops the changes that are not logged."""
        self._closed = True
        with self._appending, self._checkpointing, self._committing:
            self.files.close()
            self.index.close()
            self.log.close()
