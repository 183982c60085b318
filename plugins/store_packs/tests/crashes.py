"""Follows the system calls of a store, and makes the files that a kill or a power loss would leave after any of them.

After a power loss, each page of a pack, a side file or the log has any content that it has had since the last flush of
its file, independently of the others. Some pages are torn into sectors, and a file may be missing if its directory has
not been flushed. SQLite's commits count as atomic and durable.
"""

import fcntl
import os
import shutil
import threading
from pathlib import Path
from types import SimpleNamespace

from sheepdog.api import file_io, native_io
from sheepdog_store_packs import commits
from sheepdog_store_packs.edges import saved_checksums
from sheepdog_store_packs.index import Index

from .helpers import BLOCK, killed

SECTOR = 512
TORN_CHANCE = 0.2


def _is_followed(path):
    return path.suffix in (".pack", ".sums") or path.name in ("log", "log.end")


def _path_of(fd):
    return Path(os.readlink(f"/proc/self/fd/{fd}"))


class Medium:
    """Calls ``moment`` after each system call that changes a file. It replaces the real flushes."""

    def __init__(self, monkeypatch, moment):
        self.checkpoints = []
        """Those that the store wants to run in a thread. The test runs them, so that a seed repeats."""
        self._versions = {}  # of each file since its last flush, beginning with the durable one
        self._named = set()
        self._moment, self._patch, self._copying = moment, monkeypatch, False
        self._follow(os, "pwrite", self._written)
        self._follow(native_io, "write_cached", lambda ticket, *_: self._changed(ticket.fd))
        for owner, name in ((os, "ftruncate"), (file_io, "punch_hole"), (file_io, "reserve_range")):
            self._follow(owner, name, self._changed)
        for name in ("fsync", "fdatasync"):
            monkeypatch.setattr(os, name, lambda _: None)
            self._follow(os, name, self._flushed)
        self._follow(os, "unlink", lambda path: self._versions.pop(Path(path), None))
        for owner, name in (
            (os, "setxattr"),
            (Index, "commit"),
            (Index, "set_format"),
            (saved_checksums, "remove_path"),
        ):
            self._follow(owner, name, lambda *_: None)
        self._follow(native_io, "write_parts", lambda parts, _: [self._changed(part[0].fd) for part in parts])
        write_parts = native_io.write_parts

        def singly(parts, option):
            return next((at for at, part in enumerate(parts) if not write_parts((part,), option)), len(parts))

        def thread(target, **_):
            return SimpleNamespace(start=lambda: self.checkpoints.append(target))

        monkeypatch.setattr(native_io, "write_parts", singly)
        monkeypatch.setattr(commits, "threading", SimpleNamespace(**vars(threading) | {"Thread": thread}))

    def _follow(self, owner, name, note):
        real = getattr(owner, name)

        def call(*arguments, **more):
            result = real(*arguments, **more)
            if not self._copying:
                note(*arguments)
                self._moment()
            return result

        self._patch.setattr(owner, name, call)

    def _changed(self, fd, *_):
        if _is_followed(path := _path_of(fd)):
            self._versions.setdefault(path, [b""]).append(path.read_bytes())

    def _written(self, fd, *_):
        self._changed(fd)
        if fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_DSYNC:
            self._moment()  # the write is in flight
            self._flushed(fd)

    def _flushed(self, fd):
        path = _path_of(fd)
        if path.is_dir():
            self._named.update(path.iterdir())
        elif _is_followed(path):
            self._versions[path] = [path.read_bytes()]

    def assume_durable(self, root):
        """Takes the files that exist already as flushed."""
        for path in filter(_is_followed, root.glob("**/packs/*")):
            self._versions[path] = [path.read_bytes()]
            self._named.add(path)

    def image(self, root, target, chance=None):
        """The files after a power loss with these random choices, or else after a kill, which keeps the page cache."""
        self._copying = True
        killed(root, target)
        for path in sorted(filter(_is_followed, root.glob("**/packs/*"))):
            copy, versions = target / path.relative_to(root), self._versions.get(path, [b""])
            if chance is not None and path not in self._named and chance.random() < 0.5:
                copy.unlink()
                continue
            if chance is not None and len(versions) > 1:
                copy.write_bytes(_mixed(versions, chance))
            self._versions[copy] = list(versions) if chance is None else [copy.read_bytes()]
            if chance is not None or path in self._named:
                self._named.add(copy)
        self._copying = False
        return target

    def drop(self, root):
        """Removes an image."""
        self._copying = True
        shutil.rmtree(root)
        self._versions = {path: its for path, its in self._versions.items() if not path.is_relative_to(root)}
        self._copying = False


def _mixed(versions, chance):
    def any_version():
        return chance.choice([versions[0], versions[-1], chance.choice(versions)])

    size, parts = len(any_version()), []
    for page in range(0, size, BLOCK):
        unit = SECTOR if chance.random() < TORN_CHANCE else BLOCK
        parts += (any_version()[at : at + unit].ljust(unit, b"\0") for at in range(page, page + BLOCK, unit))
    return b"".join(parts)[:size]
