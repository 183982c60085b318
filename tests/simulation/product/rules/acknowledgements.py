"""Follows each change through its gateway, and checks what its acknowledgement promises (docs/durability.md)."""

import struct
from collections import defaultdict

from sheepdog.daemon.data.objects.flushes import Flushes
from sheepdog.daemon.data.objects.gateway import Gateway
from sheepdog.daemon.data.objects.references import is_map_write
from sheepdog.daemon.repair.recovery.records import notes
from sheepdog.daemon.repair.recovery.records.groups import bitmaps_of
from sheepdog.daemon.repair.recovery.recovery import Recovery
from sheepdog.daemon.state import SheepState
from sheepdog.model.epochs import epoch_file_name
from sheepdog.model.ids import is_data, is_inode, vid_of
from sheepdog.model.inode import MAP_OFFSET
from sheepdog.model.map_writes import given
from sheepdog.wire.extensions import DISCARD, FORWARD_CREATE, FORWARD_REMOVE, FORWARD_WRITE
from sheepdog.wire.results import Result
from sheepdog_store_packs.layout import LIVE

from ..system.kernel import kernel
from ..system.storage import PAGE
from . import hooks
from .ledger import ANY, HOLE, ZEROS, Candidate, Change, Promises
from .stored import durable_bytes

INODE_BYTES = MAP_OFFSET + 1024  # the header and the map; the primaries change the reference counts by themselves
FRESH_S = 0.2  # a node keeps its records of a change for longer than this


