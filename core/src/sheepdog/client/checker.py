"""Compares all copies of objects and repairs them; several objects at a time, each thread with its own connections.

A difference may be a write in flight, so the checker reads again, and compares only the blocks that have not changed
meanwhile. The object's primary decides in the object's queue whether a replica is replaced or a shard rebuilt. The
original's sheep cannot do that for shards, so there the checker writes the shard itself, as the original's dog does.
"""

from __future__ import annotations

import hashlib
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from struct import Struct
from typing import TYPE_CHECKING, Any, NamedTuple

from sheepdog.client import admin, orders, placing, volume
from sheepdog.client.admin import Call
from sheepdog.client.connection import Connection, Response
from sheepdog.errors import PluginMissing, ProtocolError, SheepdogError, TransportError
from sheepdog.model.ids import data_oid, format_oid, index_of, is_data, object_bytes, vmstate_oid
from sheepdog.model.inode import MAP_ENTRY_BYTES, InodeHeader, map_offset
from sheepdog.model.overlays import owner_of
from sheepdog.wire import commands
from sheepdog.wire.extensions import COMPARE, REPAIR_NEEDLESS, SETTLE
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result, describe

if TYPE_CHECKING:
    from sheepdog.contracts.redundancy import RedundancyScheme
    from sheepdog.model.node import Node


THREADS = 8
READS = 3  # a difference that persists for this many reads is not a write in flight
PAUSE_S = 0.2
BLOCK_BYTES = 4096  # the unit in which shards are compared; a multiple of a shard's part of any stripe

_FORW = Struct("<Q16sH6x")


class Stopped(SheepdogError):
    """The check cannot continue; the message says why."""


class Finding(NamedTuple):
    """Something that was wrong with an object.

    :param repairable: it was repaired, or a run that is not dry would try to.
    """

    text: str
    repairable: bool


class Cluster(NamedTuple):
    """The cluster that is checked, as it was when the check began.

    :param connect: opens a connection to the sheep at an address.
    """

    call: Call
    connect: Callable[[str], Connection]
    nodes: tuple[Node, ...]
    epoch: int
    locator: placing.Locator

    @classmethod
    def of(cls, call: Call, connect: Callable[[str], Connection] = Connection) -> Cluster:
        """Builds the record from what a sheep reports."""
        found = placing.Locator(call, thin=placing.is_thin(call))
        return cls(call, connect, admin.members(call)[0], admin.current_epoch(call), found)


def objects_of(inode: volume.Inode) -> Iterator[int]:
    """The inode object, the nodes of a hypervolume's tree, every allocated data object, and the vm state."""
    header = inode.header
    yield inode.oid
    yield from inode.map.nodes()
    for index, owner in inode.map.items():
        yield data_oid(owner, index)
    if header.is_snapshot:
        for number in range(header.vmstate_objects):
            yield vmstate_oid(header.vdi_id, number)


def is_freed(call: Call, vid: int, oid: int) -> bool:
    """Whether the volume was deleted, or has dropped the object, since its objects were listed.

    Ask this after shards were found missing, because an object is removed only after that. Ask only a thin cluster: a
    classic one gets only the requests of the original's dog.
    """
    try:
        inode = volume.Inode.read(call, vid, header_only=True)
        if inode.header.is_deleted or inode.header.is_hypervolume or not is_data(oid):
            return inode.header.is_deleted
        entry = volume.read_object(call, inode.oid, MAP_ENTRY_BYTES, offset=map_offset(index_of(oid)))
    except volume.ObjectReadError:
        return False
    return int.from_bytes(entry, "little") != owner_of(oid)


