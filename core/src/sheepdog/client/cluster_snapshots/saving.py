"""Saves the snapshots of a cluster in a farm."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping, Sequence

from sheepdog.client import admin, volume
from sheepdog.client.absence import absent_vdis
from sheepdog.client.admin import Call
from sheepdog.client.cluster_snapshots.farm import Farm, FarmError
from sheepdog.client.cluster_snapshots.workers import Advance, for_each
from sheepdog.client.walker import WalkedVdi
from sheepdog.model.farm import SnapshotLog, TrunkEntry
from sheepdog.model.ids import data_oid, inode_oid, object_bytes, vmstate_oid
from sheepdog.model.inode import InodeHeader
from sheepdog.model.trash import NAME_PREFIX


def snapshot_objects(volumes: Iterable[WalkedVdi], names: Collection[bytes] = ()) -> dict[int, InodeHeader]:
    """The objects of the snapshots, each with the header of a snapshot that has it. The inodes come last.

    :param volumes: from a walk with ``maps`` and ``entries``.
    :param names: only the snapshots of these volumes; empty means all. The trash is left out.
    """
    headers: list[InodeHeader] = []
    objects: dict[int, InodeHeader] = {}
    for walked in volumes:
        header = walked.header
        if not header.is_snapshot or not _is_wanted(header.name, names):
            continue
        headers.append(header)
        for index, owner in walked.items():
            objects.setdefault(data_oid(owner, index), header)
        for number in range(header.vmstate_objects):
            objects[vmstate_oid(header.vdi_id, number)] = header
    return objects | {inode_oid(header.vdi_id): header for header in headers}


def unread_snapshots(call: Call, vids: Sequence[int], names: Collection[bytes] = ()) -> list[int]:
    """The vids among these unreadable ones that ``snapshot_objects`` might have selected."""
    known = absent_vdis(call, vids)
    return [vid for vid in vids if vid not in known or (known[vid].snapshot and _is_wanted(known[vid].name, names))]


def _is_wanted(name: bytes, names: Collection[bytes]) -> bool:
    return bool(name) and not name.startswith(NAME_PREFIX) and (not names or name in names)


def save(
    calls: Sequence[Call],
    farm: Farm,
    tag: bytes,
    objects: Mapping[int, InodeHeader],
    *,
    time_s: int,
    advance: Advance | None = None,
) -> None:
    """Saves a cluster snapshot with this tag in the farm, durably. After a failure the farm's log is unchanged.

    :param calls: one for each thread that is to read objects.
    :param objects: from ``snapshot_objects``.
    :param time_s: the Unix time that the log records.
    :raises FarmError: the farm cannot be written, or a snapshot was deleted or renamed meanwhile.
    :raises SheepdogError: an object cannot be read.
    """

    def store(call: Call, oid: int) -> TrunkEntry:
        header = objects[oid]
        digest = farm.store_object(volume.read_object(call, oid, object_bytes(oid, header.block_size_shift)))
        return TrunkEntry(oid, header.nr_copies, header.copy_policy, header.block_size_shift, digest)

    info = admin.cluster_info(calls[0])
    entries = for_each(calls, store, list(objects), advance)
    for oid, header in farm.headers(entries).items():
        wanted = objects[oid]
        if (header.name, header.create_time) != (wanted.name, wanted.create_time):
            name = os.fsdecode(wanted.name)
            raise FarmError(f"A snapshot of {name} was deleted or renamed while it was being saved.")
    farm.add(SnapshotLog(info.copies, info.copy_policy, info.block_size_shift), tag, time_s, entries)