class Acknowledgements:
    def __init__(self, watch, replicas):
        self._watch, self._replicas = watch, replicas
        self._cached = defaultdict(list)  # by gateway, the acknowledged writes that no flush has covered yet
        self._newest, self._rings = 0, {}
        hooks.before(Gateway, "attempt", self._attempted)
        hooks.after(SheepState, "install", self._installed)
        hooks.before(Recovery, "shard_removed", self._removed)
        flush = Flushes.flush

        def watched_flush(flushes, vid, done, *, report=True, **options):
            flushed = self._flush_begins(flushes, vid, report)
            flush(flushes, vid, lambda *end: (hooks.judged(flushed, end[0]), done(*end)), report=report, **options)

        Flushes.flush = watched_flush

    def _installed(self, state, *_, **__):
        self._newest = max(self._newest, state.epoch)

    # ---- the ledger

    def _removed(self, _, key):
        """A change that is under way may still create the object again, also after later ones."""
        watch = self._watch
        if (former := watch.promises.get(key.oid)) is not None:
            self._check_unneeded(key.oid, former)
            watch.promises[key.oid] = promises = Promises(former.size)
            promises.was_reserved = former.was_reserved
            for change in watch.unfinished:
                if change.oid == key.oid:
                    promises.add(change.begin, change.end, Candidate(change, ANY))

    def _check_unneeded(self, oid, promises):
        """No node removes data that a volume has."""
        watch, running = self._watch, self._watch.here()
        has_data = any(all(any(one.part(at, end)[:16]) for one in some) for at, end, some in promises.known())
        if is_data(oid) and has_data and watch.is_sound(running.node):
            assert not watch.is_needed(oid, running.sheep.state.vdis), (
                f"{running.node.name} removes {oid:016x}, which a volume has"
            )

    def _attempted(self, _, request):
        watch, oid, done = self._watch, request.oid, request.done
        if not request.is_first or request.opcode == FORWARD_REMOVE or not (is_data(oid) or is_inode(oid)):
            return
        running, change, began_s = watch.here(), Change(oid, 0, 0, watch.now()), kernel.now
        size = INODE_BYTES if is_inode(oid) else running.key_of(oid)[0].object_bytes
        promises = watch.promises.get(oid) or watch.promises.setdefault(oid, Promises(size))
        watch.unfinished[change] = request, running
        self._release_garbage(request, change, promises, running)
        self._enter(request, change, promises, running.node.name)
        data = bytes(request.data)

        def ended(result):
            if result or watch.promises.get(oid) is not promises:  # it has failed, or a removal has come between
                watch.unfinished[change] = None, running
            elif request.cached:
                watch.unfinished.pop(change, None)
                change.epoch, change.data = request.epoch, data
                self._cached[request.gateway.flushes].append((change, watch.now(), promises, request.placement))
                self._check_notes(request, change, began_s)
            else:
                watch.unfinished.pop(change, None)
                change.ended, change.epoch = watch.now(), request.epoch
                self._acknowledged(request, change, promises)
                if data or request.opcode != FORWARD_WRITE:  # a repeated preallocation writes nothing, and logs nothing
                    self._check_notes(request, change, began_s)

        request.done = lambda result, data: (hooks.judged(ended, result), done(result, data))

    def _release_garbage(self, request, change, promises, running):
        """A creation that fails may leave shards of two contents, if it replaces an object that no volume has."""
        if request.opcode == FORWARD_CREATE and not self._watch.is_needed(change.oid, running.sheep.state.vdis):
            promises.add(0, promises.size, Candidate(Change(change.oid, 0, 0, change.began, change.began), ANY))

    def _enter(self, request, change, promises, gateway):
        offset, data = request.offset, bytes(request.data)
        end = offset + (request.length if request.opcode == DISCARD else len(data))
        kind = {DISCARD: "discard", FORWARD_CREATE: "creation"}.get(request.opcode, "write")
        change.text = f"the {kind} of {offset}+{end - offset} that {gateway} began at {kernel.now:.6f}"
        change.begin, change.end = min(offset, promises.size), min(end, promises.size)
        candidate = Candidate(change, HOLE if kind == "discard" else data, offset)
        if kind == "write" and is_map_write(change.oid, offset, len(data)):
            for at in given(data[: change.end - offset]):
                promises.add(offset + 4 * at, offset + 4 * at + 4, candidate)
        else:
            promises.add(change.begin, change.end, candidate)
        if kind != "write":
            promises.is_reserved = False
        if kind == "creation":
            source = self._watch.promises.get(request.source) or Promises(promises.size)
            for rest in ((0, change.begin), (change.end, promises.size)):
                for at, stop, inherited in list(source.ranges(*rest)):
                    if request.source:  # whether the copy has holes is up to the store
                        contents = [(ZEROS if one.content is HOLE else one.content, one.offset) for one in inherited]
                    else:
                        contents = [(HOLE if data else ZEROS, 0)]
                    promises.add(at, stop, *(Candidate(change, *content) for content in contents))
            if request.source:  # a large write follows the copy, which its acknowledgement then rules out
                copy = Change(change.oid, change.begin, change.end, change.began, change.began, change.text)
                for at, stop, inherited in list(source.ranges(change.begin, change.end)):
                    contents = [(ZEROS if one.content is HOLE else one.content, one.offset) for one in inherited]
                    promises.add(at, stop, *(Candidate(copy, *content) for content in contents))
            change.begin, change.end = 0, promises.size
            promises.was_reserved |= not (data or request.source) or source.was_reserved

    # ---- durability

    def _acknowledged(self, request, change, promises):
        placement, oid = request.placement, change.oid
        promises.acknowledge(change)
        if request.opcode == FORWARD_CREATE and not (len(request.data) or request.source):
            others = [one for _, _, some in promises.ranges() for one in some if one.change is not change]
            promises.is_reserved = all(one.content not in (ANY, HOLE) for one in others)
        nodes = {at: self._watch.node(node) for at, node in placement.positions.items()}
        zones, promised = len({node.host for node in nodes.values()}), self._promised(oid, placement)
        assert zones >= promised, f"{change.text} to {oid:016x} is acknowledged by {zones} zones, and not {promised}"
        ring = tuple(node.id for node in placement.ring.storage), placement.ring.vacancies
        assert self._rings.setdefault(request.epoch, ring) == ring, f"epoch {request.epoch} has two rings"
        if request.epoch < self._newest:  # the nodes may have handed the object over since
            self._replicas.check_kept(oid, f"{change.text} is acknowledged", change.begin, change.end)
        else:
            for at, node in nodes.items():
                self._check_durable(node, -1 if placement.identical else at, placement, change)
        self._replicas.check_serving(change)
        kernel.marks["rule: an acknowledged change is durable"] += 1

    def _promised(self, oid, placement):
        """The number of zones."""
        scheme, ring = placement.scheme, placement.ring
        full = min(scheme.shards, len({node.zone for node in ring.storage}))
        if self._watch.world.plan.degraded_writes and ring.vacancies.kept and is_data(oid):
            kernel.marks["a degraded write"] += len(placement.positions) < scheme.shards
            return min(full, scheme.shards_to_read + 1)
        return max(full, scheme.shards_to_read)

    def _check_durable(self, node, index, placement, change):
        watch, oid = self._watch, change.oid
        if not watch.is_sound(node):
            return
        what = f"{change.text} to {oid:016x} is acknowledged, but a power cut on {node.name} would"
        held = watch.holds(node, oid, placement, change.begin, change.end)
        version = next((version for its_index, version in held if its_index == index), None)
        assert version is not None, f"{what} lose it"
        count = 1 if index < 0 else placement.scheme.shards_to_read
        bad = version.disk.bad_block(version.layout, change.begin // count // PAGE, -(-change.end // count // PAGE))
        assert bad is None, f"{what} leave block {bad} without its checksum"
        assert watch.stored(node).file(f"epoch/{epoch_file_name(change.epoch)}"), f"{what} lose its epoch"

    # ---- what a node needs to find the object after a crash, or after an absence

    def _check_notes(self, request, change, began_s):
        watch, oid = self._watch, change.oid
        if kernel.now > began_s + FRESH_S or request.epoch < self._newest:
            return
        for node in map(watch.node, request.placement.replica_nodes):
            running = watch.running(node)
            if not (running and running.is_member and watch.is_sound(node)):
                continue
            what = f"{change.text} to {oid:016x} is acknowledged, but {node.name}"
            if request.placement.identical and len(request.placement.replica_nodes) > 1 and request.opcode != DISCARD:
                assert _is_marked(running.stored, oid), f"{what} would not compare the object after a power cut"
            if request.cached and oid in running.sheep.primary.cache._used:
                is_named = struct.pack("<Q", oid) in durable_bytes(running.stored.file("recovery.intents"), 0, PAGE)
                assert is_named, f"{what} caches it without a durable intent"
            if change.begin < change.end:
                _check_record(running.sheep.recovery._record, request, change, what)

    # ---- write-back volumes

    def _flush_begins(self, flushes, vid, report):
        """Returns the rule for the end of the flush."""
        watch, state = self._watch, self._watch.here().sheep.state
        name = getattr(state.vdis.get(vid), "name", None)
        cached, began = self._cached[flushes], watch.now()

        def flushed(result):
            """An error is reported once, for all writes so far."""
            if not report or (result and result != Result.EIO):
                return
            for write in list(cached):
                if getattr(state.vdis.get(vid_of(write[0].oid)), "name", 0) == name and (result or write[1] < began):
                    cached.remove(write)
                    if not result:
                        self.confirm(*write, "a flush succeeds")

        return flushed

    def confirm(self, change, acknowledged, promises, placement, what):
        """A cached write is promised from now on. While nothing fails, all replicas have it. Otherwise one has."""
        if self._watch.promises[change.oid] is not promises:
            return
        change.ended = acknowledged
        promises.acknowledge(change)
        if change.epoch == self._newest and not self._watch.world.is_disturbed:
            for node in map(self._watch.node, placement.replica_nodes):
                self._check_durable(node, -1, placement, change)
        self._replicas.check_kept(change.oid, what, change.begin, change.end)
        kernel.marks["rule: a flushed write is durable"] += 1

    def check_flushed(self, host, volume, since, until):
        """A guest on the host has flushed the writes that began between these moments."""
        for running in filter(None, map(self._watch.running, host.nodes)):
            for change, *_ in self._cached.get(running.sheep and running.sheep.gateway.flushes, ()):
                name = getattr(running.sheep.state.vdis.get(vid_of(change.oid)), "name", None)
                is_missed = name == volume.encode() and since < change.began < until
                assert not is_missed, f"a guest's flush succeeds, but no flush has covered {change.text}"

    def cached_writes(self, vid=None):
        """The change, the moment of its acknowledgement, the promises and the placement of each."""
        return [one for writes in self._cached.values() for one in writes if vid in (None, vid_of(one[0].oid))]


def _is_marked(stored, oid):
    """In ``recovery.active``, in ``recovery.intents``, or by the end of a log."""
    packed, active, intents = struct.pack("<Q", oid), stored.file("recovery.active"), stored.file("recovery.intents")
    for at in (0, notes.MARKS_HALF_BYTES):
        (count,) = struct.unpack("<Q", durable_bytes(active, at, 8))
        if packed in durable_bytes(active, at + 8, 8 * count):
            return True
    for disk in stored.disks.values():
        for _, marked, batch in reversed(disk.refresh().records):
            if marked:
                break
            if any(one.oid == oid for one in batch.blocks) or (oid, -1, LIVE) in batch.shards:
                return True
    return packed in durable_bytes(intents, 0, PAGE)


def _check_record(record, request, change, what):
    """The records of the present epoch name the object, and while a node is absent also the blocks."""
    oid, shards, epochs = change.oid, record._shards, record._epochs
    if max(epochs, default=0) != request.epoch or oid in shards.changed:
        return
    loose = [(at, at + length) for one, at, length in shards.written or () if one == oid]
    if len(epochs) > 1 and not loose:
        group, bit = next(iter(bitmaps_of([oid]).items()))
        assert epochs[request.epoch].changed.get(group, 0) & bit, f"{what} has not recorded the object as changed"
    if record._blocks is not None:
        periods = [one for one in (*record._blocks._periods, record._blocks._open) if one.epoch == request.epoch]
        recorded = 0
        for blocks in (*(one.changes.get(oid, 0) for one in periods), *(_blocks(*span) for span in loose)):
            recorded |= blocks
        wanted = _blocks(change.begin, change.end) if request.placement.identical else 0
        if request.opcode == FORWARD_CREATE:
            wanted = 0
        assert recorded & wanted == wanted, f"{what} has not recorded its blocks for the absent node"
        kernel.marks["rule: a change is recorded for an absent node"] += 1


def _blocks(begin, end):
    return (1 << -(-end // PAGE)) - (1 << begin // PAGE)
