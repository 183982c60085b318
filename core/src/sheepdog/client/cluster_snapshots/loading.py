"""Loads a cluster snapshot from a farm into a newly formatted cluster, with the VDI ids that it was saved with."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from sheepdog.client import admin, volume
from sheepdog.client.admin import Call
from sheepdog.client.cluster_snapshots.farm import Farm
from sheepdog.client.cluster_snapshots.references import LoadedReferences
from sheepdog.client.cluster_snapshots.workers import Advance, for_each
from sheepdog.client.connection import Response
from sheepdog.errors import ProtocolError
from sheepdog.model.farm import TrunkEntry
from sheepdog.model.hashing import vdi_hash
from sheepdog.model.ids import data_oid, inode_oid, is_inode, vid_of
from sheepdog.model.inode import InodeHeader
from sheepdog.wire.opcodes import Flag, Op

VDIS_MAX = (1 << 24) - 1  # numbers are 1 to this


def select(farm: Farm, entries: Sequence[TrunkEntry], names: Collection[bytes]) -> list[TrunkEntry]:
    """The inodes of the named volumes, and the data objects that they refer to."""
    headers = farm.headers(entries)
    wanted: set[int] = set()
    for entry in entries:
        header = headers.get(entry.oid)
        if header is not None and header.name in names:
            wanted.add(entry.oid)
            inode = volume.Inode(_no_call, bytearray(farm.load_object(entry.digest)))
            wanted.update(data_oid(owner, index) for index, owner in inode.map.items())
    return [entry for entry in entries if entry.oid in wanted]


def _no_call(*_: object, **__: object) -> Response:
    raise ProtocolError("an inode from a cluster snapshot cannot be read through a cluster")


def load(calls: Sequence[Call], farm: Farm, entries: Sequence[TrunkEntry], advance: Advance | None = None) -> None:
    """The cluster has these objects, and each name has a working volume on top of its newest snapshot.

    The cluster must be empty, and formatted with the defaults in ``farm.log``.

    :param calls: one for each thread that is to write objects.
    :param entries: from ``Farm.trunk`` or ``select``.
    :raises FarmError: an object is missing or damaged.
    :raises SheepdogError: the cluster refuses. What was loaded so far stays.
    """
    references = LoadedReferences()
    for entry in entries:
        if is_inode(entry.oid):
            references.add(farm.load_object(entry.digest))
    announced: dict[int, TrunkEntry] = {}
    for entry in entries:
        announced.setdefault(vid_of(references.oid(entry.oid)), entry)
    for vid, entry in sorted(announced.items()):
        _announce(calls[0], vid, entry.copies, entry.copy_policy, entry.block_size_shift)

    def write(call: Call, entry: TrunkEntry) -> None:
        data: bytes | bytearray = farm.load_object(entry.digest)
        if is_inode(entry.oid):
            data = references.renewed(data)
        oid, policy = references.oid(entry.oid), entry.copy_policy
        volume.write_object(call, oid, data, copies=entry.copies, policy=policy, create=True, flags=Flag.DIRECT)

    # Inodes last: whoever sees one can read its objects.
    for_each(calls, write, sorted(entries, key=lambda entry: is_inode(entry.oid)), advance)
    headers = farm.headers(entries)
    loaded = [headers[entry.oid] for entry in entries if entry.oid in headers]
    _bury(calls[0], loaded)
    _resume(calls[0], loaded)


def _announce(call: Call, vid: int, copies: int, policy: int, shift: int) -> None:
    """Every sheep knows the redundancy of the volume's objects. This comes before the first of them is written."""
    admin.expect(call(Op.NOTIFY_VDI_ADD, variant=volume.VDI_STATE_VARIANT.pack(0, vid, copies, 1, policy, shift)))


def _bury(call: Call, headers: list[InodeHeader]) -> None:
    """Numbers between the first of a name and those that were loaded are used, as they were in the saved cluster.

    A name is looked for from its hash up to the first free number. What had the numbers between was deleted, or is not
    loaded; like any deleted vdi it gets an inode without a name.
    """
    have = {header.vdi_id for header in headers}
    for header in headers:
        vid = vdi_hash(header.name) or 1
        while header.name and vid != header.vdi_id:
            if vid not in have:
                have.add(vid)
                _bury_one(call, vid, header)
            vid = vid % VDIS_MAX + 1


def _bury_one(call: Call, vid: int, like: InodeHeader) -> None:
    copies, policy, shift = like.nr_copies, like.copy_policy, like.block_size_shift
    _announce(call, vid, copies, policy, shift)
    nobody = InodeHeader(nr_copies=copies, copy_policy=policy, block_size_shift=shift, vdi_id=vid)
    volume.write_object(call, inode_oid(vid), nobody.pack(), copies=copies, policy=policy, create=True)
    admin.expect(call(Op.NOTIFY_VDI_DEL, body=vid.to_bytes(4, "little")))


def _resume(call: Call, headers: list[InodeHeader]) -> None:
    """Every name has a working vdi on top of its newest snapshot."""
    newest: dict[bytes, InodeHeader] = {}
    for header in headers:
        if header.name and (header.name not in newest or newest[header.name].snap_id < header.snap_id):
            newest[header.name] = header
    for name, header in sorted(newest.items()):
        volume.create_like(call, name, header, base_vid=header.vdi_id)
