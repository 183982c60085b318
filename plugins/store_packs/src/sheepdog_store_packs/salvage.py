"""Makes the index of a disk usable: creates it, migrates it, or rewrites it without its damaged rows.

All three write a new database, which replaces the old one when it is complete. If rows may have been lost, the old one
is kept as ``damaged-N.db``, and ``damaged-N.txt`` says why. The families that have lost rows are *frozen*: none of
their blocks is freed. If no row can be trusted, the new index is empty and all packs are kept, unused.
"""

from __future__ import annotations

import errno
import logging
import mmap
import os
import re
import shutil
import sqlite3
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from itertools import count

from sheepdog.api import (
    ConfigError,
    Reserve,
    is_file,
    is_inaccessible,
    path_exists,
    remove_path,
    sync_directory,
)
from sheepdog_store_packs import inspection, log_format, records
from sheepdog_store_packs.constants import FILE_MODE
from sheepdog_store_packs.databases import full_as_oserror, open_database
from sheepdog_store_packs.index import FILE, LOG, SHARED_MEMORY, unreadable_file
from sheepdog_store_packs.inspection import ERRORS, Inspection
from sheepdog_store_packs.layout import Layout, lock_number
from sheepdog_store_packs.records import FORMAT_IN_USE, Pack, Slot, State
from sheepdog_store_packs.stamps import pack_numbers, read_stamp

logger = logging.getLogger(__name__)

VERIFIED_AT_START_BYTES = 32 << 20  # a larger index is verified in the background
SPARE_DESCRIPTORS, SPARE_BYTES = 8, 64 << 20  # more than SQLite needs to read an intact index
KEPT = re.compile(r"damaged-\d+\.(txt|db|db-wal|log[01])", re.ASCII)
OUTDATED = "outdated"  # an empty file, from the loss of a log until the node has marked its shards stale
_UNFINISHED, _FINISHED = "index.tmp", "index.new"


def prepare(
    directory: str, *, expected: bool, verify: bool, fault: str = "", before_loss: Callable[[str], None] | None = None
) -> bool:
    """Gives the directory a current index of the present format. Returns whether all of it has been verified.

    :param expected: the disk has had an index.
    :param verify: verifies a large index too.
    :param fault: what is known to be wrong with it. Reading may not reveal that.
    :param before_loss: as in ``StoreOptions``.
    :raises OSError: the disk fails, or has no space for a new index.
    :raises ConfigError: the index has a newer format.
    """
    path = os.path.join(directory, FILE)
    finish(directory)
    remove_path(path + SHARED_MEMORY)  # SQLite builds it again from the log
    if not path_exists(path, follow_symlinks=False):
        lost = expected or bool(pack_numbers(directory))
        rewrite(directory, None, f"{path} is missing" if lost else "")
        return True
    if not fault:
        with _inspected(path) as found:
            if found is not None and not why_unusable(directory, found) and found.checked:
                if not verify and os.path.getsize(path) > VERIFIED_AT_START_BYTES:
                    return False
                if not found.fault():
                    return True
    if (unreadable := unreadable_file(directory)) and before_loss is not None:
        before_loss(f"{unreadable} has blocks that cannot be read")
    for attempt in attempts(path):
        with attempt as found:
            why = why_unusable(directory, found)
            fault = fault or why
            if found is None or why:
                continue
            if found.checked and not fault and not (fault := found.fault()):
                return True
            if not fault:
                logger.info("adding checksums to %s", path)
            rewrite(directory, found, f"{path} is damaged: {fault}" if fault else "")
            break
    else:
        rewrite(directory, None, f"{path} is damaged: {fault}")
    return True


def is_outdated(directory: str) -> bool:
    """Whether it has the file ``OUTDATED``, or may have it."""
    try:
        return path_exists(os.path.join(directory, OUTDATED), follow_symlinks=False)
    except OSError:
        return True


def attempts(path: str) -> Iterator[AbstractContextManager[Inspection | None]]:
    """The ways to read the database, the most complete one first. The second one changes the write-ahead log."""
    yield _inspected(path)
    if repair_log(path + LOG):
        yield _inspected(path)
    yield _inspected(path, with_log=False)


@contextmanager
def _inspected(path: str, *, with_log: bool = True) -> Iterator[Inspection | None]:
    connection = found = None
    try:
        with suppress(*ERRORS), _raising_for_the_host(path):
            connection = inspection.connect(path, with_log=with_log)
            found = Inspection(connection)
        yield found
    finally:
        if connection is not None:
            connection.close()


@contextmanager
def _raising_for_the_host(path: str) -> Iterator[None]:
    """Raises OSError for a full disk, a foreign lock, or a lack of memory or descriptors, which are no damage."""
    try:
        with full_as_oserror(path):
            yield
    except sqlite3.OperationalError as error:
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        if code == sqlite3.SQLITE_BUSY:
            raise OSError(errno.EAGAIN, "another program has locked the index") from error
        if code == sqlite3.SQLITE_CANTOPEN and all(map(_is_no_obstacle, (path, path + LOG))):
            _check_host(path)
            raise OSError(errno.EACCES, f"SQLite says: {error}", path) from error
        raise


