"""Parses PATH of the command line, and reads and writes the lock and the state files of a sheep's base directory.

Everything here is synchronous and durable when it returns: a file is written under another name, flushed, renamed, and
the directory is flushed too. Layouts: docs/reference/on-disk.md.

Every problem that prevents the start raises ``ConfigError``. Each line of its message becomes a line of the log.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import re
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from sheepdog.daemon.data.storage.identity_files import IDENTITY_FILE
from sheepdog.daemon.data.storage.own_space import reserved_bytes
from sheepdog.daemon.data.storage.state_logs import read_log, spoil_log, write_log
from sheepdog.errors import ConfigError, ProtocolError
from sheepdog.model.clusterinfo import (
    ClusterFlag,
    DiskConfig,
    OtherLayout,
    mode_of_flags,
    pack_store_name,
    unpack_store_name,
)
from sheepdog.model.epochs import EpochRecord, epoch_file_name, parse_epoch_file_name
from sheepdog.model.node import NodeId, VnodeMode
from sheepdog.toolkit.directories import (
    is_directory,
    names_in,
    open_or_replace,
    remove_path,
    sync_directory,
)
from sheepdog.toolkit.file_access import check_access, inaccessible, is_inaccessible
from sheepdog.toolkit.reserve import Reserve
from sheepdog.toolkit.state_files import (
    COPIES,
    PARSERS,
    TEMPORARY,
    keeps_copies,
    protect,
    read_state_file,
    remove_copy,
    write_state_file,
)
from sheepdog.toolkit.state_files import is_base as is_base

logger = logging.getLogger(__name__)

_METADATA = "metadata"
DIRECTORY_MODE = 0o770
FILE_MODE = 0o660
ABSENT_DIRECTORY = "absent"
OWN_DIRECTORIES = ("epoch", "copies", "sums", "raft", ABSENT_DIRECTORY)  # in a base directory
DEFAULT_PATH = "/tmp"

NO_DISK = "There isn't any available disk!"
VNODE_STRATEGY_DIFFERS = "Designation of before a restart and a vnodes option is different."
DISK_MODE_DIFFERS = "This sheep can't run because exists data format mismatch"
CREATE_CLUSTER_FAILED = "failed to create sheepdog cluster"
UPGRADE_HINT = "use '-u' option to upgrade sheep store"
UPGRADE_OFF_LINE = "sheep does not convert store layouts; use 'dog upgrade' for files of older releases"

_CONFIG = "config"
_EPOCH_COPY = re.compile(r"epoch-([0-9]{8,10})", re.ASCII)
_NODE_CONFIG_BYTES = 16


@dataclass(frozen=True, slots=True)
class StorePath:
    """PATH in its parts. All are absolute and without trailing slashes.

    :param base: where config, epochs, lock, socket and log are.
    :param disks: object directories in the order given; ``base/obj`` alone when PATH had one element.
    :param listed: PATH names disks; ``base/obj`` exists then too but holds nothing.
    """

    base: str
    disks: tuple[str, ...]
    listed: bool


def parse_path(argument: str = DEFAULT_PATH) -> StorePath:
    """Splits ``BASE`` or ``BASE,DISK,...``. Reads no file, except to resolve the symbolic links of BASE.

    Disks are made absolute but keep their symbolic links, because objects are placed by the path as it was given.
    """
    first, *rest = argument.split(",")
    base = os.path.realpath(first or DEFAULT_PATH)
    disks = tuple(os.path.abspath(path) for path in rest if path)
    return StorePath(base, disks or (os.path.join(base, "obj"),), listed=bool(disks))


def create_directory(path: str) -> None:
    """Creates the directory if only its last component is missing.

    :raises ConfigError: anything else is missing or in the way.
    """
    try:
        try:
            os.mkdir(path, DIRECTORY_MODE)
        except FileExistsError:
            if not is_directory(path):
                raise
    except OSError as error:
        raise ConfigError(f"cannot create the directory {path} ({os.strerror(error.errno or 0)})") from error


def contains(directory: str, path: str) -> bool:
    """Whether erasing the directory would erase ``path``, or is the same. Neither needs to exist."""
    return f"{os.path.realpath(path)}/".startswith(f"{os.path.realpath(directory).rstrip('/')}/")


def usable_disks(disks: Sequence[str], base: str) -> tuple[str, ...]:
    """The object directories that exist now, in the order given; the others were logged and dropped.

    A directory named twice counts once. Whether a disk can hold attributes is for the store to find out.

    :raises ConfigError: one is a sheep's base directory, or none is left.
    """
    real_base = os.path.realpath(base)
    kept: dict[str, str] = {}  # by real path
    for path in disks:
        real = os.path.realpath(path)
        if real in kept:
            logger.error("duplicate path %s", path)
            continue
        if real == real_base or is_base(path):
            raise ConfigError(f"{path} is meta-store, abort")
        if contains(path, base) and not is_base(base):  # a node that has run in this way keeps running
            raise ConfigError(
                f"the disk {path} contains the base directory, and would be erased with it; separate them"
            )
        try:
            create_directory(path)
        except ConfigError as error:
            logger.error("%s", error)
            continue
        kept[real] = path
    if not kept:
        raise ConfigError(NO_DISK)
    return tuple(kept.values())


def same_device(base: str, disks: Iterable[str]) -> bool:
    """Whether all these directories exist, and are on the file system of ``base``."""
    try:
        device = os.stat(base).st_dev
        return all(os.stat(path).st_dev == device for path in disks)
    except OSError:
        return False


class StoreDirectory:
    """One sheep's base directory, which exists."""

    def __init__(self, base: str, mode: VnodeMode = VnodeMode.NODE) -> None:
        """
        :param base: absolute path; see ``parse_path`` and ``create_directory``.
        :param mode: whether vnodes belong to nodes or to disks, which decides the layout of epoch files.
        """
        self.base = base
        self._mode = mode
        self._epochs = os.path.join(base, "epoch")
        self._lock_fd = -1
        self.reserve = Reserve(base)
        self._config_lock = threading.Lock()  # held while the config file is replaced
        self.config_follows: Callable[[os.stat_result], None] = _nothing
        """Called before the config file is replaced, with the status of the new one."""
        self.config_written: Callable[[], None] = _nothing
        """Called whenever the config file has been replaced."""

    # ---- the lock

    def lock(self) -> None:
        """Locks the directory for this process until ``unlock`` or its end. A fork does not inherit the lock.

        :raises ConfigError: another process has it, or the file cannot be made.
        """
        assert self._lock_fd < 0, f"{self.base} is locked by us already"
        path = os.path.join(self.base, "lock")
        failed = f"locking directory: {self.base} failed"
        try:
            fd = open_or_replace(path, os.O_WRONLY, FILE_MODE)
        except OSError as error:
            raise ConfigError(f"failed to open lock file {path} ({error.strerror})\n{failed}") from error
        try:
            fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(fd)
            if error.errno in (errno.EACCES, errno.EAGAIN):
                raise ConfigError(f"another sheep daemon is using {self.base}\n{failed}") from error
            raise ConfigError(f"unable to get lock {path} ({error.strerror})\n{failed}") from error
        self._lock_fd = fd

    def unlock(self) -> None:
        """Releases the lock, if it is held. The file stays."""
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1

    def prepare(self) -> None:
        """Creates the subdirectories, removes the remains of interrupted writes, and restores damaged files.

        :raises ConfigError: they cannot be made, or a file is inaccessible. Later readers would take it for lost.
        """
        names = (*PARSERS, _METADATA, "sums/state", COPIES, f"{COPIES}/{_METADATA}")
        names += tuple(map(_epoch_name, self.epochs()))
        check_access((os.path.join(self.base, name) for name in names), os.O_RDONLY)
        for name in ("epoch", "obj"):
            create_directory(os.path.join(self.base, name))
        for directory in (self.base, self._epochs, os.path.join(self.base, COPIES)):
            with suppress(OSError):  # leftovers do no harm
                for name in names_in(directory, f"*{TEMPORARY}"):
                    os.unlink(os.path.join(directory, name))
        self.reserve.fill()
        with suppress(ConfigError):
            if (config := self.read_config()) is not None:
                self._protect(thin=bool(config.flags & ClusterFlag.THIN))

    def reserved_bytes(self, disk: str) -> int:
        """The space that the sheep holds for its own files on the file system of that disk."""
        return reserved_bytes(self.base, disk)

    # ---- config

    def read_config(self, *, upgrade: bool = False) -> DiskConfig | None:
        """The config file; ``None`` before the first format.

        :param upgrade: ``-u`` was given, so the error must not advise it.
        :raises ConfigError: it is unreadable, or of another format version.
        """
        raw = self._read(_CONFIG)
        if not raw:
            return None  # the original, too, takes an empty file for none
        try:
            return DiskConfig.unpack(raw)
        except OtherLayout as error:
            raise ConfigError(f"{error}\n{UPGRADE_OFF_LINE if upgrade else UPGRADE_HINT}") from error

    def write_config(self, config: DiskConfig) -> None:
        """Replaces the config file."""
        with self._config_lock:
            thin = bool(config.flags & ClusterFlag.THIN)
            if thin != keeps_copies(self.base):
                self._protect(thin=thin)
            self._write(_CONFIG, config.pack())
            self.config_written()

    # ---- epochs

    def epochs(self) -> Sequence[int]:
        """Numbers of all epoch files, ascending."""
        try:
            names = os.listdir(self._epochs)
        except FileNotFoundError:
            return ()
        except OSError as error:
            raise ConfigError(f"cannot read {self._epochs}: {error.strerror}") from error
        return sorted(epoch for epoch in map(parse_epoch_file_name, names) if epoch is not None)

    def latest_epoch(self) -> int:
        """The highest epoch whose file is whole; 0 without any."""
        return next((epoch for epoch in reversed(self.epochs()) if self.read_epoch(epoch) is not None), 0)

    def read_epoch(self, epoch: int) -> EpochRecord | None:
        """One epoch file; ``None`` when it is missing or damaged."""
        raw = self.read_replaceable(_epoch_name(epoch))
        if not raw.strip(b"\0"):  # zeros would pass for a record
            return None
        try:
            return EpochRecord.unpack(raw, self._mode)
        except ProtocolError as error:
            logger.warning("epoch file %s is ignored: %s", epoch_file_name(epoch), error)
            return None

    def write_epoch(self, epoch: int, record: EpochRecord) -> None:
        """Writes the file of that epoch."""
        self.reserve.fill()  # it may have been used up, and there may be space again
        self._write(_epoch_name(epoch), record.pack(self._mode))

    def remove_epochs(self, after: int = 0) -> None:
        """Removes the files of all epochs above ``after``."""
        doomed = [epoch for epoch in self.epochs() if epoch > after]
        self._remove_epoch_copies(after)
        # From the newest, so that a crash in the middle leaves a log without gaps.
        for epoch in reversed(doomed):
            remove_path(os.path.join(self._epochs, epoch_file_name(epoch)))
        if doomed:
            sync_directory(self._epochs)

    # ---- the features

    def read_features(self) -> bytes:
        """The data of ``write_features``, or no bytes if there is none."""
        return self.read_replaceable("features")

    def write_features(self, data: bytes) -> None:
        """Replaces the file ``features``."""
        self._write("features", data)

    # ---- the metadata

    def read_metadata(self) -> Sequence[bytes]:
        """What was written by ``write_metadata``, as the file and its copy have it."""
        return read_log(self.base, _METADATA)

    def write_metadata(self, data: bytes, *, more: bool) -> None:
        """Durably appends ``data`` to the metadata log (``more``), or replaces the log with it."""
        try:
            self.reserve.use(lambda: write_log(self.base, _METADATA, data, more=more))
        except OSError as error:
            spoil_log(self.base, _METADATA)
            raise ConfigError(f"cannot write {os.path.join(self.base, _METADATA)}: {error.strerror}") from error

    def write_identity(self, data: bytes) -> None:
        """Replaces the identity file (``identity_files``)."""
        self._write(IDENTITY_FILE, data)

    # ---- the store this node prefers

    def read_node_config(self) -> str | None:
        """The store that ``dog node format`` chose for this node; ``None`` without one."""
        raw = self._read("node_config")
        return (unpack_store_name(raw[:_NODE_CONFIG_BYTES]) or None) if raw else None

    def write_node_config(self, store: str) -> None:
        """Makes this node use ``store`` instead of the cluster's, from its next start on."""
        self._write("node_config", pack_store_name(store).ljust(_NODE_CONFIG_BYTES, b"\0"))

    # ---- files

    def _read(self, name: str) -> bytes | None:
        try:
            return read_state_file(self.base, name)
        except OSError as error:
            if is_inaccessible(error):
                raise inaccessible(error, error.filename or os.path.join(self.base, name)) from error
            raise ConfigError(f"cannot read {os.path.join(self.base, name)}: {error.strerror}") from error

    def read_replaceable(self, name: str) -> bytes:
        """Reads a file whose content the other members also have. An error must not stop the node or the cluster."""
        try:
            return self._read(name) or b""
        except ConfigError as error:
            logger.error("%s; the node takes its content from the other members", error)
            return b""

    def _write(self, name: str, data: bytes) -> None:
        follows = self.config_follows if name == _CONFIG else None
        try:
            self.reserve.use(lambda: write_state_file(self.base, name, data, follows=follows))
        except OSError as error:
            raise ConfigError(f"cannot write {os.path.join(self.base, name)}: {error.strerror}") from error

    def _protect(self, *, thin: bool) -> None:
        """Makes a copy of each state file of a thin node, and restores damaged files from their copies.

        A classic node has no copies, because other programs may change its files.
        """
        copies = os.path.join(self.base, COPIES)
        with suppress(OSError):
            if not thin:
                remove_path(copies)
                return
            os.makedirs(copies, DIRECTORY_MODE, exist_ok=True)
            epochs = [name.replace("-", "/") for name in os.listdir(copies) if _EPOCH_COPY.fullmatch(name)]
            for name in dict.fromkeys((*PARSERS, *epochs, *map(_epoch_name, self.epochs()))):
                with suppress(OSError, ConfigError):
                    protect(self.base, name, self._write)

    def _remove_epoch_copies(self, after: int) -> None:
        with suppress(FileNotFoundError, NotADirectoryError):
            for found in filter(None, map(_EPOCH_COPY.fullmatch, os.listdir(os.path.join(self.base, COPIES)))):
                if int(found[1]) > after:
                    remove_copy(self.base, _epoch_name(int(found[1])))


