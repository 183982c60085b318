"""The system calls for files, on the file systems of the calling thread's host.

``CALLS`` has the simulated functions of ``os`` by name. Each takes a descriptor or a path first.
"""

import errno
import fcntl
import io
import mmap
import os
import stat as modes

from . import errors
from .kernel import kernel
from .storage import PAGE, Directory, File, Link, error

PREFIXES = ("/srv", "/dev/shm", "/proc/self/mountinfo", "/proc/sys/kernel/random", "/sys/dev")
DESCRIPTOR_MIN = 1 << 24
KEEP_SIZE, PUNCH_HOLE = 1, 2
CALLS = {}


class Cache:
    """The page cache lacks so many of the pages that a read does not want to wait for."""

    misses = 0.0


def is_simulated(target):
    if isinstance(target, int):
        return target >= DESCRIPTOR_MIN
    return os.fsdecode(target).startswith(PREFIXES)


def call(function):
    CALLS[function.__name__.rstrip("_")] = function
    return function


class Descriptor:
    def __init__(self, inode, flags, path):
        self.inode, self.flags, self.path, self.position = inode, flags, path, 0
        self.process = kernel.current.process
        self.has_error = False  # a flush through another descriptor has failed
        self.number = self.process.add(self)
        inode.opened += 1

    def close(self):
        self.process.remove(self.number)
        if self.inode.locked_by is self:
            self.inode.locked_by = None
        self.inode.opened -= 1
        self.inode.release()


def descriptor(number):
    try:
        return kernel.descriptors[number]
    except KeyError:
        raise error(errno.EBADF) from None


def locate(path, host=None):
    """The directory that has the path's last name, and that name."""
    directory = (host or kernel.current.process.host).root
    *parents, name = [part for part in os.fsdecode(path).split("/") if part not in ("", ".")]
    for part in parents:
        directory = directory.entries.get(part)
        if not isinstance(directory, Directory):
            raise error(errno.ENOENT if directory is None else errno.ENOTDIR, os.fspath(path))
        directory = directory.cover or directory
    return directory, name


def find(target, host=None):
    if isinstance(target, int):
        return descriptor(target).inode
    directory, name = locate(target, host)
    if (inode := directory.entries.get(name)) is None:
        raise error(errno.ENOENT, os.fspath(target))
    return inode.cover or inode


def _file(target):
    if not isinstance(inode := find(target), File):
        raise error(errno.EISDIR)
    return inode


def _changing(path):
    """As ``locate``, once the file system takes a change."""
    locate(path)[0].system.before_change()
    return locate(path)


def create(path, kind):
    directory, name = locate(path)
    if name not in directory.entries:
        directory, name = _changing(path)
    if name in directory.entries:
        raise error(errno.EEXIST, os.fspath(path))
    directory.system.name((directory, name, inode := kind(directory.system)))
    return inode


# ---- descriptors


@call
def open_(path, flags, mode=0o777, *, dir_fd=None):
    path = os.fsdecode(path) if dir_fd is None else f"{descriptor(dir_fd).path}/{path}"
    if flags & os.O_TMPFILE == os.O_TMPFILE:
        return Descriptor(File(find(path).system), flags, path).number
    try:
        inode = create(path, File) if flags & os.O_CREAT else find(path)
    except FileExistsError:
        if flags & os.O_EXCL:
            raise
        inode = find(path)
    if isinstance(inode, Directory) and flags & (os.O_ACCMODE | os.O_CREAT):
        raise error(errno.EISDIR, path)
    if flags & os.O_DIRECTORY and not isinstance(inode, Directory):
        raise error(errno.ENOTDIR, path)
    number = Descriptor(inode, flags, path).number
    if flags & os.O_TRUNC and inode.size:
        truncate(number, 0)
    return number


@call
def close(number):
    if number in kernel.descriptors or kernel.current is not None:
        descriptor(number).close()


@call
def dup(number):
    former = descriptor(number)
    return Descriptor(former.inode, former.flags, former.path).number


def control(number, command, argument=0):
    """As ``fcntl.fcntl``. O_DIRECT changes nothing here, because a disk has a volatile cache too."""
    return descriptor(number).flags if command == fcntl.F_GETFL else 0


def lock(number, operation):
    """As ``flock`` and ``lockf``, which the product uses only between processes."""
    mine = descriptor(number)
    if mine.inode.locked_by not in (None, mine):
        raise error(errno.EAGAIN)
    mine.inode.locked_by = None if operation & fcntl.LOCK_UN else mine


# ---- content


@call
def pread(number, length, offset):
    return _file(number).read(offset, errors.readable(descriptor(number), offset, length))