class Checker:
    """Checks the objects of one vdi.

    ``wrong`` counts the objects that were not as they should be, and ``unrepaired`` the faults that cannot be repaired.
    """

    def __init__(
        self,
        cluster: Cluster,
        header: InodeHeader,
        found: Callable[[Finding], None],
        *,
        advance: Callable[[int], None] = lambda size_bytes: None,
        dry_run: bool = False,
    ) -> None:
        """Prepares the check.

        :param found: is called with each finding. Worker threads call it and ``advance``, but never two at a time.
        :param advance: is called with the size of each object that is done.
        :param dry_run: report what is wrong, and change nothing.
        :raises SheepdogError: there are too few zones for the erasure code, or no installed plugin supports it.
        """
        self.wrong = self.unrepaired = 0
        self._dry_run = dry_run
        self._cluster = cluster
        self._header = header
        self._ring = cluster.locator.ring(cluster.nodes, cluster.epoch)
        self._schemes: dict[int, RedundancyScheme] = {}  # by policy byte
        self._found = found
        self._advance = advance
        self._lock = threading.Lock()
        self._local = threading.local()
        self._connections: list[Connection] = []
        if header.copy_policy:
            self._scheme_of(header.nr_copies, header.copy_policy)

    def _scheme_of(self, copies: int, policy: int) -> RedundancyScheme:
        with self._lock:
            if policy not in self._schemes:
                if self._ring.zones < copies:
                    raise Stopped("ABORT: Not enough active zones for consistency-checking erasure coded VDI")
                self._schemes[policy] = _scheme(self._cluster.call, copies, policy)
            return self._schemes[policy]

    def check(self, oids: Iterable[int]) -> None:
        """Compares the replicas or shards of every object, and repairs them where possible.

        :raises Stopped: an object could not be examined.
        """
        try:
            with ThreadPoolExecutor(THREADS) as pool:
                for _ in pool.map(self._check_and_count, oids):  # a failure cancels what has not begun
                    pass
        finally:
            for connection in self._connections:
                connection.close()

    def _check_and_count(self, oid: int) -> None:
        self._check_object(oid)
        with self._lock:
            self._advance(object_bytes(oid, self._header.block_size_shift))

    def _check_object(self, oid: int) -> None:
        copies, policy = self._cluster.locator.redundancy_of(oid, self._header)
        nodes = self._cluster.locator.nodes_of(self._ring, oid, copies, policy)
        if policy:
            self._check_shards(oid, nodes, self._scheme_of(copies, policy))
        else:
            self._check_copies(oid, nodes)

    def _is_freed(self, oid: int) -> bool:
        with self._lock:
            return self._cluster.locator.thin and is_freed(self._cluster.call, self._header.vdi_id, oid)

    # --- replicas ---

    def _digests(self, oid: int, nodes: tuple[Node, ...]) -> tuple[dict[int, bytes], set[int]]:
        """The replicas' digests by the index of their node, and the indexes of those that fail their checksums."""
        digests: dict[int, bytes] = {}
        corrupt: set[int] = set()
        for at, node in enumerate(nodes):
            response = self._inspect(node, oid, Op.GET_HASH, tgt_epoch=self._cluster.epoch)
            if response.result == Result.SUCCESS:
                digests[at] = response.header[24:44]
            elif response.result == Result.EIO:
                corrupt.add(at)
        return digests, corrupt

    def _in_doubt(self, digests: dict[int, bytes]) -> bool:
        """Whether the checker would report a difference itself. Before a repair, the primary compares again."""
        return len(set(digests.values())) > 1 and (self._dry_run or _no_majority(digests))

    def _steady_digests(self, oid: int, nodes: tuple[Node, ...]) -> tuple[dict[int, bytes], set[int]]:
        """As ``_digests``, but without the differences that writes in flight cause."""
        digests, corrupt = self._digests(oid, nodes)
        written = False
        for _ in range(READS - 1):
            if not self._in_doubt(digests):
                break
            time.sleep(PAUSE_S)
            before = digests
            digests, corrupt = self._digests(oid, nodes)
            written |= digests != before
        if not (written and self._in_doubt(digests)):
            return digests, corrupt
        # A guest that writes without a pause changes the object between any two digests.
        length = object_bytes(oid, self._header.block_size_shift)
        earlier, _ = self._read_shards(oid, nodes, length)
        time.sleep(PAUSE_S)
        copies, corrupt = self._read_shards(oid, nodes, length)
        return {at: hashlib.sha256(part).digest() for at, part in _unchanged(earlier, copies).items()}, corrupt

    def _check_copies(self, oid: int, nodes: tuple[Node, ...]) -> None:
        digests, corrupt = self._steady_digests(oid, nodes)
        if len(digests) < len(nodes) and self._is_freed(oid):
            return
        if not digests:
            self._wrong(f"no good copy of {format_oid(oid)}" if corrupt else f"no node has {format_oid(oid)}")
            return
        if _no_majority(digests):
            self._wrong(f"no majority of {format_oid(oid)}")
            return
        digest, _ = Counter(digests.values()).most_common(1)[0]
        if self._dry_run:
            found = [
                f"{'corrupt' if at in corrupt else 'differing' if at in digests else 'missing'} {format_oid(oid)}"
                f" on {node.id.text}"
                for at, node in enumerate(nodes)
                if digests.get(at) != digest
            ]
            self._say(*found)
            return
        source = next(nodes[at] for at in digests if digests[at] == digest)
        for at, node in enumerate(nodes):
            if digests.get(at) == digest:
                continue
            variant = _FORW.pack(oid, source.id.address, source.id.port)
            response = self._call(node, oid, Op.REPAIR_REPLICA, variant=variant)
            if response.result == Result.SUCCESS:
                if response.variant[0] == REPAIR_NEEDLESS and at not in corrupt:
                    continue  # a write was in flight during the comparison
                known = at in digests or at in corrupt
                self._say(f"fixed {'replica' if known else 'missing'} {format_oid(oid)}")
            else:
                self._wrong(f"failed to repair object {format_oid(oid)} from {source.id.text} to {node.id.text}")

    # --- shards ---

    def _read_shard(self, oid: int, node: Node, at: int, length: int) -> Response:
        epoch = self._cluster.epoch
        return self._inspect(node, oid, Op.READ_PEER, epoch=epoch, tgt_epoch=epoch, ec_index=at, data_length=length)

    def _read_shards(self, oid: int, nodes: tuple[Node, ...], length: int) -> tuple[dict[int, bytearray], set[int]]:
        """The shards or replicas that exist and may be right, by index, and the indexes of the corrupt ones."""
        shards: dict[int, bytearray] = {}
        corrupt: set[int] = set()
        for at, node in enumerate(nodes):
            response = self._read_shard(oid, node, at, length)
            if response.result == Result.SUCCESS:
                shards[at] = response.body
            elif response.result == Result.EIO:
                corrupt.add(at)
        return shards, corrupt

    def _check_shards(self, oid: int, nodes: tuple[Node, ...], scheme: RedundancyScheme) -> None:
        length = scheme.shard_bytes(object_bytes(oid, self._header.block_size_shift))
        shards, corrupt = self._read_shards(oid, nodes, length)
        steady: dict[int, bytearray] = shards
        for _ in range(READS - 1):
            if len(shards) < len(nodes) or _fit(scheme, steady):
                break
            time.sleep(PAUSE_S)
            before = shards
            shards, corrupt = self._read_shards(oid, nodes, length)
            steady = _unchanged(before, shards)
        missing = [at for at in range(len(nodes)) if at not in shards]
        if not missing:
            if not _fit(scheme, steady):
                self._wrong(f"object {format_oid(oid)} is inconsistent")
            return
        if self._is_freed(oid):
            return
        spare = scheme.shards - scheme.shards_to_read
        if len(missing) > spare:
            self._wrong(
                f"failed to rebuild object {format_oid(oid)}. {len(missing)} copies get lost, more than {spare}"
            )
        elif self._dry_run:
            self._say(
                *(f"{_word(at, corrupt)} {format_oid(oid)}, copy index {at} on {nodes[at].id.text}" for at in missing)
            )
        else:
            enough = dict(list(shards.items())[: scheme.shards_to_read])
            self._repair_shards(oid, nodes, {at: bytes(scheme.rebuild(at, enough)) for at in missing}, corrupt)

    def _repair_shards(self, oid: int, nodes: tuple[Node, ...], wanted: dict[int, bytes], corrupt: set[int]) -> None:
        asked = self._call(nodes[0], oid, COMPARE if corrupt else SETTLE, epoch=self._cluster.epoch, oid=oid)
        if asked.result in (Result.OLD_NODE_VER, Result.NEW_NODE_VER):
            raise Stopped(f"failed to read {format_oid(oid)} from {nodes[0].id.text}, {describe(asked.result)}")
        for at, shard in wanted.items():
            node = nodes[at]
            if asked.result == Result.INVALID_PARMS:
                repaired = self._write_shard(oid, node, at, shard)
            else:
                repaired = self._read_shard(oid, node, at, len(shard)).result == Result.SUCCESS
            if repaired:
                self._say(f"fixed {_word(at, corrupt)} {format_oid(oid)}, copy index {at}")
            else:
                self._wrong(f"failed to repair object {format_oid(oid)} from {nodes[0].id.text} to {node.id.text}")

    def _write_shard(self, oid: int, node: Node, at: int, shard: bytes) -> bool:
        copies, policy = self._cluster.locator.redundancy_of(oid, self._header)
        response = self._call(
            node, oid, Op.CREATE_AND_WRITE_PEER, epoch=self._cluster.epoch, oid=oid, ec_index=at,
            copies=copies, copy_policy=policy, body=shard,
        )  # fmt: skip
        return bool(response.result == Result.SUCCESS)

    # --- requests ---

    def _inspect(self, node: Node, oid: int, opcode: int, **fields: int) -> Response:
        """An answer with SUCCESS, with NO_OBJ, or with EIO if the node knows that its shard is corrupt."""
        response = self._call(node, oid, opcode, oid=oid, **fields)
        if response.result not in (Result.SUCCESS, Result.NO_OBJ, Result.EIO):
            raise Stopped(f"failed to read {format_oid(oid)} from {node.id.text}, {describe(response.result)}")
        return response

    def _call(self, node: Node, about: int, opcode: int, **fields: Any) -> Response:  # Any: Connection.request
        pool: dict[str, Connection] | None = getattr(self._local, "pool", None)
        if pool is None:
            pool = self._local.pool = {}
        address = node.id.text
        try:
            connection = pool.get(address)
            if connection is None:
                connection = pool[address] = self._cluster.connect(address)
                self._connections.append(connection)
            return connection.request(opcode, **fields)
        except (TransportError, ProtocolError) as error:
            raise Stopped(f"failed to read {format_oid(about)} from {address}, {describe(Result.EIO)}") from error

    def _say(self, *lines: str) -> None:
        with self._lock:
            self.wrong += bool(lines)
            for line in lines:
                self._found(Finding(line, repairable=True))

    def _wrong(self, text: str) -> None:
        with self._lock:
            self.wrong += 1
            self.unrepaired += 1
            self._found(Finding(text, repairable=False))