def _epoch_name(epoch: int) -> str:
    return f"epoch/{epoch_file_name(epoch)}"


# ---- whether the stored state fits the options of this start


def _nothing(*_: object) -> None:
    """A callback that ignores its arguments."""


def check_config(config: DiskConfig, *, fixed_vnodes: bool, gateway: bool, mode: VnodeMode = VnodeMode.NODE) -> None:
    """Checks that the store was last used with the same vnode mode and the same strategy.

    Unformatted stores always pass. Gateways ignore the strategy, but not the mode, because they have epoch files too.

    :param fixed_vnodes: ``-V`` was given.
    :raises ConfigError: the mode or the strategy differs.
    """
    if not config.ctime:
        return
    used = mode_of_flags(config.flags)
    if used is not mode:
        how = "with" if used is VnodeMode.DISK else "without"
        raise ConfigError(
            f"{DISK_MODE_DIFFERS}\nthe store was formatted {how} --disk-vnodes; start the sheep the same way"
        )
    if not gateway and bool(config.flags & ClusterFlag.AUTO_VNODES) == fixed_vnodes:
        raise ConfigError(VNODE_STRATEGY_DIFFERS)


def check_vnodes(records: Iterable[EpochRecord], me: NodeId, vnodes: int) -> None:
    """Checks that the fixed number of vnodes is that of the previous run.

    :param records: epoch records, newest first; the first one with this node decides.
    :raises ConfigError: it differs.
    """
    for record in records:
        for node in record.nodes:
            if node.id == me:
                if node.vnodes not in (0, vnodes):  # 0: this node was a gateway
                    raise ConfigError(
                        "mismatch specified vnodes is compared with the previous. "
                        f"previous vnodes:{node.vnodes}\n{CREATE_CLUSTER_FAILED}"
                    )
                return
