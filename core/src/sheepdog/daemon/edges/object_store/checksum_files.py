"""Stores the checksums of shards on disk, in one small file for each shard in ``sums/`` of the base directory.

A store with ``ChecksumRecords`` keeps the content of these files itself (``saved_sums``). A ``ChecksummedStore``
only imports them (``decode``).

A file exists only while its shard is idle. It is removed before the first change of the shard, and written again after
some time without a change, so a killed process leaves either the right checksums or none. Each file has a checksum of
its own. One that is truncated, or belongs to another *generation*, counts as absent. The sums of the zeros at the end
of a shard are left out, so the file of a tombstone, which is little more than a header, covers one block.

A new generation invalidates all files at once. The node begins one whenever they may have become wrong unnoticed:

* The machine went down while the node ran with ``-n``. The last writes are lost, and the removal of a checksum file may
  be lost too. (Without ``-n``, the removal is flushed before the data changes.)
* Another program, such as the original Sheepdog, has used the base directory since. Every ``sheep`` rewrites ``config``
  when it starts, so that file is then not the one that this node has recorded.

The original ignores the directory, in which no file name contains that of an object.
"""

from __future__ import annotations

import errno
import json
import logging
import os
import secrets
import shutil
import threading
from array import array
from collections.abc import Callable, Iterator
from contextlib import suppress
from struct import Struct
from typing import Any, NamedTuple

from xxhash import xxh3_64_intdigest

from sheepdog.contracts.store import ShardKey
from sheepdog.daemon.data.storage.block_sums import with_last_zeros, without_last_zeros
from sheepdog.daemon.edges.migrations import checksum_names
from sheepdog.daemon.edges.object_store.checksum_names import STALE_DIRECTORY, name_of, version_named
from sheepdog.errors import ConfigError, StoreBusy, StoreDeviceError, StoreError, StoreFull
from sheepdog.toolkit import linux
from sheepdog.toolkit.directories import (
    may_exist,
    path_exists,
    remove_path,
    replacing,
    sync_directory,
)
from sheepdog.toolkit.file_access import is_full
from sheepdog.toolkit.reserve import Reserve

logger = logging.getLogger(__name__)

DIRECTORY = "sums"
STATE_FILE = "state"

# The space and the inodes to leave free on the file system of the base directory, which also has the epoch log and
# perhaps the objects. On a small file system, a tenth is left free.
ROOM_BYTES = 256 << 20
ROOM_FILES = 10_000

_MAGIC = b"SDSUMS1\n"
# magic, generation, oid, shard index (-1 for a replica), size of the shard, its modification time (0 if unknown)
_HEAD = Struct("<8sQQqQQ")
_CHECK = Struct("<Q")  # of the head and the sums
_BUSY = frozenset({errno.EMFILE, errno.ENFILE, errno.EINTR, errno.EAGAIN, errno.ENOMEM})


class Saved(NamedTuple):
    """The saved checksums of one shard."""

    size_bytes: int
    sums: array[int]
    modified_ns: int = 0  # of the shard's file when the sums were saved; 0 if unknown


