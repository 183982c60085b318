"""Linux calls that not every Python has, and the table of mounts and the boot id, which none has.

A Python offers these calls only if the C library that it was built against had them. Builds that are meant to run on
old systems, such as conda-forge's, lack them even on a new system. The functions here then call the C library that is
present at run time. No other module uses these calls of ``os`` directly; a test in tests/rules enforces that.
"""

from __future__ import annotations

import ctypes
import errno
import os
import re
import secrets
from collections.abc import Iterator
from ctypes import byref, c_char, c_int, c_int64, c_long, c_size_t, c_ssize_t, c_uint, c_void_p

_MFD_CLOEXEC = 1  # linux/memfd.h
_RWF_NOWAIT = 8  # linux/fs.h
_SYS_PIDFD_OPEN = 434  # the same on every current architecture; glibc has a wrapper only since 2.36
_OCTAL = re.compile(rb"\\([0-7]{3})")  # how the table of mounts writes blanks and backslashes

_libc = ctypes.CDLL(None, use_errno=True)


class _IoVector(ctypes.Structure):
    _fields_ = (("base", c_void_p), ("length", c_size_t))


def memory_file(name: str) -> int:
    """A descriptor of a new, empty file that no directory lists. Child programs do not inherit it.

    The file is in memory, or in the temporary directory on a system without ``memfd_create``.

    :raises OSError: no such file can be made.
    """
    try:
        if hasattr(os, "memfd_create"):
            return os.memfd_create(name)
        return _call("memfd_create", c_int, name.encode(), c_uint(_MFD_CLOEXEC))
    except OSError as error:
        if error.errno != errno.ENOSYS:
            raise
    import tempfile

    with tempfile.TemporaryFile(prefix=name) as file:
        return os.dup(file.fileno())


def open_process(pid: int) -> int:
    """A descriptor that becomes readable when the process ends. It works like ``os.pidfd_open``, on every Python.

    :raises ProcessLookupError: there is no such process.
    :raises OSError: the system has no such descriptors.
    """
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return _call("syscall", c_long, c_long(_SYS_PIDFD_OPEN), c_long(pid), c_long(0))


def read_cached(fd: int, buffer: memoryview, offset: int) -> int:
    """Reads into ``buffer`` what the page cache holds, without waiting for the disk. Returns the number of bytes.

    :raises BlockingIOError: the first byte is not cached.
    :raises OSError: with EOPNOTSUPP or ENOSYS if the file system or the system cannot do this.
    """
    if hasattr(os, "RWF_NOWAIT"):
        return os.preadv(fd, (buffer,), offset, os.RWF_NOWAIT)
    return _read_cached_with_libc(fd, buffer, offset)


def _read_cached_with_libc(fd: int, buffer: memoryview, offset: int) -> int:
    if not buffer.nbytes:
        return 0
    first = c_char.from_buffer(buffer)
    vector = _IoVector(ctypes.addressof(first), buffer.nbytes)
    try:
        return _call("preadv64v2", c_ssize_t, c_int(fd), byref(vector), c_int(1), c_int64(offset), c_int(_RWF_NOWAIT))
    finally:
        del first  # a traceback would keep it alive, and the caller could not release the buffer


def copy_range(source: int, target: int, offset: int, length: int) -> int:
    """Copies up to ``length`` bytes at ``offset`` to the same offset of ``target`` in the kernel. Returns how many.

    :raises OSError: with ENOSYS if the system cannot do this, or with what ``copy_file_range`` reports.
    """
    if hasattr(os, "copy_file_range"):
        return os.copy_file_range(source, target, length, offset, offset)
    at_source, at_target = byref(c_int64(offset)), byref(c_int64(offset))
    return _call(
        "copy_file_range", c_ssize_t, c_int(source), at_source, c_int(target), at_target, c_size_t(length), c_uint(0)
    )


def boot_id() -> str:
    """A text that differs after each reboot.

    If the system does not tell, each call gives another one, so that every start counts as one after a power loss.
    """
    try:
        with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
            return file.read().strip()
    except OSError:
        return secrets.token_hex(16)


def mounts() -> Iterator[tuple[str, str]]:
    """The mount point and the file system type of each mount, in the kernel's order. Touches no disk.

    :raises OSError: the kernel's table cannot be read.
    """
    return ((point, kind) for point, kind, _ in _mount_table())


def mount_source(real_path: str) -> str:
    """The device, or whatever else is mounted, that a path without symbolic links lies on.

    :raises OSError: the kernel's table cannot be read.
    """
    sources = {at: source for at, _, source in _mount_table() if f"{real_path}/".startswith(f"{at.rstrip('/')}/")}
    return sources.get(max(sources, key=len, default=""), "")


def filesystem_of(path: str) -> str:
    """The type of the file system that the path lies on, or would lie on; empty if that cannot be found out."""
    real_path = os.path.realpath(path)
    try:
        kinds = {at: kind for at, kind in mounts() if f"{real_path}/".startswith(f"{at.rstrip('/')}/")}
    except OSError:
        return ""
    return kinds.get(max(kinds, key=len, default=""), "")


def _mount_table() -> Iterator[list[str]]:
    with open("/proc/self/mountinfo", "rb") as table:
        for line in table:
            fields, _, rest = line.partition(b" - ")
            words = fields.split(b" ")[4], *rest.split(b" ")[:2]
            yield [os.fsdecode(_OCTAL.sub(lambda code: bytes([int(code[1], 8)]), word)) for word in words]


def _call(name: str, result_type: type, *arguments: object) -> int:
    """Calls a function of the C library that returns -1 and sets errno on failure."""
    function = getattr(_libc, name, None)
    if function is None:
        raise OSError(errno.ENOSYS, f"the C library has no {name}")
    function.restype = result_type
    while (result := function(*arguments)) < 0:
        if (code := ctypes.get_errno()) != errno.EINTR:
            raise OSError(code, os.strerror(code))
    return int(result)
