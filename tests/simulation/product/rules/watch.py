"""What the rules share: the running nodes with their disks, and the promises about each object."""

import itertools
from dataclasses import dataclass, field
from types import SimpleNamespace

from sheepdog.api import REPLICA, ShardKey
from sheepdog.daemon.repair.disks.bay import DiskBay
from sheepdog.daemon.repair.recovery.transfer import bad_blocks
from sheepdog.daemon.sheep import Sheep
from sheepdog.daemon.state import OK
from sheepdog.model.ids import index_of, inode_oid, is_inode, vid_of
from sheepdog.model.inode import map_offset
from sheepdog.model.overlays import owner_of
from sheepdog_store_packs.layout import Name
from sheepdog_store_packs.restoring import OpenedDisk

from ..system.kernel import kernel
from ..system.storage import PAGE, ZEROS
from . import hooks
from .stored import StoredNode, read_layout


@dataclass(eq=False)
class Running:
    """One process of a node."""

    node: object
    stored: StoredNode
    sheep: Sheep | None = None
    disks: list = field(default_factory=list)  # each ``PackDisk`` that it has opened
    returning: list = field(default_factory=list)  # those of them that it has opened outside its store
    checked: dict = field(default_factory=dict)  # by oid, what it serves and is known to have all promises
    is_due: bool = False

    def key_of(self, oid):
        """The object's placement as this node sees it, and the shard that belongs here or None."""
        placement = self.sheep.placer.placement(oid)
        return placement, ShardKey(
            oid, REPLICA if placement.identical else placement.index
        ) if placement.local else None

    @property
    def is_member(self):
        return self.sheep is not None and self.sheep.state.status is OK

    def would_read(self, oid):
        """Whether the node would answer a read from its own replica now, by its own clock."""
        current, kernel.current = kernel.current, SimpleNamespace(process=self.node.process, spins=0)
        try:
            return self.sheep.state.serving and self.sheep.gateway.reads_here(oid, self.key_of(oid)[0])
        finally:
            kernel.current = current

    @property
    def shards(self):
        return self.sheep.gateway.shards

    @property
    def open_disks(self):
        """Those that the node serves from.

        Each attempt to open a full disk leaves an object that the store never uses. A disk that returns is opened by
        itself, while it gets its logged writes and its shards become stale.
        """
        loaded = [disk for disk in self.disks if getattr(disk, "_is_loaded", False) and not disk._closed]
        return [disk for disk in loaded if disk not in self.returning]

    def live(self, key):
        """The live shard as the process has it, or None."""
        name = Name(*key)
        for disk in self.open_disks:
            if name not in disk.lost:
                pending = disk.pending.shards
                layout = (
                    pending[name] if name in pending else self.stored.disk(disk.directory).refresh().indexed.get(name)
                )
                if layout is not None:
                    return Live(self.node.host, disk, layout)
        return None


class Live:
    """A shard as a read would find it, with what is only in the page cache or in memory."""

    def __init__(self, host, disk, layout):
        self.host, self.disk, self.layout = host, disk, layout

    def pack(self, slot):
        return self.host.find(self.disk.files.path(slot >> 32))

    def blocks(self, slot, first, end):
        pages, start = self.pack(slot).pages, (slot & 0xFFFFFFFF) // PAGE
        data = bytearray().join([pages.get(at, ZEROS) for at in range(start + first, start + end)])
        for change in self.disk.blocks.unapplied.get(slot, ()):
            at = (change.first - first) * PAGE
            if change.held and (low := max(at, 0)) < (high := min(at + len(change.data), len(data))):
                data[low:high] = change.data[low - at : high - at]
        return data

    def read(self, offset, length):
        return read_layout(self.layout, offset, length, self.blocks)


class Watch:
    def __init__(self, world):
        self.world = world
        self.promises = {}  # by oid
        self.unfinished = {}  # the changes that may still take effect, each with its request and its process
        self.now = itertools.count().__next__
        self._stored = {}
        self._with_placeholders = set()
        hooks.before(bad_blocks, "create", self._inherits_damage)
        hooks.after(Sheep, "__init__", lambda sheep, *_: setattr(self.here(), "sheep", sheep))
        hooks.before(OpenedDisk, "_load", self._opened)
        self._alone = set()  # the threads that do nothing but prepare a disk that returns
        hooks.before(DiskBay, "open_alone", lambda *_: self._alone.add(kernel.current))

    def _opened(self, disk):
        running = self.here()
        running.stored.disk(disk.directory)
        if disk not in running.disks:
            running.disks.append(disk)
        if kernel.current in self._alone:
            running.returning.append(disk)

    def _inherits_damage(self, *_, **__):
        """The node stores a shard whose only source has bad blocks. It keeps those bad on purpose."""
        node = self.here().node
        assert self.world.damaged, f"{node.name} rebuilds a shard with bad blocks, but no disk has any"
        self._with_placeholders.add(node)

    def here(self):
        """The node whose thread is running, or None."""
        process = kernel.current.process
        if "rules" not in process.private:
            node = next((node for node in getattr(process.host, "nodes", ()) if node.process is process), None)
            process.private["rules"] = node and Running(node, self.stored(node))
        return process.private["rules"]

    def stored(self, node):
        return self._stored.get(node) or self._stored.setdefault(node, StoredNode(node.host, node.base))

    def node(self, node_id):
        return next(node for host in self.world.hosts for node in host.nodes if node.address == node_id.text)

    def running(self, node):
        return node.process and node.process.private.get("rules")

    def members(self):
        """The running nodes that believe they are members, and have a store."""
        found = filter(None, map(self.running, self.world.nodes()))
        return [one for one in found if one.is_member and one.shards is not None]

    def is_sound(self, node):
        return node.host.name not in self.world.damaged and node not in self._with_placeholders

    def is_needed(self, oid, vdis):
        """It is the inode of a volume that exists in that table, or such an inode certainly names it."""
        if vid_of(oid) not in vdis.schemes or not self.promises[oid].known():
            return False
        if is_inode(oid):
            return vid_of(oid) not in vdis.deleted
        at, entry = map_offset(index_of(oid)), owner_of(oid).to_bytes(4, "little")
        inodes = (self.promises.get(inode_oid(vid)) for vid in vdis.schemes if vid not in vdis.deleted)
        ranges = (one for inode in inodes if inode is not None and _has_name(inode) for one in inode.known(at, at + 4))
        return any(all(one.part(begin, end) == entry for one in candidates) for begin, end, candidates in ranges)

    def holds(self, node, oid, placement, begin=0, end=1 << 62):
        """The indexes of the node's durable shards, live or stale, that keep the promises about this range."""
        promises = self.promises[oid]
        for version in self.stored(node).versions(oid):
            index = version.name.shard
            if (index < 0) == placement.identical and not promises.missed_by(
                version.read, placement, index, begin, end
            ):
                yield index, version


def _has_name(inode):
    """A deletion clears it first."""
    return any(all(any(one.part(0, 1)) for one in candidates) for _, _, candidates in inode.known(0, 1))
