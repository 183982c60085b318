"""The directories and files of the file system, by their paths.

================== =====================================================================================
cluster/info       what ``dog cluster info`` prints; so ``node/list``, ``node/info``, ``vdi/list``
vdi/mount          the name of a volume written to it makes the volume appear in ``volume`` (again)
vdi/unmount        ... and here disappear from there; the volume itself is not touched
volume/NAME        a volume
snapshot/NAME@TAG  a snapshot
config/page_cache  1 if the kernel may keep what volumes hold that are opened from now on, else 0
config/object_cache taken for scripts that set it; there is no such cache
config/sheep_info  the sheep that is asked, ``HOST:PORT``
================== =====================================================================================
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from sheepdog.api import OutsideContext, VdiLocked, VdiNotFound, VolumeInfo, VolumeSummary
from sheepdog_frontend_fuse.errnos import refusal
from sheepdog_frontend_fuse.handles import Handle, Text, VolumeFile
from sheepdog_frontend_fuse.names import file_name, find_snapshot, snapshot_file, volume_name
from sheepdog_frontend_fuse.options import Options

FRESH_S = 1.0  # how long a report or a listing is cached
CLOSE_S = 2.0  # the kernel reports a close only after close(2) has returned, usually within milliseconds
RETRY_S = 0.05
HTTP_VOLUME_BYTES = 1 << 54  # accounts and buckets of the HTTP service are hyper volumes of the largest size
HTTP_USERS = "http-users"
DIRECTORIES = ("cluster", "config", "node", "snapshot", "vdi", "volume")
REPORTS = {
    "cluster/info": ("cluster", "info"),
    "node/list": ("node", "list"),
    "node/info": ("node", "info"),
    "vdi/list": ("vdi", "list"),
}


@dataclass(frozen=True, slots=True)
class Attributes:
    """The attributes that stat(2) reports."""

    mode: int
    size: int = 0
    used_bytes: int = 0
    changed_s: float = 0.0


class Tree:
    """The files of one mount."""

    def __init__(self, context: OutsideContext, options: Options) -> None:
        self._volumes = context.volumes
        self._report = context.report
        self._options = options
        self._page_cache = options.page_cache
        self._object_cache = False
        self._shown: dict[str, bool] = {}  # by name: the visibility set through vdi/mount and vdi/unmount
        self._since = time.time()
        self._texts: dict[str, tuple[float, bytes]] = {}
        self._listed: dict[str, tuple[float, VolumeSummary]] = {}  # by path
        self._orders: dict[str, tuple[Callable[[], str], Callable[[str], None]]] = {
            "vdi/mount": (str, self._show),
            "vdi/unmount": (str, self._hide),
            "config/page_cache": (lambda: f"{self._page_cache:d}\n", self._set_page_cache),
            "config/object_cache": (lambda: f"{self._object_cache:d}\n", self._set_object_cache),
            "config/sheep_info": (lambda: f"{self._volumes.address}\n", self._set_sheep),
        }

    # ---- lookups

    def names(self, path: str) -> Sequence[str]:
        """What is in a directory."""
        if not path:
            return DIRECTORIES
        if path in ("volume", "snapshot"):
            return self._list(path)
        if path not in DIRECTORIES:
            raise refusal(errno.ENOTDIR if "/" in path else errno.ENOENT)
        known = (*REPORTS, *self._orders)
        return [name.removeprefix(f"{path}/") for name in known if name.startswith(f"{path}/")]

    def _list(self, directory: str) -> Sequence[str]:
        now = time.monotonic()
        found: dict[str, tuple[float, VolumeSummary]] = {}
        for summary in self._volumes.list():
            info = summary.info
            if info.snapshot == (directory == "snapshot") and (info.snapshot or self._visible(info)):
                name = snapshot_file(info) if info.snapshot else file_name(info.name)
                found[f"{directory}/{name}"] = (now, summary)
        self._listed = found
        return [path.removeprefix(f"{directory}/") for path in found]

    def attributes(self, path: str) -> Attributes:
        """:raises OSError: no such file."""
        if not path or path in DIRECTORIES:
            return Attributes(stat.S_IFDIR | 0o755, changed_s=self._since)
        if path in REPORTS:
            return Attributes(stat.S_IFREG | 0o444, len(self._text(path)), changed_s=time.time())
        if path in self._orders:
            return Attributes(stat.S_IFREG | 0o644, len(self._orders[path][0]()), changed_s=self._since)
        at, summary = self._listed.get(path, (0.0, None))
        if summary is None or time.monotonic() - at > FRESH_S:
            summary = self._find(path)
        info = summary.info
        mode = (0o444 if info.snapshot else 0o666) & ~self._options.umask
        return Attributes(stat.S_IFREG | mode, info.size_bytes, summary.used_bytes, info.since)

    def _find(self, path: str) -> VolumeSummary:
        directory, _, name = path.partition("/")
        if directory == "snapshot":
            return find_snapshot(self._volumes, name)
        if directory != "volume" or "/" in name:
            raise refusal(errno.ENOENT)
        summary = self._volumes.find(volume_name(name))
        if not self._visible(summary.info):
            raise refusal(errno.ENOENT)
        return summary

    def _visible(self, info: VolumeInfo) -> bool:
        """Hides the volumes of the HTTP service by default, because a write or an ``rm`` would destroy its objects."""
        return self._shown.get(info.name, info.size_bytes != HTTP_VOLUME_BYTES and info.name != HTTP_USERS)

    def _text(self, path: str) -> bytes:
        at, text = self._texts.get(path, (0.0, b""))
        if not text or time.monotonic() - at > FRESH_S:
            text = self._report(REPORTS[path])
            self._texts[path] = (time.monotonic(), text)
        return text

    def space(self) -> tuple[int, int]:
        """Bytes of storage, and how many of them are free."""
        return self._volumes.space()

    # ---- operations on files

    def open(self, path: str, flags: int) -> Handle:
        """:raises OSError: there is no such file, or it cannot be opened with these flags."""
        writes = flags & os.O_ACCMODE != os.O_RDONLY
        if path in REPORTS:
            if writes:
                raise refusal(errno.EACCES)
            return Text(self._text(path))
        if path in self._orders:
            read, order = self._orders[path]
            return Text(read().encode("utf-8", "surrogateescape"), order)
        info = self._find(path).info
        if writes and info.snapshot:
            raise refusal(errno.EROFS)
        new = writes and not info.size_bytes  # an empty volume counts as new
        emptied = writes and not new and bool(flags & os.O_TRUNC)
        return VolumeFile(self._volumes, info, read_only=not writes, new=new, emptied=emptied, cached=self._page_cache)

    def create(self, path: str) -> Handle:
        """Creates an empty volume and opens it."""
        directory, _, name = path.partition("/")
        if directory != "volume" or not name:
            raise refusal(errno.EPERM)
        self._volumes.create(volume_name(name), 0)
        self._listed.pop(path, None)
        self._shown[volume_name(name)] = True
        info = self._volumes.find(volume_name(name)).info
        return VolumeFile(self._volumes, info, read_only=False, new=True, emptied=False, cached=self._page_cache)

    def truncate(self, path: str, size: int) -> None:
        """Like ``Handle.truncate``, for a file that is not open."""
        handle = self.open(path, os.O_WRONLY)
        try:
            handle.truncate(size)
        finally:
            handle.close()
            self._listed.pop(path, None)

    def remove(self, path: str) -> None:
        """Deletes the volume or snapshot. If it is in use, waits a moment for a close that may be on its way."""
        if not path.startswith(("volume/", "snapshot/")):
            raise refusal(errno.EPERM)
        info = self._find(path).info
        deadline = time.monotonic() + CLOSE_S
        while True:
            try:
                self._volumes.delete(info.name, snapshot=info.snap_id if info.snapshot else None)
                break
            except VdiLocked:
                if time.monotonic() >= deadline:
                    raise
                time.sleep(RETRY_S)
        self._listed.pop(path, None)
        if not info.snapshot:
            self._shown.pop(info.name, None)

    # ---- control files

    def _show(self, name: str) -> None:
        self._known(name)
        self._shown[name] = True

    def _hide(self, name: str) -> None:
        if not self._visible(self._known(name)):
            raise refusal(errno.EINVAL)
        self._shown[name] = False

    def _known(self, name: str) -> VolumeInfo:
        try:
            return self._volumes.find(name).info
        except VdiNotFound:
            raise refusal(errno.EINVAL) from None

    def _set_page_cache(self, text: str) -> None:
        self._page_cache = _switch(text)

    def _set_object_cache(self, text: str) -> None:
        self._object_cache = _switch(text)

    def _set_sheep(self, text: str) -> None:
        host, colon, port = text.rpartition(":")
        if not colon or not host or not (port.isascii() and port.isdigit() and 0 < int(port) < 1 << 16):
            raise refusal(errno.EINVAL)
        self._volumes.address = text


def _switch(text: str) -> bool:
    try:
        return bool(int(text))
    except ValueError:
        raise refusal(errno.EINVAL) from None
