"""Checks that a data disk that hangs cannot stop a node's event loop, which serves its guests."""

import asyncio
import traceback

from sheepdog_store_packs.checksums import SideFiles
from sheepdog_store_packs.commits import LoggedDisk
from sheepdog_store_packs.disks import PackDisks
from sheepdog_store_packs.files import PackFiles
from sheepdog_store_packs.index import Index

from ..system import files
from ..system.kernel import kernel
from ..system.storage import File, FileSystem
from . import hooks


class EventLoop:
    def __init__(self, watch):
        self._watch = watch
        hooks.before(FileSystem, "before_change", self._touched)
        hooks.before(FileSystem, "wait_for_device", self._touched)
        hooks.before(files.Descriptor, "__init__", lambda _, inode, *__: self._touched(inode.system))
        # Whatever the page cache has: Linux may read ahead, or read an extent tree, also with RWF_NOWAIT.
        hooks.before(File, "read", lambda file, *_: self._touched(file.system))
        hooks.before(files.Status, "__init__", lambda _, inode: self._touched(inode.system))
        for owner, name in ((PackDisks, "locked"), (Index, "_query"), (PackFiles, "read"), (LoggedDisk, "sync")):
            hooks.before(owner, name, self._may_wait)
        hooks.before(SideFiles, "read", self._may_wait)

    def _may_wait(self, *_):
        """These calls read the disk, or wait for a thread that does."""
        if asyncio._get_running_loop() is not None and (running := self._watch.here()) and running.is_member:
            raise AssertionError(f"{running.node.name} may wait for its store on its event loop: {_caller()}")

    def _touched(self, system):
        """Neither the loop itself waits for a data disk, nor a thread with a lock that the loop takes."""
        is_alive = kernel.current and kernel.current.process.alive  # a fault damages files in the thread that it ends
        running = is_alive and not system.volatile and self._watch.here()
        # The second node of a host has its base directory on its disk.
        if not running or running.node.index or system is running.node.host.disks["/"] or not running.is_member:
            return
        what = f"{running.node.name} waits for a data disk"
        assert asyncio._get_running_loop() is None, f"{what} on its event loop: {_caller()}"
        assert not any(disk.lock._is_owned() for disk in running.disks), f"{what} with the disk's lock: {_caller()}"


def _caller():
    return " < ".join(frame.name for frame in reversed(traceback.extract_stack()) if "sheepdog" in frame.filename)