def is_cached():
    return not Cache.misses or kernel.random.random() >= Cache.misses


@call
def preadv(number, buffers, offset, flags=0):
    if flags and not is_cached():
        raise error(errno.EAGAIN)
    count = 0
    for buffer in buffers:
        view = memoryview(buffer).cast("B")
        file, at = _file(number), offset + count
        data = file.read(at, errors.readable(descriptor(number), at, len(view), waits=not flags))
        view[: len(data)] = data
        count += len(data)
        if len(data) < len(view):
            break
    return count


@call
def pwrite(number, data, offset):
    opened, data = descriptor(number), bytes(data)
    if not opened.flags & os.O_ACCMODE:
        raise error(errno.EBADF)
    errors.write(opened, offset, data, durable=bool(opened.flags & os.O_DSYNC))
    return len(data)


@call
def pwritev(number, buffers, offset):
    return pwrite(number, b"".join(buffers), offset)


@call
def read(number, length):
    opened = descriptor(number)
    data = pread(number, length, opened.position)
    opened.position += len(data)
    return data


@call
def write(number, data):
    opened = descriptor(number)
    offset = opened.inode.size if opened.flags & os.O_APPEND else opened.position
    opened.position = offset + pwrite(number, data, offset)
    return opened.position - offset


@call
def lseek(number, offset, whence):
    opened = descriptor(number)
    if whence in (os.SEEK_DATA, os.SEEK_HOLE):
        opened.position = opened.inode.seek(offset, data=whence == os.SEEK_DATA)
    else:
        opened.position = offset + (0, opened.position, opened.inode.size)[whence]
    return opened.position


def map_memory(number, length, *arguments, _real=mmap.mmap, **options):
    """As ``mmap.mmap``. A mapped file must be in memory, and only its mappings see its content."""
    if not is_simulated(number):
        return _real(number, length, *arguments, **options)
    file = _file(number)
    assert file.system.volatile and length == file.size, "a disk can block a store into its mapping"
    if not hasattr(file, "memory"):
        file.memory = _real(-1, length, mmap.MAP_PRIVATE)  # the runs on one cluster are forks
    return file.memory


@call
def fsync(number):
    errors.flush(descriptor(number))


@call
def truncate(target, size):
    inode = _file(target)
    inode.system.before_change()
    inode.resize(size)


def fallocate(number, mode, offset, length):
    inode = _file(number)
    inode.system.before_change()
    if mode & PUNCH_HOLE:
        inode.punch(offset, offset + length)
        return
    inode.allocate(offset, offset + length)
    if not mode & KEEP_SIZE and offset + length > inode.size:
        inode.resize(offset + length)


@call
def posix_fallocate(number, offset, length):
    fallocate(number, 0, offset, length)


# ---- names


@call
def mkdir(path, mode=0o777):
    create(path, Directory)


def symlink(target, path):
    create(path, Link).target = target


@call
def readlink(path):
    if not isinstance(inode := find(path), Link):
        raise error(errno.EINVAL, os.fspath(path))
    return inode.target


def _remove(path):
    directory, name = _changing(path)
    find(path)
    directory.system.name((directory, name, None))


@call
def unlink(path):
    if isinstance(find(path), Directory):
        raise error(errno.EISDIR, os.fspath(path))
    _remove(path)


@call
def rmdir(path):
    if listdir(path):
        raise error(errno.ENOTEMPTY, os.fspath(path))
    _remove(path)


def rmtree(path, ignore_errors=False):
    try:
        for entry in scandir(path):
            (rmtree if entry.is_dir() else unlink)(entry.path)
        rmdir(path)
    except OSError:
        if not ignore_errors:
            raise


def _two_names(source, target):
    one, other, inode = _changing(source), locate(target), find(source)
    if other[0].system is not inode.system:
        raise error(errno.EXDEV, os.fspath(source))
    return one, other, inode


@call
def rename(source, target):
    one, other, inode = _two_names(source, target)
    former = other[0].entries.get(other[1])
    if isinstance(former, Directory) and (former.entries or not isinstance(inode, Directory)):
        raise error(errno.ENOTEMPTY if isinstance(inode, Directory) else errno.EISDIR, os.fspath(target))
    if former is not inode:
        inode.system.name((*one, None), (*other, inode))


def exchange(source, target):
    one, other, inode = _two_names(source, target)
    inode.system.name((*one, find(target)), (*other, inode))


@call
def link(source, target):
    _, other, inode = _two_names(source, target)
    if other[1] in other[0].entries:
        raise error(errno.EEXIST, os.fspath(target))
    inode.system.name((*other, inode))


@call
def listdir(path):
    if not isinstance(inode := find(path), Directory):
        raise error(errno.ENOTDIR, os.fspath(path))
    return sorted(inode.entries)