class ChecksumFiles:
    """The checksum files of one node. Thread-safe for different shards."""

    def __init__(
        self,
        base: str,
        *,
        durable: bool,
        boot_id: str | None = None,
        started_ns: int = 0,
        used_elsewhere: Callable[[], None] = lambda: None,
    ) -> None:
        """Opens the directory, and begins a new generation if the files cannot be trusted.

        :param durable: acknowledged writes survive power loss, so the files must be right after one.
        :param boot_id: differs after each reboot; for tests.
        :param started_ns: the start time of this node. An object file that was modified earlier without the node's
            knowledge was edited on purpose. With 0, none was.
        :param used_elsewhere: is called if another program has used the base directory since the last run, before the
            node claims it again. Copying the directory does not count as using it.
        :raises ConfigError: the directory cannot be created.
        """
        self._root = os.path.join(base, DIRECTORY)
        self._state_path = os.path.join(self._root, STATE_FILE)
        self._config = os.path.join(base, "config")
        self.durable = durable
        self.started_ns = started_ns
        self._boot_id = boot_id if boot_id is not None else linux.boot_id()
        self._unflushed: set[str] = set()  # directories with removals that may not survive power loss
        self._noting = threading.Lock()  # guards ``_unflushed``; held briefly
        self._flushing = threading.Lock()
        self._failing = False
        self.unreadable: set[ShardKey] = set()
        """The live shards whose file could not be read. It may be readable later, so a change has to drop it."""
        self.was_removed = not may_exist(self._root)
        """The directory did not exist. An operator removes it to make the node trust whatever is on its disks."""
        try:
            os.makedirs(os.path.join(self._root, STALE_DIRECTORY), 0o770, exist_ok=True)
        except OSError as error:
            raise ConfigError(f"cannot create {self._root}: {error.strerror}") from error
        self.generation = 0
        self._former_generation = 0  # of the files with former names (``migrations.checksum_names``)
        self._next: list[int] = []  # the identity of a new config file that is about to be renamed into place
        self._open(used_elsewhere)
        try:
            checksum_names.rename_all(self._root, self._save_again)
        except OSError as error:
            raise ConfigError(f"cannot use {self._root}: {error.strerror}") from error
        self.in_use = True
        """False only if no shard has a file, and no power loss can bring one back."""
        with suppress(StoreError):
            self.in_use = any(self.versions())

    # ---- the generation

    def _open(self, used_elsewhere: Callable[[], None]) -> None:
        state = _read_state(self._state_path)
        reason = ""
        if state is not None:
            found, ours = self._config_identity(), (state["config"], state["next"])
            if _age(found) not in map(_age, ours):
                used_elsewhere()
        if state is None:
            reason = "there are none"
        elif not state["durable"] and state["boot"] != self._boot_id:
            reason = "the machine went down while the sheep ran without flushing (-n)"
        elif not state["durable"] and self.durable:
            reason = "the sheep previously ran without flushing (-n)"
        elif found not in ours:
            reason = "another program has used the base directory since"
        if state is None or reason:
            if state is not None:
                logger.info("recomputing the checksums: %s", reason)
            self.generation = self._former_generation = secrets.randbits(63)
        else:
            self._former_generation = state["generation"]
            self.generation = state["own"] or secrets.randbits(63)
            if self.durable and state["boot"] == self._boot_id:
                # A former process may have died between a removal and its flush.
                self._unflushed.update(entry.path for entry in os.scandir(self._root) if entry.is_dir())
                try:
                    self.flush()
                except StoreError as error:
                    raise ConfigError(str(error)) from error
        self._write_state()

    def _write_state(self) -> None:
        """Writes ``state``. A failure only makes the next start drop all checksums."""
        state = {
            "generation": self._former_generation, "own": self.generation,
            "durable": self.durable, "boot": self._boot_id, "config": self._config_identity(), "next": self._next,
        }  # fmt: skip

        def write() -> None:
            with replacing(self._state_path, 0o666) as file:
                file.write(json.dumps(state).encode())
            sync_directory(self._root)

        try:
            Reserve(os.path.dirname(self._root)).use(write)
        except OSError as error:
            logger.warning("cannot write %s: %s", self._state_path, error.strerror)

    def _config_identity(self) -> list[int]:
        try:
            return _identity(os.stat(self._config))
        except OSError:
            return []

    def config_follows(self, status: os.stat_result) -> None:
        """Records the file that is about to replace ``config``, so that after a crash either counts as ours."""
        self._next = _identity(status)
        self._write_state()

    def config_written(self) -> None:
        """Records that this node has replaced its config file."""
        self._next = []
        self._write_state()

    def renew(self) -> None:
        """Drops all checksums, and begins a new generation."""
        self.generation = self._former_generation = secrets.randbits(63)
        self._write_state()
        for name in os.listdir(self._root):
            path = os.path.join(self._root, name)
            shutil.rmtree(path, ignore_errors=True)  # it leaves a file alone
        os.makedirs(os.path.join(self._root, STALE_DIRECTORY), 0o770, exist_ok=True)

    # ---- one shard

    def _path(self, key: ShardKey, epoch: int | None) -> str:
        return f"{self._root}/{name_of(key, epoch)}"

    def load(self, key: ShardKey, epoch: int | None = None) -> Saved | None:
        """The saved checksums of the shard, if it has any."""
        try:
            return _read(self._path(key, epoch), key, self.generation)
        except OSError:
            if epoch is None:
                self.unreadable.add(key)
            return None

    def _save_again(self, path: str, key: ShardKey, epoch: int | None) -> None:
        with suppress(OSError):
            if (found := _read(path, key, self._former_generation)) is not None and self.load(key, epoch) is None:
                self.save(key, found, epoch)

    def decode(self, key: ShardKey, epoch: int | None, record: bytes | None) -> array[int] | None:
        """See ``StoreOptions.saved_checksums``."""
        found = (self.load(key, epoch) if self.in_use else None) or unpack_saved(record, key, self.generation)
        return None if found is None else found.sums

    def save(self, key: ShardKey, what: Saved, epoch: int | None = None) -> bool:
        """Writes the file, and returns whether that has worked. On a nearly full disk, it does not."""
        raw, path = pack_saved(what, key, self.generation), self._path(key, epoch)
        self.in_use = True
        try:
            if not self._has_room():
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            try:
                fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o660)
            except FileNotFoundError:
                os.makedirs(os.path.dirname(path), 0o770, exist_ok=True)
                fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o660)
            try:
                whole = os.write(fd, raw) == len(raw)
            finally:
                os.close(fd)
        except OSError as error:
            if not self._failing:
                logger.warning("checksums cannot be written to %s: %s", path, error.strerror)
            self._failing = True
            return False
        self._failing = False
        return whole

    def _has_room(self) -> bool:
        status = os.statvfs(self._root)
        return status.f_bavail * status.f_frsize >= min(ROOM_BYTES, status.f_blocks * status.f_frsize // 10) and (
            not status.f_files or status.f_favail >= min(ROOM_FILES, status.f_files // 10)
        )

    def drop(self, key: ShardKey, epoch: int | None = None) -> None:
        """Removes the file, because the shard is about to change.

        :raises StoreError: the file cannot be removed; the shard must not be changed.
        """
        self._remove(self._path(key, epoch))
        if epoch is None:
            self.unreadable.discard(key)

    def _remove(self, path: str) -> None:
        try:
            os.unlink(path)
        except (FileNotFoundError, NotADirectoryError):
            return
        except IsADirectoryError:
            shutil.rmtree(path, ignore_errors=True)
        except OSError as error:
            raise _trouble(error, f"{path} cannot be removed") from error
        self._note(path)

    def move(self, key: ShardKey, source: int | None, target: int | None) -> None:
        """Renames the file when the shard is marked stale or revived (``None`` is live). It replaces any there.

        :raises StoreError: the file cannot be renamed, so the shard must stay as it is.
        """
        old, new = self._path(key, source), self._path(key, target)
        try:
            try:
                os.rename(old, new)
            except (IsADirectoryError, NotADirectoryError):  # one of the two is no file, and so has no checksums
                self.drop(key, source)
                self.drop(key, target)
            except FileNotFoundError:
                if not path_exists(old):
                    self.drop(key, target)
                    return
                os.makedirs(os.path.dirname(new), 0o770, exist_ok=True)
                os.rename(old, new)
        except OSError as error:
            raise _trouble(error, f"{old} cannot be renamed") from error
        self._note(old, new)

    def drop_stale(self) -> None:
        """Removes the files of all stale versions."""
        with suppress(OSError):
            for name in os.listdir(directory := os.path.join(self._root, STALE_DIRECTORY)):
                remove_path(os.path.join(directory, name))

    def versions(self) -> Iterator[tuple[ShardKey, int | None]]:
        """The shards that have a file, each with the epoch of the version. Lists one directory at a time.

        :raises StoreError: they cannot be listed.
        """
        try:
            for directory in sorted(os.listdir(self._root)):
                with suppress(FileNotFoundError, NotADirectoryError):
                    names = os.listdir(os.path.join(self._root, directory))
                    yield from filter(None, map(version_named, names))
        except OSError as error:
            raise _trouble(error, f"{self._root} cannot be read") from error

    def end_if_unused(self) -> None:
        """Clears ``in_use`` and removes the empty directories, if no file is left. No thread may be saving one."""
        if not any(self.versions()):
            self.flush()
            self.in_use = False
            with suppress(OSError):
                for name in set(os.listdir(self._root)) - {STALE_DIRECTORY}:
                    with suppress(OSError):
                        os.rmdir(os.path.join(self._root, name))

    def flush(self) -> None:
        """Makes all drops so far durable. It is cheap if there are none.

        :raises StoreError: the flush has failed.
        """
        if not self._unflushed and not self._flushing.locked():
            return
        with self._flushing:  # a concurrent flush may cover this caller's drops, so wait for it
            with self._noting:
                directories, self._unflushed = self._unflushed, set()
            for directory in sorted(directories):
                try:
                    sync_directory(directory)
                except FileNotFoundError:
                    continue
                except OSError as error:
                    with self._noting:
                        self._unflushed |= directories
                    raise _trouble(error, f"{directory} cannot be flushed") from error

    def _note(self, *paths: str) -> None:
        if self.durable:
            with self._noting:
                self._unflushed.update(map(os.path.dirname, paths))


def _read_state(path: str) -> dict[str, Any] | None:  # Any: checked here
    try:
        with open(path, encoding="ascii") as file:
            state = json.load(file)
    except (OSError, ValueError, RecursionError):
        return None
    known = {"generation": int, "own": int, "durable": bool, "boot": str, "config": list, "next": list}
    if isinstance(state, dict):
        # Release 0.1.0 has no "own", and 1.4 and 1.5 have "imported" while the packs import the files.
        state = {"next": [], "own": 0, "generation": state.get("imported"), **state}
    if not isinstance(state, dict) or any(not isinstance(state.get(name), kind) for name, kind in known.items()):
        return None
    numbers = (state["generation"], state["own"], *state["config"], *state["next"])
    return state if all(isinstance(number, int) and 0 <= number < 1 << 64 for number in numbers) else None


def stored_generation(base: str) -> int:
    """The generation of a stopped node's checksum files; 0 if they cannot be trusted."""
    state = _read_state(os.path.join(base, DIRECTORY, STATE_FILE))
    return state["own"] if state is not None and (state["durable"] or state["boot"] == linux.boot_id()) else 0


def read_saved(base: str, key: ShardKey, epoch: int | None, generation: int) -> Saved | None:
    """As ``ChecksumFiles.load``, for a stopped sheep."""
    try:
        return _read(os.path.join(base, DIRECTORY, name_of(key, epoch)), key, generation) if generation else None
    except OSError:
        return None


def _read(path: str, key: ShardKey, generation: int) -> Saved | None:
    """The content of the file, if it is intact and of this generation.

    :raises StoreBusy: it cannot be read for now. A shard that seemed to have no file would change without dropping it.
    :raises OSError: it cannot be read for another reason.
    """
    try:
        with open(path, "rb") as file:
            return unpack_saved(file.read(), key, generation)
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
        return None
    except OSError as error:
        if error.errno in _BUSY:
            raise _trouble(error, f"{path} cannot be read") from error
        raise


def pack_saved(what: Saved, key: ShardKey, generation: int) -> bytes:
    """The content of a file, or a record for the store."""
    head = _HEAD.pack(_MAGIC, generation, key[0], key[1], what.size_bytes, what.modified_ns)
    body = memoryview(without_last_zeros(what.sums, what.size_bytes))
    return b"".join((head, _CHECK.pack(_check(head, body)), body))


def unpack_saved(raw: bytes | None, key: ShardKey, generation: int) -> Saved | None:
    """The reverse of ``pack_saved``; ``None`` if it is damaged, or of another shard or generation."""
    if raw is None or len(raw) < _HEAD.size + _CHECK.size:
        return None
    magic, found, oid, index, size, modified_ns = _HEAD.unpack_from(raw)
    (check,) = _CHECK.unpack_from(raw, _HEAD.size)
    body = memoryview(raw)[_HEAD.size + _CHECK.size :]
    if (magic, found, oid, index) != (_MAGIC, generation, key[0], key[1]) or len(body) % 4:
        return None
    if check != _check(raw[: _HEAD.size], body):
        return None
    sums = array("I")
    sums.frombytes(body)
    return Saved(size, with_last_zeros(sums, size), modified_ns)


def _identity(status: os.stat_result) -> list[int]:
    return [status.st_ino, status.st_mtime_ns, status.st_size]


def _age(identity: list[int]) -> int:
    """The modification time of a config file in seconds, which programs that copy files preserve."""
    return identity[1] // 1_000_000_000 if len(identity) == 3 else 0


def _trouble(error: OSError, what: str) -> StoreError:
    text = f"{what}: {error.strerror}"
    if error.errno in _BUSY:
        return StoreBusy(text)
    return StoreFull(text) if is_full(error) else StoreDeviceError(text)


def _check(head: bytes, body: memoryview) -> int:
    return xxh3_64_intdigest(body, xxh3_64_intdigest(head))
