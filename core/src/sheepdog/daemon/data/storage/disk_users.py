"""Finds out who uses a directory or a device of this host, before it is erased.

It sees the processes that the caller may inspect: all of them as root, and otherwise those of the same user.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from sheepdog.daemon.data.storage.identity_files import read_identity
from sheepdog.errors import ConfigError
from sheepdog.model.inert import inert
from sheepdog.toolkit import linux


class OpenFile(NamedTuple):
    """:param link: the descriptor's entry in /proc."""

    pid: int
    link: str
    path: str

    @property
    def process(self) -> str:
        """For a message."""
        with suppress(OSError), open(f"/proc/{self.pid}/comm", errors="replace") as name:
            return f"the process {self.pid} ({inert(name.read().strip())})"
        return f"the process {self.pid}"


def open_files() -> Iterator[OpenFile]:
    """Those of all processes. Touches no disk."""
    for link in glob.iglob("/proc/[0-9]*/fd/*"):
        with suppress(OSError):
            yield OpenFile(int(link.split("/")[2]), link, os.readlink(link))


def obstacle(directory: str, node: str = "") -> str | None:
    """Why the directory must not be erased; ``None`` if nothing else uses it.

    :param node: the address of the node that gets the directory. It may have used it before.
    """
    real = os.path.realpath(directory)
    for point, _ in linux.mounts():
        if point != real and _within(point, real):
            return f"another file system is mounted at {point}"
    if reason := node_using(directory, node):
        return reason
    files = list(open_files())
    spared = {one.pid for one in files if node and _node_of(one)[0] == node}
    found = (one for one in files if one.pid not in spared and _within(one.path, real) and one.path != real)
    return next((f"{one.process} uses {inert(one.path)}" for one in found), None)


def node_using(directory: str, node: str = "") -> str | None:
    """Names a running node, other than ``node``, that has a disk in or around the directory; ``None`` for none."""
    real = os.path.realpath(directory)
    for address, disks in map(_node_of, open_files()):
        if address != node and (used := [disk for disk in disks if _within(disk, real) or _within(real, disk)]):
            return f"the node {address} runs on this host, and stores its objects in {used[0]}"
    return None


def _node_of(lock: OpenFile) -> tuple[str, list[str]]:
    """The address and the disks of a node, if the file is its lock. A store may keep no other file open."""
    base, name = os.path.split(lock.path)
    with suppress(OSError, ConfigError):
        # The process may have other mounts, in which the path means another file.
        if name == "lock" and os.path.samefile(lock.link, lock.path) and (found := read_identity(base)):
            return found[0].address, [os.path.realpath(path) for path, disk in found[1].items() if not disk.out]
    return "", []


def _within(path: str, directory: str) -> bool:
    return f"{path}/".startswith(f"{directory.rstrip('/')}/")
