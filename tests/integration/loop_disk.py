"""A small file system of its own for one directory, which can be full, fail with I/O errors, or turn read-only.

An ext4 in a file, mounted through a loop device. Its failures are ext4's own: the ioctl with which file systems are
shut down for crash tests makes every access fail with EIO, and the mount option ``abort`` does what the kernel does
after an error of the device, after which every change fails with EROFS. It needs root.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import shutil
import struct
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

FS_IOC_SHUTDOWN = 0x8004587D  # _IOR('X', 125, __u32)
FLUSH_ALL = struct.pack("I", 0)


def why_not() -> str | None:
    """Why there can be no such disk here; ``None`` when there can."""
    if os.geteuid() != 0:
        return "mounting needs root"
    missing = [name for name in ("mkfs.ext4", "mount", "umount", "fsfreeze", "fstrim") if shutil.which(name) is None]
    if missing:
        return f"no program {missing[0]} here (Debian: apt-get install e2fsprogs mount)"
    if not Path("/dev/loop-control").exists():
        return "no loop devices here"
    return None


def shut_down(place: Path) -> None:
    """Shuts down the file system that is mounted there."""
    directory = os.open(place, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.ioctl(directory, FS_IOC_SHUTDOWN, FLUSH_ALL)
    finally:
        os.close(directory)


@contextlib.contextmanager
def shared_mounts(place: Path) -> Iterator[None]:
    """Mounts below the directory also appear in the mount namespaces that are made meanwhile, as under systemd."""
    _run("mount", "--bind", "--make-shared", str(place), str(place))
    try:
        yield
    finally:
        _run("umount", "-l", str(place))


class LoopDisk:
    """An ext4 of so many bytes at a directory, which is made. Use it in a ``with`` block."""

    def __init__(self, place: Path, size: int, *, image: Path | None = None, whole: bool = False) -> None:
        """
        :param image: the file that it is in; beside the directory by default.
        :param whole: it has all its space at first.
        """
        self.place = place
        self.image = image or place.with_name(f"{place.name}.ext4")
        with self.image.open("wb") as image:
            image.truncate(size)
        self._format()
        if whole:
            with self.image.open("r+b") as image:
                os.posix_fallocate(image.fileno(), 0, size)
        place.mkdir(parents=True)

    def _format(self) -> None:
        _run("mkfs.ext4", "-q", "-F", "-m", "0", str(self.image))

    def __enter__(self) -> LoopDisk:
        self.mount()
        return self

    def __exit__(self, *_: object) -> None:
        self.unmount()

    def mount(self) -> None:
        """The directory is the file system, in order.

        A mount namespace that another test has made keeps the file system alive on its loop device. If that one is
        broken, it writes nothing any more, and the image is mounted through another device.
        """
        for device in _run("losetup", "--noheadings", "--output", "NAME", "--associated", str(self.image)).split():
            with contextlib.suppress(OSError), open(device, "rb"):  # an open device stays attached
                if device + ":" in _run("losetup", "--associated", str(self.image)) and self._mount_from(device):
                    return
        device = _run("losetup", "--find", "--show", str(self.image)).strip()
        try:
            _run("mount", device, str(self.place))
        finally:
            _run("losetup", "--detach", device)  # takes effect when it is unmounted

    def _mount_from(self, device: str) -> bool:
        _run("mount", device, str(self.place))
        try:
            os.utime(self.place)
        except OSError:
            _run("umount", "-l", str(self.place))
            return False
        return True

    def unmount(self) -> None:
        """The directory is an empty one."""
        if os.path.ismount(self.place):
            _run("umount", "-l", str(self.place))

    def fail(self) -> None:
        """Whatever touches the file system from now on gets EIO; what was written before is on the disk."""
        shut_down(self.place)

    def turn_read_only(self) -> None:
        """Changes get EROFS from now on; what is there can be read."""
        _run("mount", "-o", "remount,abort", str(self.place))

    @contextlib.contextmanager
    def with_bad_inode(self, name: str) -> Iterator[None]:
        """The inode of that file fails its checksum meanwhile. No process may use the file system at either end."""

        def flip() -> None:
            _run("umount", str(self.place))
            self.place.rmdir()  # unmounts it in the mount namespaces that other tests have made meanwhile
            self.place.mkdir()
            found = re.search(r"block (\d+), offset 0x(\w+)", _run("debugfs", "-R", f"imap {name}", str(self.image)))
            assert found, f"{name} does not exist"
            at = int(found[1]) * block_bytes + int(found[2], 16) + 8  # its time of access
            with self.image.open("r+b") as image:
                os.pwrite(image.fileno(), bytes([os.pread(image.fileno(), 1, at)[0] ^ 1]), at)
            self.mount()

        block_bytes = os.statvfs(self.place).f_bsize
        flip()
        try:
            yield
        finally:
            flip()

    def freeze(self) -> None:
        """Blocks all writes to the file system until ``thaw``."""
        _run("fsfreeze", "-f", str(self.place))

    def thaw(self) -> None:
        """Lets writes continue. Harmless if the file system is not frozen."""
        with contextlib.suppress(OSError):
            _run("fsfreeze", "-u", str(self.place))

    def mend(self) -> None:
        """Mounts the file system again, with what was on the disk. No process may use it meanwhile."""
        deadline = time.monotonic() + 10
        while os.path.ismount(self.place):  # while a process uses it, mounting it again gives the broken one
            try:
                _run("umount", str(self.place))
                break
            except OSError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.1)
        self.mount()


class SharingDisk(LoopDisk):
    """An XFS, whose files can share their blocks. It has 300 MB at least."""

    def _format(self) -> None:
        _run("mkfs.xfs", "-q", "-m", "reflink=1", str(self.image))


class BtrfsDisk(LoopDisk):
    """A btrfs, which never overwrites in place. It has 256 MB at least."""

    def _format(self) -> None:
        _run("mkfs.btrfs", "-q", "-f", str(self.image))


class ThinDisk(LoopDisk):
    """An ext4 that promises more than there is: while ``starved``, what was not written before fails with I/O errors.

    Its image is a sparse file on a small file system in memory. What the kernel writes back in vain it takes for
    written.
    """

    def __init__(self, place: Path, size: int) -> None:
        self._pool = place.with_name(f"{place.name}.pool")
        self._pool.mkdir(parents=True)
        _run("mount", "-t", "tmpfs", "-o", f"size={size + (1 << 20)}", "tmpfs", str(self._pool))
        self._eater = self._pool / "eater"
        try:
            super().__init__(place, size, image=self._pool / "image", whole=True)
        except BaseException:
            _run("umount", "-l", str(self._pool))
            raise

    def __exit__(self, *exception: object) -> None:
        self.feed()
        super().__exit__(*exception)
        _run("umount", "-l", str(self._pool))

    def __enter__(self) -> ThinDisk:
        super().__enter__()
        # Only the free blocks lose their backing, so the file system itself keeps working when it is starved.
        _run("fstrim", str(self.place))
        return self

    def starve(self) -> None:
        """There is no space behind the promise."""
        with self._eater.open("wb", buffering=0) as eater, contextlib.suppress(OSError):
            while eater.write(bytes(1 << 16)):
                pass

    def feed(self) -> None:
        """There is, again."""
        self._eater.unlink(missing_ok=True)


def _run(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, check=False)
    if done.returncode:
        raise OSError(f"{' '.join(command)}: {done.stderr.decode(errors='replace').strip()}")
    return done.stdout.decode()
