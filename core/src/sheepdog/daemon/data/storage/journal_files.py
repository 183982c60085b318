"""Creates, appends to, empties, replays and removes the two files of a write journal.

Each has half of the journal's size. One is appended to while the other is empty or being emptied. Names, sizes and the
layout of entries are those of the original (docs/reference/on-disk.md#journal), so each program replays the other's
journal. A file is emptied by overwriting its used part with zeros, instead of creating it again. Its blocks stay
allocated, so an append has to flush only its own bytes. In a log that the original never replays, only the first entry
is overwritten. The rest then belongs to an earlier *use* of the file, and each entry names its use.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import struct
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import takewhile

from sheepdog.contracts.store import ObjectStore, ShardKey, Staged
from sheepdog.daemon.data.storage.direct_appends import PAGE_BYTES, DirectAppender
from sheepdog.daemon.data.storage.log_ends import LogDamaged, LogEnds
from sheepdog.daemon.data.storage.undo_memory import CodedChange, UndoMemory
from sheepdog.errors import (
    ConfigError,
    InvalidParameters,
    ObjectNotFound,
    ProtocolError,
    StoreDamaged,
    StoreDeviceError,
    StoreError,
    StoreFull,
)
from sheepdog.file_reads import FileContent, read_content
from sheepdog.model.ids import inode_oid, is_sparse, object_bytes, vid_of
from sheepdog.model.inode import InodeHeader
from sheepdog.model.journal_entry import (
    REPLICA,
    UNIT_BYTES,
    JournalEntry,
    JournalKind,
    PlacedEntry,
    begins_entry,
    has_one_wrong_bit,
    scan,
)
from sheepdog.model.plural import plural
from sheepdog.toolkit.directories import path_exists, remove_path, sync_directory
from sheepdog.toolkit.file_access import inaccessible, is_inaccessible

logger = logging.getLogger(__name__)

FILE_MODE = 0o644
VECTOR_MAX = 1024  # buffers of one writev, IOV_MAX
ZEROS = bytes(1 << 20)
AHEAD_BYTES = len(ZEROS)
TAIL_ENTRIES = 128  # at the end of the small-write log, which may stand in for their objects' marks
HEADER_PART_BYTES = 572  # the beginning of an inode, up to the field with its block size


JOURNAL = "journal_file"  # the original's name for the files
SMALL_WRITES = "strip_log"  # the log of erasure-coded shards, and of small writes to replicas
_DISCARD = (
    "To give up this node's newest writes, move the files journal_file[01] and strip_log[01] away. Start the other "
    "nodes first, and wait until the cluster runs without this one, so that their replicas count"
)


def file_paths(directory: str, name: str = JOURNAL) -> tuple[str, str]:
    """Where the two files of a journal in this directory are."""
    return os.path.join(directory, f"{name}0"), os.path.join(directory, f"{name}1")


def left_journal(directory: str, name: str = JOURNAL) -> bool:
    """Whether an earlier run has left a journal in this directory. If the disk fails, it may have."""
    try:
        return any(map(path_exists, file_paths(directory, name)))
    except OSError as error:
        return not is_inaccessible(error)


@dataclass(slots=True)
class Left:
    """The state that a replay finds in a journal, besides the changes that it applies.

    :param first: the number of the file to overwrite first, because the other one has all of its undo state.
    :param number: of the last entry.
    :param tail: the objects of the last ``TAIL_ENTRIES`` entries that change a replica.
    """

    first: int = 0
    number: int = 0
    tail: set[int] = field(default_factory=set)
    undo: UndoMemory = field(default_factory=UndoMemory)


class JournalFile:
    """One of the two files. Not thread-safe."""

    def __init__(self, path: str, size_bytes: int, *, synced: bool = True, zeroed: bool = True) -> None:
        """Creates the file, empty and with all its space.

        :param synced: appends reach stable storage, and not only the page cache.
        :param zeroed: ``clear`` erases all entries, for a reader that does not know ``use``.
        :raises ConfigError: the directory is missing, there is no space, or another sheep uses the file.
        """
        self.path = path
        self.size_bytes = self._usual_bytes = size_bytes
        self._synced = synced
        self._zeroed = zeroed
        self.use = 1  # counts how often it was emptied
        self.end = 0  # of what was written
        self._allocated = 0  # up to here the blocks were written once
        self.last_number = 0  # of the last entry in it
        self.keys: set[ShardKey] = set()  # shards whose files are not flushed since an entry was written here
        try:
            flags = os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | (os.O_DSYNC if synced else 0)
            self._fd = os.open(path, flags, FILE_MODE)
        except OSError as error:
            raise ConfigError(f"cannot open the journal file {path} ({error.strerror})") from error
        try:
            _lock(self._fd, path)  # for as long as it is open
        except ConfigError:
            os.close(self._fd)
            raise
        try:
            os.ftruncate(self._fd, 0)
            os.posix_fallocate(self._fd, 0, size_bytes)
            os.fsync(self._fd)
            sync_directory(os.path.dirname(path))
        except OSError as error:
            os.close(self._fd)
            with suppress(OSError):
                os.unlink(path)  # frees the space that was allocated
            raise ConfigError(
                f"cannot reserve {size_bytes} bytes for the journal file {path} ({error.strerror})"
            ) from error
        self._direct = DirectAppender.of(self._fd) if synced and not zeroed and not size_bytes % PAGE_BYTES else None

    def room_for(self, length: int) -> bool:
        """Whether ``length`` more bytes fit into the file."""
        return self.end + length <= self.size_bytes

    def grow(self, size_bytes: int) -> bool:
        """Enlarges the file to ``size_bytes`` until it is emptied. Returns False if the disk has no space."""
        if size_bytes > self.size_bytes:
            try:
                os.posix_fallocate(self._fd, 0, size_bytes)
            except OSError as error:
                logger.warning("journal: no space for %d bytes in %s: %s", size_bytes, self.path, error.strerror)
                return False
            self.size_bytes = size_bytes
        return True

    def append(self, buffers: Sequence[bytes | bytearray | memoryview], length: int) -> None:
        """Appends the buffers, which have ``length`` bytes in all. They are durable if the file is ``synced``.

        :raises OSError: they may have been written in part.
        """
        end = self.end + length
        ahead = self._ahead(end)
        assert sum(map(len, buffers)) == length, f"{sum(map(len, buffers))} bytes of journal instead of {length}"
        if ahead:
            buffers = (*buffers, memoryview(ZEROS)[:ahead])
        if self._direct is None:
            self._write_buffered(buffers)
        else:
            self._direct.append(self.end, buffers, keep=length)
        self.end = end
        self._allocated = max(self._allocated, end + ahead)

    def _write_buffered(self, buffers: Sequence[bytes | bytearray | memoryview]) -> None:
        at = self.end
        for first in range(0, len(buffers), VECTOR_MAX):
            part = buffers[first : first + VECTOR_MAX]
            left = sum(map(len, part))
            while left:
                written = os.pwritev(self._fd, part, at)
                at += written
                left -= written
                if left:
                    part = [memoryview(b"".join(part))[written:]]

    def _ahead(self, end: int) -> int:
        """The number of zeros to write after an append that ends at ``end``.

        The file system marks preallocated space as unwritten, and the first write to it changes that mark. The flush
        then has to commit the file system's journal too, which doubles its cost. So such a write is padded with many
        zeros, and most appends change only their own bytes.
        """
        if not self._synced or end <= self._allocated:
            return 0
        return min(AHEAD_BYTES, self.size_bytes - end)

    def clear(self) -> None:
        """Empties the file. All its entries must have been applied.

        The first entry is erased first, because without it no other counts. In any other order, a crash could leave an
        old entry for some bytes without the newer one.
        """
        if self.end:
            fd = os.open(self.path, os.O_WRONLY | os.O_CLOEXEC)  # without O_DSYNC, which would flush each piece
            try:
                self._zero(fd, 0, min(UNIT_BYTES, self.end))
                if self._zeroed and self.end > UNIT_BYTES:
                    self._zero(fd, UNIT_BYTES, self.end)
                if self.size_bytes > self._usual_bytes:
                    os.ftruncate(fd, self._usual_bytes)
                    self.size_bytes = self._usual_bytes
                    self._allocated = min(self._allocated, self.size_bytes)
            finally:
                os.close(fd)
        self.use += 1
        self.end = 0
        self.keys = set()

    def _zero(self, fd: int, start: int, end: int) -> None:
        while start < end:
            start += os.pwrite(fd, memoryview(ZEROS)[: end - start], start)
        if self._synced:
            os.fdatasync(fd)

    def close(self) -> None:
        os.close(self._fd)

    def remove(self) -> None:
        """Closes the file, and removes it durably."""
        self.close()
        remove_path(self.path)
        sync_directory(os.path.dirname(self.path))


def _lock(fd: int, path: str) -> None:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        raise ConfigError(
            f"the journal file {path} is used by another sheep; give each sheep a directory of its own"
        ) from error


def refuse_if_used(directory: str) -> None:
    """Checks that no running sheep has its journal in this directory.

    :raises ConfigError: one has.
    """
    for path in file_paths(directory):
        try:
            fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
        except OSError:
            continue  # the file is absent, or the next open reports the error
        try:
            _lock(fd, path)
        finally:
            os.close(fd)


# ---- replay


def replay(
    directory: str,
    store: ObjectStore,
    *,
    block_size_shift: int,
    name: str = JOURNAL,
    left: Left | None = None,
    ends: LogEnds | None = None,
    sparse: bool = False,
    needs_all_disks: bool = False,
) -> int:
    """Applies the journal in ``directory`` durably to the store, and returns the number of applied entries.

    The older file comes first. Entries that are truncated or fail their checksum are skipped. The replay is idempotent,
    and does not change the files.

    :param block_size_shift: for volumes whose inode names none. The original does not log the size of a new object.
    :param left: receives the state that the next journal needs.
    :param sparse: all shards are created sparse, as in a thin cluster.
    :param needs_all_disks: a disk that fails may be used again, so its entries must not be skipped.
    :raises ConfigError: the journal cannot be read, or the disks have no space for it.
    :raises StoreError: one of several disks has failed, and all are needed.
    :raises LogDamaged: as ``read_entries``.
    """
    entries = read_entries(directory, name, ends, left)
    if not entries:
        return 0
    try:
        return _replay_entries(entries, _Replay(store, block_size_shift, sparse, needs_all_disks), left)
    except (struct.error, InvalidParameters, ProtocolError) as error:
        raise ConfigError(f"the journal in {directory} has an invalid entry ({error}). {_DISCARD}") from error


def apply(entries: list[JournalEntry], store: ObjectStore) -> None:
    """As ``replay``, for entries that were read earlier, and the store of a thin node.

    :raises SheepdogError: some may not be applied.
    """
    _Replay(store, 0, sparse=True, needs_all_disks=True).run(entries)


def remove_replayed(directory: str, name: str, left: Left) -> None:
    """Removes both files, the older one first: a replay of it alone would undo the changes of the newer one.

    :raises ConfigError: the disk fails.
    """
    paths = file_paths(directory, name)
    for path in (paths[left.first], paths[1 - left.first]):
        try:
            if path_exists(path):
                os.unlink(path)
                sync_directory(directory)
        except OSError as error:
            raise ConfigError(f"cannot remove the journal file {path} ({error.strerror})") from error


def read_entries(directory: str, name: str, ends: LogEnds | None, left: Left | None = None) -> list[JournalEntry]:
    """The entries that a replay applies, in order.

    :raises ConfigError: a file is inaccessible, or it cannot be read and the store is not thin.
    :raises LogDamaged: the store is thin, and the files lack entries.
    """
    files = []
    for place, path in enumerate(file_paths(directory, name)):
        placed: list[PlacedEntry] = []
        modified_ns = 0
        try:
            modified_ns, content = os.stat(path).st_mtime_ns, read_content(path)
            placed = _in_use(list(scan(content.data)))
            _check_end(path, content, placed, ends)
        except FileNotFoundError:
            pass
        except OSError as error:
            if is_inaccessible(error):
                raise inaccessible(error, path) from error
            if ends is not None and ends.wanted():
                raise LogDamaged(f"{path} cannot be read: {error.strerror}") from error
            raise ConfigError(f"cannot read the journal file {path} ({error.strerror})") from error
        if (ends is None or ends.counts(place, path, placed)) and placed:
            files.append((placed[0].entry.number, modified_ns, [one.entry for one in placed], place))
    if all(file[0] for file in files):
        files.sort(key=lambda file: file[0])
    else:
        files.sort(key=lambda file: file[1])
    if left is not None and files:
        left.first = files[0][3] if len(files) > 1 else 1 - files[0][3]
    return [entry for file in files for entry in file[2]]


def _replay_entries(entries: list[JournalEntry], replay: _Replay, left: Left | None) -> int:
    if left is not None:
        left.number = max(left.number, *(entry.number for entry in entries), 0)
        for entry in entries:
            left.undo.take(entry)
        left.tail |= {one.oid for one in entries[-TAIL_ENTRIES:] if one.kind in _REPLAYED and one.index == REPLICA}
        left.undo.drop_complete_exchanges()  # their files may have got other contents since
    records = left.undo.records.values() if left is not None else ()
    kept = [(record.key, record.exchange.old) for record in records if record.exchange is not None]
    return replay.run(entries, kept)


def _check_end(path: str, content: FileContent, placed: Sequence[PlacedEntry], ends: LogEnds | None) -> None:
    """Examines the place behind the consecutive intact entries, for which the record of the ends may not vouch.

    :raises LogDamaged: an entry there has a wrong bit.
    :raises OSError: an unreadable block may hide one.
    """
    at = 0
    for one in placed:
        at += len(one.entry) if one.at == at else 0
    length = begins_entry(content.data, at, placed[0].entry.use if placed else None)
    if content.lacks(at, at + max(length, UNIT_BYTES)):
        raise OSError(errno.EIO, os.strerror(errno.EIO))
    if length and ends is not None and ends.wanted():
        if has_one_wrong_bit(content.data, at):
            raise LogDamaged(f"{path} has a corrupt entry")
        ends.is_torn = True


def _in_use(placed: Sequence[PlacedEntry]) -> list[PlacedEntry]:
    """The entries of a file that were added since it was last emptied."""
    if not placed or (placed[0].at and placed[0].entry.checked):
        return []  # it was being emptied, or its first entry was truncated
    use = placed[0].entry.use
    return list(takewhile(lambda one: one.entry.use == use, placed))


_REPLACED = frozenset({JournalKind.FORGET, JournalKind.REMOVE})
_REPLAYED = frozenset({JournalKind.STORE, JournalKind.REMOVE, JournalKind.UNDO, JournalKind.SHARE})


class _Replay:
    """Applies entries to a store."""

    def __init__(self, store: ObjectStore, block_size_shift: int, sparse: bool, needs_all_disks: bool) -> None:
        self._store = store
        self._needs_all_disks = needs_all_disks
        self._shift = block_size_shift
        self._ec_indexes: dict[int, int] = {}
        self._missing = 0
        self._doubted: set[tuple[ShardKey, int]] = set()  # the changes that are to be rolled back, with their numbers
        self._sparse = sparse

    def run(self, entries: Sequence[JournalEntry], kept: Iterable[tuple[ShardKey, int]] = ()) -> int:
        """Applies the entries in their order.

        :param kept: old contents that a later rollback may need.
        """
        if any(not entry.checked for entry in entries):
            # The original does not log the shard index. A node has only one shard of each object.
            self._ec_indexes = {key.oid: key.index for key in self._store.keys() if key.index != REPLICA}  # noqa: SIM118
        begin: dict[ShardKey, int] = {}
        exchanges: dict[ShardKey, tuple[int, Staged]] = {}
        for position, entry in enumerate(entries):
            key = self._key(entry)
            if entry.kind is JournalKind.FORGET:
                begin[key] = position
            elif entry.kind is JournalKind.DONE and entry.create:
                self._doubted.add((key, entry.offset))
            if entry.kind in _REPLACED or (entry.kind is JournalKind.STORE and entry.create):
                exchanges.pop(key, None)  # this entry supersedes the exchange
            elif entry.kind is JournalKind.UNDO:
                staged = CodedChange.unpack(key, entry.data).staged
                if staged is not None:
                    exchanges.pop(key, None)
                    exchanges[key] = position, staged
        for key, (position, _) in exchanges.items():
            begin[key] = max(position, begin.get(key, -1))  # the exchange supersedes earlier entries
        touched: dict[ShardKey, None] = dict.fromkeys(
            self._exchange([staged for _, staged in exchanges.values()], kept)
        )
        applied = 0
        for position, entry in enumerate(entries):
            if entry.kind not in _REPLAYED:
                continue
            key = self._key(entry)
            if position <= begin.get(key, -1):
                continue
            try:
                self._apply(key, entry)
            except ObjectNotFound:
                self._missing += 1  # the shard was marked stale or removed later
                continue
            except StoreFull as error:
                raise ConfigError(
                    f"no space to replay the journal ({error}); free some, or start with -j ...,skip to discard it"
                ) from error
            except StoreDeviceError as error:
                self._refuse_if_needed(error)
                logger.error("journal: %s", error)
                continue
            touched[key] = None
            applied += 1
        self._flush(list(touched))
        logger.info("journal: replayed %d of %s", applied, plural(len(entries), "entry"))
        return applied

    def _exchange(self, exchanges: Sequence[Staged], kept: Iterable[tuple[ShardKey, int]]) -> list[ShardKey]:
        try:
            return self._store.finish_exchanges(exchanges, kept)
        except StoreDamaged:
            raise
        except StoreError as error:
            if self._needs_all_disks and isinstance(error, StoreDeviceError):
                raise
            logger.error("journal: %s", error)
            return []

    def _refuse_if_needed(self, error: StoreError) -> None:
        """Raises if the node cannot do without the failing disk, for which only the journal has the writes."""
        if len(self._store.weights()) == 1:
            raise ConfigError(
                f"cannot replay the journal: {error}\ncheck the file system of the disk and start again. {_DISCARD}"
            ) from error
        if self._needs_all_disks:
            raise error

    def _flush(self, keys: list[ShardKey]) -> None:
        try:
            self._store.sync(keys)
        except StoreDamaged:
            raise
        except StoreError as error:
            self._refuse_if_needed(error)
            logger.error("journal: %s", error)
            for key in keys:  # flushes at least the shards on the other disks
                with suppress(StoreError):
                    self._store.sync([key])

    def _key(self, entry: JournalEntry) -> ShardKey:
        if entry.checked:
            return ShardKey(entry.oid, entry.index)
        return ShardKey(entry.oid, self._ec_indexes.get(entry.oid, REPLICA))

    def _apply(self, key: ShardKey, entry: JournalEntry) -> None:
        store = self._store
        if entry.kind is JournalKind.REMOVE:
            store.remove(key)
        elif entry.kind is JournalKind.UNDO:
            change = CodedChange.unpack(key, entry.data)
            for offset, data in () if (key, change.record.number) in self._doubted else change.pieces:
                store.write(key, data, offset_bytes=offset, durable=False)
        elif entry.kind is JournalKind.SHARE:
            self._share(key, ShardKey(entry.offset))
        elif not entry.create:
            store.write(key, entry.data, offset_bytes=entry.offset, durable=False)
        else:
            size = max(self._size(key, entry), entry.offset + len(entry.data))
            sparse = self._sparse or is_sparse(key.oid)
            store.create(key, entry.data, offset_bytes=entry.offset, size_bytes=size, sparse=sparse, durable=False)

    def _share(self, key: ShardKey, source: ShardKey) -> None:
        """Replays the creation of a replica that shares the blocks of another one.

        A disk commits its changes in order. If it lacks the new replica, the source has therefore not changed since.
        """
        if not self._store.exists(key):
            incoming = self._store.receive(key, self._store.size(source), sparse=True)
            try:
                if incoming.take(source):
                    incoming.finish(durable=False)
            finally:
                incoming.discard()

    def _size(self, key: ShardKey, entry: JournalEntry) -> int:
        if entry.checked:
            return entry.size_bytes
        try:
            return self._store.size(key)
        except ObjectNotFound:
            return object_bytes(key.oid, self._volume_shift(key.oid))

    def _volume_shift(self, oid: int) -> int:
        buffer = bytearray(HEADER_PART_BYTES)
        try:
            self._store.read_into(ShardKey(inode_oid(vid_of(oid))), memoryview(buffer), offset_bytes=0)
        except StoreError:
            return self._shift
        return InodeHeader.unpack(buffer).block_size_shift or self._shift
