"""What the parts of one open volume share: its identity, its geometry, and its block map in memory.

Any number of sheep, and clients of the classic protocol, may have the volume open too. They stay consistent without a
message per request:

* One gateway at a time holds the volume's *map lease* (``catalog.map_leases``). Its map in memory is **exact**, because
  no other gateway allocates, copies or frees an object. A gateway that is alone holds the lease from the open on.
* The other gateways check each read and write against the inode, and ask for the lease before they allocate, copy,
  discard or free anything. The gateway that holds it finishes its map changes and then releases it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Protocol

from sheepdog.daemon.control.catalog.interface import VdiControl
from sheepdog.daemon.data.requests.failures import FailureLog
from sheepdog.daemon.data.volume_io.block_map import FlatMap, Owners
from sheepdog.daemon.data.volume_io.object_io import ObjectIO
from sheepdog.daemon.data.volume_io.tree_map import TreeMap
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.state import always
from sheepdog.errors import SheepdogError
from sheepdog.model.inode import MAP_ENTRIES, InodeHeader
from sheepdog.wire.results import Result


class _Unknown(dict[int, int]):
    """The map of a frozen device: every owner is -1, which matches no vid."""

    def __missing__(self, index: int) -> int:
        return -1


UNKNOWN = _Unknown()


class Resumable(Protocol):
    """A request that waits; see ``object_requests.Waiting``."""

    def resume(self) -> None: ...
    def fail(self, error: Exception) -> None: ...


class DeviceState:
    """One volume or snapshot that is open in this sheep. Its map is unknown until the first ``adopt``."""

    header: InodeHeader
    map: FlatMap | TreeMap

    def __init__(self, io: ObjectIO, control: VdiControl, spawn: Spawn, vid: int, *, snapshot: bool) -> None:
        self.io = io
        self.control = control
        self.spawn = spawn
        self.vid = vid
        self.coming = vid  # the vid that is being loaded, when the volume continues under a new one
        self.snapshot = snapshot  # opened as a snapshot; stays one
        self.serving: Callable[[], bool] = always if snapshot else control.serving
        self.now = control.now
        self.locked = False  # by this sheep, where the cluster has locks
        self.ended: Exception | None = None
        self.exact = 0  # 0 if the map is not exact; otherwise a number that differs each time it becomes exact
        self.generation = 0  # incremented whenever all cached state of the volume becomes invalid
        self.rejoined_at = float("-inf")  # when this sheep last rejoined the cluster
        self.frozen = True
        self.owners: Owners = UNKNOWN
        self.size = 0
        self.busy: dict[int, list[Resumable]] = {}  # index -> the requests that wait for it
        self.changing: set[int] = set()  # busy indexes whose entries are being written to the inode
        self.for_reload: list[Resumable] = []
        self.for_lease: list[Resumable] = []
        self._awaited_since = 0.0
        self._failures = FailureLog(control.now)

    def adopt(self, header: InodeHeader, map_: FlatMap | TreeMap) -> None:
        """Installs the header and the map that requests use from now on."""
        self.header = header
        self.vid = self.coming = header.vdi_id
        self.shift = header.block_size_shift
        self.size = header.vdi_size if header.is_hypervolume else min(header.vdi_size, MAP_ENTRIES << self.shift)
        self.object_bytes = 1 << self.shift
        self.offset_mask = self.object_bytes - 1
        self.copies = header.nr_copies
        self.policy = header.copy_policy
        self.map = map_
        self.owners = map_.owners
        self.frozen = False

    @property
    def label(self) -> str:
        """The name, for logs."""
        header = getattr(self, "header", None)
        return header.name.decode(errors="backslashreplace") if header is not None else f"vid={self.vid:x}"

    def still_exact(self, exact: int) -> bool:
        """Whether no other gateway has changed the map since ``self.exact`` was that number."""
        return not self.frozen and self.control.map_lease(self.vid) == exact

    def cut(self, offset: int, length: int) -> Iterator[tuple[int, int, int, int]]:
        """(index, start in the object, start in the request, bytes) of each part."""
        at = 0
        while at < length:
            start = (offset + at) & self.offset_mask
            count = min(self.object_bytes - start, length - at)
            yield (offset + at) >> self.shift, start, at, count
            at += count

    def bytes_of(self, index: int) -> int:
        """How much of the object lies in the volume."""
        return min(self.object_bytes, self.size - (index << self.shift))

    def log_failure(self, request: str, error: Exception) -> None:
        """Logs why the client gets an error."""
        result = error.result if isinstance(error, SheepdogError) else Result.SYSTEM_ERROR
        self._failures.log(f"volume {self.label}", request, result, str(error))

    @property
    def longest_wait_s(self) -> float:
        """How long the requests that wait for the map have been waiting."""
        return self.now() - self._awaited_since if self.for_reload or self.for_lease else 0.0

    def enqueue(self, part: Resumable, queue: list[Resumable]) -> None:
        """The part waits in ``for_reload`` or ``for_lease``."""
        if not self.for_reload and not self.for_lease:
            self._awaited_since = self.now()
        queue.append(part)


def start_waiting(queue: list[Resumable], error: Exception | None) -> None:
    """Empties the queue, and resumes each request or fails it with the error."""
    parts = queue.copy()
    queue.clear()
    for part in parts:
        if error is None:
            part.resume()
        else:
            part.fail(error)