class Entry:
    def __init__(self, directory, name):
        self.name, self.path = name, os.path.join(directory, name)
        self._inode = find(self.path)

    def is_dir(self, *, follow_symlinks=True):
        return isinstance(self._inode, Directory)

    def is_file(self, *, follow_symlinks=True):
        return isinstance(self._inode, File)

    def is_symlink(self):
        return isinstance(self._inode, Link)

    def stat(self, *, follow_symlinks=True):
        return Status(self._inode)


class Entries:
    def __init__(self, path):
        self._entries = iter([Entry(path, name) for name in listdir(path)])

    def __next__(self):
        return next(self._entries)

    def __iter__(self):
        return self

    def __exit__(self, *_):
        """Nothing is open."""

    __enter__ = __iter__


scandir = CALLS["scandir"] = Entries


# ---- metadata


class Status:
    st_uid, st_gid, st_rdev = os.geteuid(), os.getegid(), 0

    def __init__(self, inode):
        self.st_mode, self.st_size, self.st_nlink = inode.kind | modes.S_IRWXU, inode.size, inode.links
        self.st_dev, self.st_ino = inode.system.device, inode.number
        self.st_atime_ns = self.st_mtime_ns = self.st_ctime_ns = inode.time_ns
        self.st_mtime, self.st_blocks = inode.time_ns / 1e9, inode.allocated.bit_count() * (PAGE // 512)


@call
def stat(target, *, follow_symlinks=True):
    return Status(find(target))


@call
def statvfs(target):
    system = find(target).system
    free = system.free_pages
    return os.statvfs_result((PAGE, PAGE, system.total_pages, free, free, 1 << 20, 1 << 20, 1 << 20, 0, 255))


@call
def access(path, mode, **_):
    return os.path.exists(path)


def _ignored(target, *_, **__):
    """Owners, modes and times have no effect."""
    find(target)


@call
def posix_fadvise(number, offset, length, advice):
    if advice == os.POSIX_FADV_DONTNEED:
        _file(number).evict()


@call
def getxattr(target, name, *, follow_symlinks=True):
    try:
        return find(target).attributes[name]
    except KeyError:
        raise error(errno.ENODATA) from None


@call
def setxattr(target, name, value, *, follow_symlinks=True):
    inode = find(target)
    inode.system.before_change()
    inode.set_attributes({**inode.attributes, name: bytes(value)})


@call
def removexattr(target, name):
    getxattr(target, name)
    inode = find(target)
    inode.set_attributes({key: value for key, value in inode.attributes.items() if key != name})


@call
def listxattr(target, *, follow_symlinks=True):
    return list(find(target).attributes)


CALLS |= {"fdatasync": fsync, "ftruncate": truncate, "remove": unlink, "replace": rename}
CALLS |= {"fstat": stat, "lstat": stat, "fstatvfs": statvfs}
CALLS |= dict.fromkeys(("chmod", "fchmod", "chown", "fchown", "utime"), _ignored)


# ---- file objects


class RawFile(io.RawIOBase):
    def __init__(self, number, name):
        self._number, self.name = number, name

    def fileno(self):
        return self._number

    def readable(self):
        return True

    writable = seekable = readable

    def readinto(self, buffer):
        data = read(self._number, len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def readall(self):
        return b"".join(iter(lambda: read(self._number, 1 << 40), b""))

    def write(self, data):
        return write(self._number, data)

    def seek(self, offset, whence=os.SEEK_SET):
        return lseek(self._number, offset, whence)

    def truncate(self, size):
        truncate(self._number, size)

    def close(self):
        if not self.closed:
            super().close()
            close(self._number)


_FLAGS = {"r": 0, "w": os.O_CREAT | os.O_TRUNC, "a": os.O_CREAT | os.O_APPEND, "x": os.O_CREAT | os.O_EXCL}


def open_file(file, mode="r", buffering=-1, encoding=None, errors=None, newline=None, closefd=True, opener=None):
    """As the built-in ``open``."""
    flags = _FLAGS[mode.strip("b+t")] | (os.O_RDWR if "+" in mode else os.O_RDONLY if "r" in mode else os.O_WRONLY)
    number = file if isinstance(file, int) else (opener or open_)(file, flags)
    raw = RawFile(number, file)
    if isinstance(find(number), Directory):
        raw.close()
        raise error(errno.EISDIR, file)
    if not buffering:
        return raw
    buffered = (io.BufferedRandom if "+" in mode else io.BufferedReader if "r" in mode else io.BufferedWriter)(raw)
    return buffered if "b" in mode else io.TextIOWrapper(buffered, encoding, errors, newline)
