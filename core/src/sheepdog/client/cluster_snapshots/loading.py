"""Loads a cluster snapshot from a farm into a newly formatted cluster, with the VDI ids that it was saved with."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Collection, Sequence

from sheepdog.client import admin, orders, volume
from sheepdog.client.admin import Call
from sheepdog.client.cluster_snapshots.farm import Farm, FarmError
from sheepdog.client.cluster_snapshots.references import LoadedReferences
from sheepdog.client.cluster_snapshots.workers import Advance, for_each
from sheepdog.client.connection import Response
from sheepdog.client.room import RoomGuard
from sheepdog.errors import ProtocolError
from sheepdog.model.farm import TrunkEntry
from sheepdog.model.hashing import vdi_hash
from sheepdog.model.ids import data_oid, inode_oid, is_inode, vid_of, vmstate_oid
from sheepdog.model.inode import InodeHeader
from sheepdog.model.policy import redundancy_text
from sheepdog.model.trash import NAME_PREFIX
from sheepdog.model.vid_lists import pack_numbers
from sheepdog.wire import commands
from sheepdog.wire.opcodes import Flag, Op

VDIS_MAX = (1 << 24) - 1  # vids are from 1 to this
GAP_MAX = 256  # the most tombstones that are created for one name
GAP_OLD_SHEEP_MAX = 1 << 16


def select(farm: Farm, entries: Sequence[TrunkEntry], names: Collection[bytes]) -> list[TrunkEntry]:
    """The inodes of the named volumes, and the objects that they refer to."""
    headers = farm.headers(entries)
    wanted: set[int] = set()
    for entry in entries:
        header = headers.get(entry.oid)
        if header is not None and header.name in names:
            wanted.add(entry.oid)
            inode = volume.Inode(_no_call, bytearray(farm.load_object(entry.digest)))
            wanted.update(data_oid(owner, index) for index, owner in inode.map.items())
            states = header.vmstate_objects
            wanted.update(vmstate_oid(header.vdi_id, number) for number in range(states))
    return [entry for entry in entries if entry.oid in wanted]


def without_trash(farm: Farm, entries: Sequence[TrunkEntry]) -> list[TrunkEntry]:
    """Leaves out the volumes that were in the trash, which a cluster snapshot may have, and what only they refer to."""
    names = {header.name for header in farm.headers(entries).values()}
    kept = {name for name in names if not name.startswith(NAME_PREFIX)}
    return list(entries) if kept == names else select(farm, entries, kept)


def size_of(farm: Farm, entries: Sequence[TrunkEntry], *, thin: bool) -> dict[str, int]:
    """The bytes that these objects take, for one copy, by their redundancy. A thin cluster does not store zeros."""
    found = Counter[str]()
    for entry in entries:
        if not is_inode(entry.oid):
            size = farm.data_bytes(entry.digest) if thin else 1 << entry.block_size_shift
            found[redundancy_text(entry.copies, entry.copy_policy)] += size
    return found


def _no_call(*_: object, **__: object) -> Response:
    raise ProtocolError("an inode from a cluster snapshot cannot be read through a cluster")


def load(
    calls: Sequence[Call],
    farm: Farm,
    entries: Sequence[TrunkEntry],
    advance: Advance | None = None,
    room: RoomGuard | None = None,
) -> None:
    """Writes these objects to the cluster, and gives each name a working volume on top of its newest snapshot.

    The cluster must be empty, and formatted with the defaults in ``farm.log``.

    :param calls: one for each thread that is to write objects.
    :param entries: from ``Farm.trunk`` or ``select``.
    :param room: pauses the load while a disk is nearly full.
    :raises FarmError: an object is missing or damaged.
    :raises SheepdogError: the cluster refuses. What was loaded so far stays.
    """
    references = LoadedReferences()
    for entry in entries:
        if is_inode(entry.oid):
            references.add(farm.load_object(entry.digest))
    announced: dict[int, TrunkEntry] = {}
    for entry in sorted(entries, key=lambda entry: not is_inode(entry.oid)):  # a clone may have another redundancy
        announced.setdefault(vid_of(references.oid(entry.oid)), entry)
    for vid, entry in sorted(announced.items()):
        _announce(calls[0], vid, entry.copies, entry.copy_policy, entry.block_size_shift)

    def write(call: Call, entry: TrunkEntry) -> None:
        data: bytes | bytearray = farm.load_object(entry.digest)
        if is_inode(entry.oid):
            data = references.renewed(data)
        oid = references.oid(entry.oid)
        its = announced[vid_of(oid)]
        volume.write_object(call, oid, data, copies=its.copies, policy=its.copy_policy, create=True, flags=Flag.DIRECT)

    # Write the inodes last, so that a client that sees one can read its objects.
    ordered = sorted(entries, key=lambda entry: is_inode(entry.oid))
    at = 0
    while at < len(ordered):
        size = 1 << ordered[at].block_size_shift
        count = len(ordered) if room is None else room.take(size, 1 << 30) // size
        for_each(calls, write, ordered[at : at + count], advance)
        at += count
    headers = farm.headers(entries)
    loaded = [headers[entry.oid] for entry in entries if entry.oid in headers]
    _bury(calls[0], loaded)
    _resume(calls[0], loaded)


def _announce(call: Call, vid: int, copies: int, policy: int, shift: int) -> None:
    """Announces the redundancy of the volume's objects to all nodes. Call it before writing the first object."""
    admin.expect(call(Op.NOTIFY_VDI_ADD, variant=volume.VDI_STATE_VARIANT.pack(0, vid, copies, 1, policy, shift)))


