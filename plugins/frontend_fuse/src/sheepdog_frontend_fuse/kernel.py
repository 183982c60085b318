"""The adapter between libfuse and the tree, which turns errors into error numbers.

mfusepy copies data into Python and back, and has no ``lseek``. This module passes data between the kernel's buffer and
the socket without a copy.
"""

from __future__ import annotations

import ctypes
import errno
import functools
import itertools
import logging
import os
import stat
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

import mfusepy

from sheepdog.api import ConfigError, OutsideContext, SheepdogError
from sheepdog_frontend_fuse.errnos import errno_of
from sheepdog_frontend_fuse.handles import Handle
from sheepdog_frontend_fuse.options import Options
from sheepdog_frontend_fuse.tree import Tree

logger = logging.getLogger(__name__)

SEEK_DATA = 3
BLOCK_BYTES = 4096
PIECE_BYTES = 1 << 20  # the I/O size for programs that have no preference of their own
THREADS_MAX = 10


def _raising_errno(operation: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(operation)
    def call(*args: object, **kwargs: object) -> object:
        try:
            return operation(*args, **kwargs)
        except SheepdogError as error:
            number = errno_of(error)
            logger.log(
                logging.DEBUG if number == errno.ENOENT else logging.WARNING, "%s: %s", operation.__name__, error
            )
        except OSError as error:
            number = error.errno or errno.EIO
        except Exception:
            logger.exception("%s failed unexpectedly", operation.__name__)
            number = errno.EIO
        raise mfusepy.FuseOSError(number)

    return call


def _with_errnos[Class](operations: type[Class]) -> type[Class]:
    """Makes the public methods raise only ``OSError``. For any other error, mfusepy would answer ``EINVAL``."""
    for name, member in list(vars(operations).items()):
        if callable(member) and not name.startswith("_"):
            setattr(operations, name, _raising_errno(member))
    return operations


@_with_errnos
class _Operations:
    """The operations that libfuse calls, by path or by the number of an open file."""

    use_ns = True

    def __init__(self, tree: Tree, options: Options, started: Callable[[], None]) -> None:
        self._tree = tree
        self._options = options
        self._started = started
        self._numbers = itertools.count(1)
        self.handles: dict[int, Handle] = {}

    def init_with_config(self, conn_info: Any, config_3: Any) -> None:  # Any: structures of libfuse
        self._started()

    def getattr(self, path: str, fh: Any = None) -> dict[str, Any]:  # Any: each attribute has its own type
        found = self._tree.attributes(path[1:])
        size = found.size
        if fh is not None and fh.fh in self.handles:
            size = max(size, self.handles[fh.fh].size())
        return {
            "st_mode": found.mode,
            "st_nlink": 2 if stat.S_ISDIR(found.mode) else 1,
            "st_size": size,
            "st_blksize": PIECE_BYTES,
            "st_blocks": -(-found.used_bytes // 512),
            "st_uid": self._options.uid,
            "st_gid": self._options.gid,
            "st_atime": int(found.changed_s * 1e9),
            "st_mtime": int(found.changed_s * 1e9),
            "st_ctime": int(found.changed_s * 1e9),
        }

    def readdir(self, path: str, fh: Any) -> Sequence[str]:  # Any: a structure of libfuse
        return [".", "..", *self._tree.names(path[1:])]

    def open(self, path: str, flags: Any) -> int:  # Any: a structure of libfuse
        return self._keep(flags, self._tree.open(path[1:], flags.flags))

    def create(self, path: str, mode: int, fi: Any = None) -> int:  # Any: as above
        return self._keep(fi, self._tree.create(path[1:]))

    def _keep(self, fi: Any, handle: Handle) -> int:  # Any: as above
        fi.fh = next(self._numbers)
        fi.direct_io = not handle.cached
        fi.parallel_direct_writes = 1  # a plain attribute where libfuse has none of that name
        self.handles[fi.fh] = handle
        return 0

    def read(self, path: str, buffer: memoryview, offset: int, fh: Any) -> int:  # Any: as above
        return self.handles[fh.fh].read_into(buffer, offset)

    def write(self, path: str, data: memoryview, offset: int, fh: Any) -> int:  # Any: as above
        self.handles[fh.fh].write(data, offset)
        return len(data)

    def truncate(self, path: str, length: int, fh: Any = None) -> int:  # Any: as above
        if fh is not None and fh.fh in self.handles:
            self.handles[fh.fh].truncate(length)
        else:
            self._tree.truncate(path[1:], length)
        return 0

    def flush(self, path: str, fh: Any) -> int:  # Any: as above
        self.handles[fh.fh].flush()
        return 0

    def fsync(self, path: str, datasync: int, fh: Any) -> int:  # Any: as above
        self.handles[fh.fh].sync()
        return 0

    def fallocate(self, path: str, mode: int, offset: int, size: int, fh: Any) -> int:  # Any: as above
        self.handles[fh.fh].allocate(mode, offset, size)
        return 0

    def lseek(self, path: str, offset: int, whence: int, fh: Any) -> int:  # Any: as above
        return self.handles[fh.fh].seek(offset, data=whence == SEEK_DATA)

    def release(self, path: str, fh: Any) -> int:  # Any: as above
        self.handles.pop(fh.fh).close()
        return 0

    def unlink(self, path: str) -> int:
        self._tree.remove(path[1:])
        return 0

    def mkdir(self, path: str, mode: int) -> int:
        raise mfusepy.FuseOSError(errno.EPERM)  # without this one libfuse would say that it is not implemented

    def chmod(self, path: str, mode: int, fh: Any = None) -> int:  # Any: as above
        raise mfusepy.FuseOSError(errno.EPERM)

    def chown(self, path: str, uid: int, gid: int, fh: Any = None) -> int:  # Any: as above
        raise mfusepy.FuseOSError(errno.EPERM)

    def rename(self, old: str, new: str) -> int:
        raise mfusepy.FuseOSError(errno.EOPNOTSUPP)  # EXDEV would have mv copy the volume and delete it

    def utimens(self, path: str, times: tuple[int, int] | None = None) -> int:
        return 0  # volumes have no such times, and programs that copy set them

    def statfs(self, path: str) -> dict[str, int]:
        size, free = self._tree.space()
        return {
            "f_bsize": BLOCK_BYTES,
            "f_frsize": BLOCK_BYTES,
            "f_blocks": size // BLOCK_BYTES,
            "f_bfree": free // BLOCK_BYTES,
            "f_bavail": free // BLOCK_BYTES,
            "f_namemax": 255,
        }


class _Fuse(mfusepy.FUSE):  # type: ignore[misc]  # mfusepy publishes no types
    """mfusepy's side of libfuse, without copies."""

    operations: _Operations

    def read(self, path: bytes, buf: Any, size: int, offset: int, fip: Any) -> int:  # Any: pointers
        return self.operations.read("", _memory(buf, size), offset, fip.contents)

    def write(self, path: bytes, buf: Any, size: int, offset: int, fip: Any) -> int:  # Any: as above
        return self.operations.write("", _memory(buf, size), offset, fip.contents)

    def lseek(self, path: bytes, offset: int, whence: int, fip: Any) -> int:  # Any: as above
        return self.operations.lseek("", offset, whence, fip.contents)


def _memory(pointer: Any, size: int) -> memoryview:  # Any: a pointer to bytes
    return memoryview((ctypes.c_char * size).from_address(ctypes.addressof(pointer.contents))).cast("B")


def run(context: OutsideContext, options: Options) -> None:
    """Mounts the file system and serves it until it is unmounted.

    :raises ConfigError: it cannot be mounted; libfuse has printed the reason on stderr.
    """
    operations = _Operations(Tree(context, options), options, context.started)
    handed_on: dict[str, bool | int] = dict.fromkeys(options.handed_on, True)
    if (mfusepy.fuse_version_major, mfusepy.fuse_version_minor) >= (3, 12):
        # libfuse 3.14 complains about its own default
        handed_on |= {"max_threads": THREADS_MAX, "max_idle_threads": THREADS_MAX}
    if options.read_only:
        handed_on["ro"] = True
    try:
        _Fuse(
            operations,
            os.fspath(context.place),
            raw_fi=True,
            foreground=True,
            debug=options.debug,
            fsname=context.volumes.address,
            subtype="sheepfs",
            default_permissions=True,
            hard_remove=True,
            attr_timeout=0,
            entry_timeout=0,
            **handed_on,
        )
    except RuntimeError as error:
        raise ConfigError(f"{context.place} cannot be mounted") from error
    finally:
        with ExitStack() as closing:  # also after one of them has failed
            for handle in operations.handles.values():
                closing.callback(handle.close)
