"""Finds out whether disks work, without ever waiting long for one that hangs."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Collection, Iterable
from functools import partial

from sheepdog.daemon.data.storage.disk_labels import read_label
from sheepdog.daemon.data.storage.disk_watch import CHECK_FILE, write_probe
from sheepdog.errors import SheepdogError
from sheepdog.toolkit.directories import files_below, may_exist
from sheepdog.toolkit.file_access import is_full, is_inaccessible

NO_ANSWER = "it does not answer"


class Attempt:
    """Work that may hang, on a thread of its own."""

    def __init__(self, work: Callable[[], object]) -> None:
        self.ended = threading.Event()
        self.error: OSError | SheepdogError | None = None
        threading.Thread(target=partial(self._run, work), name="sheepdog-disk", daemon=True).start()

    def _run(self, work: Callable[[], object]) -> None:
        try:
            work()
        except (OSError, SheepdogError) as error:
            self.error = error
        finally:
            self.ended.set()


class DiskChecks:
    """Each disk has at most one check under way. One thread at a time may call this."""

    def __init__(self) -> None:
        self._hanging: dict[str, Attempt] = {}

    def troubles(self, paths: Iterable[str], limit_s: float, written: Collection[str] = ()) -> dict[str, str]:
        """Why some of these disks cannot be used. A directory without a label is not among them.

        :param written: the ids of the disks that must also take a write. Nothing is written anywhere else.
        """
        self._hanging = {path: one for path, one in self._hanging.items() if not one.ended.is_set()}
        found = dict.fromkeys(self._hanging.keys() & (paths := set(paths)), NO_ANSWER)
        attempts = {path: Attempt(partial(_check, path, written)) for path in sorted(paths - found.keys())}
        for path, attempt in attempts.items():
            if not attempt.ended.wait(limit_s):
                self._hanging[path], found[path], limit_s = attempt, NO_ANSWER, 0
            elif isinstance(error := attempt.error, OSError) and not (is_full(error) or is_inaccessible(error)):
                found[path] = f"it cannot be used: {error.strerror}"
        return found

    def forget(self, path: str) -> None:
        """Another disk may be at this path now."""
        self._hanging.pop(path, None)


def _check(path: str, written: Collection[str]) -> None:
    if (label := read_label(path)) is not None and label.id in written:
        write_probe(path, CHECK_FILE)


def place_of(path: str) -> tuple[int, int, bool] | None:
    """Changes when the directory is mounted or unmounted, or the kernel has removed its device. Reads no disk."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    device = status.st_dev
    return device, status.st_ino, may_exist(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}")


def drop_cache(path: str) -> None:
    """Makes the next reads come from the disk. After a failed flush, the page cache has data that the disk lacks."""
    for file in files_below(path):
        fd = os.open(file, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        finally:
            os.close(fd)