def _is_no_obstacle(path: str) -> bool:
    return is_file(path) or not path_exists(path, follow_symlinks=False)


def _check_host(path: str) -> None:
    """SQLite reports a lack of descriptors or memory as it reports damage, so this asks the host for both.

    :raises OSError: the host lacks them.
    """
    with ExitStack() as taken:
        for _ in range(SPARE_DESCRIPTORS):
            taken.callback(os.close, os.open(os.path.dirname(path), os.O_RDONLY | os.O_CLOEXEC))
        mmap.mmap(-1, SPARE_BYTES, flags=mmap.MAP_PRIVATE).close()


def why_unusable(directory: str, found: Inspection | None) -> str:
    """Why no row of the database can be trusted; empty if some can.

    :raises ConfigError: it has a newer format.
    """
    if found is not None and found.format > FORMAT_IN_USE:
        raise ConfigError(
            f"{directory}/{FILE} has format {found.format}, but this sheep knows only {FORMAT_IN_USE}; upgrade it. "
            "If no later release has used this disk, move that file away, and the other hosts rebuild the disk"
        )
    state = None if found is None else found.state()
    if found is None or state is None:
        return "it cannot be read"
    needed = inspection.commits_needed(directory, found.packs(directory))
    return "it is older than the packs" if state.commits < needed else ""


def repair_log(path: str) -> bool:
    """Gives the frames of a write-ahead log the checksums that SQLite expects. Returns whether any was wrong.

    SQLite silently ignores everything from the first wrong frame on, although a later frame has usually replaced its
    page. If none has, the checksums of the rows reveal the damage. The format is in https://sqlite.org/fileformat2.html.
    """
    try:
        with open(path, "r+b") as file:
            data = bytearray(file.read())
            if len(data) < 32:
                return False
            before, order = bytes(data), ">" if data[3] & 1 else "<"
            frame_bytes = 24 + int.from_bytes(data[8:12], "big")
            if frame_bytes % 8:
                return False
            sums = _log_sums(order, data[:24], (0, 0))
            struct.pack_into(">II", data, 24, *sums)
            for at in range(32, len(data) - frame_bytes + 1, frame_bytes):
                if data[at + 8 : at + 12] != data[16:20] and data[at + 12 : at + 16] != data[20:24]:
                    break  # both salts differ, so the frame is from an earlier use of the file
                sums = _log_sums(order, data[at : at + 8] + data[at + 24 : at + frame_bytes], sums)
                struct.pack_into(">8sII", data, at + 8, bytes(data[16:24]), *sums)
            if data == before:
                return False
            file.seek(0)
            file.write(data)
        remove_path(path.removesuffix(LOG) + SHARED_MEMORY)
    except OSError as error:
        if is_inaccessible(error):
            raise  # the next attempt would do without the commits in the log
        return False
    return True


def _log_sums(order: str, data: bytearray, sums: tuple[int, int]) -> tuple[int, int]:
    first, second = sums
    for one, other in struct.iter_unpack(f"{order}II", data):
        first = (first + one + second) & 0xFFFFFFFF
        second = (second + other + first) & 0xFFFFFFFF
    return first, second


# ---- the new database


def rewrite(directory: str, source: Inspection | None, reason: str) -> bool:
    """Replaces the index with one that has the trusted rows of ``source``. False if no row could be trusted.

    :param reason: what is damaged; empty for a new disk and for a migration.
    :raises OSError: the old database is still in its place, or the next call of ``finish`` replaces it.
    """
    if reason:
        _check_host(os.path.join(directory, FILE))
    lost = None if source is None else _write(directory, source)
    if lost is None:
        _write(directory, None)
    if lost or (lost is None and (reason or source is not None)):
        reason = reason or f"{directory}/{FILE} is damaged: a row contradicts itself"
        logger.error("%s; %s", reason, "some of its rows are lost" if lost else "the node starts a new one")
        _keep_database(directory, kept := write_note(directory, reason))
        if lost is None:  # the log continues the index that is given up
            with suppress(FileNotFoundError):
                os.rename(os.path.join(directory, log_format.FILE), f"{kept}.log0")
    elif reason:
        logger.warning("%s; the node has repaired it without a loss", reason)
    os.rename(os.path.join(directory, _UNFINISHED), os.path.join(directory, _FINISHED))
    sync_directory(directory)
    finish(directory)
    return lost is not None


def _write(directory: str, source: Inspection | None) -> bool | None:
    """Returns whether rows of the source are lost; ``None`` if none can be trusted."""
    path = os.path.join(directory, _UNFINISHED)
    remove_path(path)
    try:
        with full_as_oserror(path), closing(open_database(path)) as target:
            target.executescript(f"PRAGMA journal_mode = OFF; BEGIN; {records.SCHEMA}")
            state, lost = (_first_state(directory), False) if source is None else _copy(directory, source, target)
            target.execute("UPDATE state SET end = ?, commits = ?, checksum = ?", records.numbers_record(*state))
            if source is not None and source.format == FORMAT_IN_USE:
                target.execute(f"PRAGMA user_version = {FORMAT_IN_USE}")
            target.execute("COMMIT")
            target.execute("PRAGMA journal_mode = WAL").fetchall()
    except (OSError, sqlite3.Error) as error:
        remove_path(path)
        raise error if isinstance(error, OSError) else OSError(errno.EIO, str(error)) from None
    return lost