def _bury(call: Call, headers: list[InodeHeader]) -> None:
    """Makes the loaded vids of each name known to its lookup, which goes from the name's hash to the first free vid.

    A short gap is filled with deleted volumes, as it was in the saved cluster. The vids of a renamed volume can be
    millions away from its hash. The cluster's settings record those, as they do after a rename.

    :raises FarmError: the sheep is too old for that, and a gap is too long to fill.
    """
    have = {header.vdi_id for header in headers}
    by_name: dict[bytes, list[InodeHeader]] = {}
    for header in headers:
        by_name.setdefault(header.name, []).append(header)
    for name, its in by_name.items():
        first = vdi_hash(name) or 1
        length = max((header.vdi_id - first) % VDIS_MAX for header in its) if name else 0
        if length > len(its) + GAP_MAX:
            numbers = pack_numbers(sorted(header.vdi_id for header in its))
            if orders.send(call, commands.Locate(name=name, vids=numbers)) is not None:
                continue
            if length > GAP_OLD_SHEEP_MAX:
                raise FarmError(f"{os.fsdecode(name)} was renamed, and this sheep is too old to load it; upgrade it")
        for vid in ((first - 1 + step) % VDIS_MAX + 1 for step in range(length)):
            if vid not in have:
                have.add(vid)
                _bury_one(call, vid, its[0])


def _bury_one(call: Call, vid: int, like: InodeHeader) -> None:
    copies, policy, shift = like.nr_copies, like.copy_policy, like.block_size_shift
    _announce(call, vid, copies, policy, shift)
    unnamed = InodeHeader(nr_copies=copies, copy_policy=policy, block_size_shift=shift, vdi_id=vid)
    volume.write_object(call, inode_oid(vid), unnamed.pack(), copies=copies, policy=policy, create=True)
    admin.expect(call(Op.NOTIFY_VDI_DEL, body=vid.to_bytes(4, "little")))


def _resume(call: Call, headers: list[InodeHeader]) -> None:
    """Creates a working volume on top of the newest snapshot of each name."""
    newest: dict[bytes, InodeHeader] = {}
    for header in headers:
        if header.name and (header.name not in newest or newest[header.name].snap_id < header.snap_id):
            newest[header.name] = header
    for name, header in sorted(newest.items()):
        volume.create_like(call, name, header, base_vid=header.vdi_id)