def _word(at: int, corrupt: set[int]) -> str:
    return "corrupt" if at in corrupt else "missing"


def _no_majority(digests: dict[int, bytes]) -> bool:
    return bool(digests) and Counter(digests.values()).most_common(1)[0][1] * 2 <= len(digests)


def _fit(scheme: RedundancyScheme, shards: dict[int, bytearray]) -> bool:
    return not any(shards.values()) or scheme.verify(shards)


def _unchanged(before: dict[int, bytearray], now: dict[int, bytearray]) -> dict[int, bytearray]:
    """Keeps only the blocks that no shard changed between two reads. A mismatch there is not a write in flight."""
    if before.keys() != now.keys():
        return now
    length = len(next(iter(now.values()), b""))
    every = [slice(start, start + BLOCK_BYTES) for start in range(0, length, BLOCK_BYTES)]
    blocks = [block for block in every if all(before[at][block] == shard[block] for at, shard in now.items())]
    return {at: bytearray().join(shard[block] for block in blocks) for at, shard in now.items()}


def _scheme(call: Call, copies: int, policy: int) -> RedundancyScheme:
    from sheepdog import plugins

    coding = orders.send(call, commands.Coding(policy=policy))
    if coding is not None:
        return plugins.make_redundancy(coding["plugin"]).scheme(policy, copies)
    for factory in plugins.make_redundancies():
        if factory.accepts(policy):
            return factory.scheme(policy, copies)
    raise PluginMissing("no installed plugin supports this erasure code; try: pip install sheepdog-redundancy-ec")