def _first_state(directory: str) -> State:
    """An empty index begins behind the packs that exist, and counts as newer than any that they have belonged to."""
    numbers = pack_numbers(directory)
    stamps = filter(None, (read_stamp(directory, number, 0) for number in numbers))
    return State(max(numbers, default=0) + 1 << 32, max(map(max, stamps), default=0) + 1)


def _copy(directory: str, source: Inspection, target: sqlite3.Connection) -> tuple[State, bool | None]:
    slots = dict(source.slots())
    locks: dict[int, int] = {}
    source.flaws = 0
    for name, row in source.shards():
        target.execute(f"INSERT OR IGNORE INTO shards VALUES ({','.join('?' * 13)})", records.shard_record(name, row))
        locks[row.family], layout = lock_number(name.oid), Layout.of(row)
        for layer in layout.needed_layers():
            known = slots.get(layout.slots[layer])
            if known is None or (known.family, known.size) != (row.family, len(layout.layers) << 12):
                slots[layout.slots[layer]] = Slot(row.family, len(layout.layers) << 12, layout.reserved)
    unreadable = bool(source.flaws) and not source.checked
    state, untrusted = source.state(), source.untrusted()
    if state is None or untrusted is None:
        return State(0, 0), None
    frozen = untrusted.damaged | (source.families_in("frozen") if source.checked else set())
    if unreadable:  # without digests, the slots that no row names are the only trace of the lost rows
        frozen |= {slot.family for slot in slots.values()} - locks.keys()
    target.executemany("DELETE FROM shards WHERE family = ?", [(family,) for family in untrusted.outdated])
    target.executemany("INSERT INTO frozen VALUES (?)", [(family,) for family in frozen])
    target.executemany(
        "INSERT INTO slots VALUES (?, ?, ?, ?, ?, ?)", (records.numbers_record(at, *one) for at, one in slots.items())
    )
    due = source.families_in("due") | frozen
    target.executemany("INSERT INTO due VALUES (?, ?)", ((family, locks.get(family, 0)) for family in due))
    lengths = {at >> 32: (at & 0xFFFFFFFF) + slots[at].size for at in sorted(slots)}
    packs: dict[int, Pack] = source.packs(directory) if source.checked else {}
    for number in lengths.keys() - packs.keys():
        packs[number] = inspection.adopted(directory, number, lengths[number])
    target.executemany(
        "INSERT INTO packs VALUES (?, ?, ?, ?, ?)", [records.numbers_record(at, *one) for at, one in packs.items()]
    )
    end = max(state.end, max(packs, default=0) << 32 | 1)
    return State(end, state.commits), unreadable or bool(untrusted.damaged)


def write_note(directory: str, reason: str) -> str:
    """Durably records a loss. Returns the path, without a suffix, for the files that are kept with the note."""
    names = set(os.listdir(directory))
    number = next(n for n in count(1) if not any(name.startswith(f"damaged-{n}.") for name in names))
    kept = os.path.join(directory, f"damaged-{number}")
    with open(f"{kept}.txt", "w", encoding="utf-8", errors="surrogateescape") as file:
        file.write(f"{reason}\n")
        file.flush()
        os.fsync(file.fileno())
    sync_directory(directory)
    return kept


def keep_log(directory: str, reason: str, paths: Sequence[str]) -> None:
    """Durably records that any shard may lack the writes of a damaged log, and moves its files next to that note."""

    def write() -> str:
        os.close(os.open(os.path.join(directory, OUTDATED), os.O_WRONLY | os.O_CREAT, FILE_MODE))
        return write_note(directory, reason)

    kept = Reserve(directory).use(write)
    for number, path in enumerate(paths):
        with suppress(OSError):
            shutil.move(path, f"{kept}.log{number}")


def _keep_database(directory: str, kept: str) -> None:
    path = os.path.join(directory, FILE)
    for suffix in ("", LOG):
        try:
            os.link(path + suffix, f"{kept}.db{suffix}")
        except FileNotFoundError:
            continue
        except OSError:
            os.rename(path + suffix, f"{kept}.db{suffix}")


def finish(directory: str) -> None:
    """Moves a complete new database into place, also after a crash, and removes an incomplete one."""
    path, finished = os.path.join(directory, FILE), os.path.join(directory, _FINISHED)
    remove_path(os.path.join(directory, _UNFINISHED))
    if path_exists(finished):
        for suffix in ("", LOG, SHARED_MEMORY):
            remove_path(path + suffix)
        sync_directory(directory)  # the old log must never meet the new database
        os.rename(finished, path)
        sync_directory(directory)
