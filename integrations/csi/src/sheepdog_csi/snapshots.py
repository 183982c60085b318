"""The calls of the Controller service for snapshots, and the GroupController service.

A snapshot's id is its stable id, and its tag contains the caller's name for it. The snapshots of a group share a tag,
and the group's name is also its id.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from sheepdog.client.management import Client, Page, Snapshot
from sheepdog.errors import InvalidParameters, TagNotFound, VdiExists, VdiNotFound
from sheepdog.model.inert import inert
from sheepdog_csi.calls import NAME_BYTES_MAX, Running, by_id, checked_name, require
from sheepdog_csi.controller import page_for
from sheepdog_csi.parameters import refuse_parameters
from sheepdog_csi.protocol import GROUP_SNAPSHOTS, Message, Reply

SINGLE_TAG = "csi."
GROUP_TAG = "csi-group."


class Snapshots:
    """Each public method serves the call of that name."""

    def __init__(self, cluster: Client) -> None:
        self._cluster = cluster
        self._running = Running()

    def create_snapshot(self, request: Message) -> Reply:
        require(request, "name", "source_volume_id")
        refuse_parameters(request.parameters)
        (snapshot,) = self._take(SINGLE_TAG + checked_name(request.name), [request.source_volume_id])
        return {"snapshot": snapshot}

    def delete_snapshot(self, request: Message) -> Reply:
        require(request, "snapshot_id")
        with self._running.alone(f"the snapshot {request.snapshot_id}"), suppress(VdiNotFound, TagNotFound):
            snapshot = self._cluster.get_snapshot(by_id(request.snapshot_id))
            if snapshot.tag.startswith(GROUP_TAG):
                raise InvalidParameters("the snapshot is part of a group snapshot; delete the group")
            self._cluster.delete_snapshot(snapshot)
        return {}

    def get_snapshot(self, request: Message) -> Reply:
        require(request, "snapshot_id")
        return {"snapshot": self._described([self._cluster.get_snapshot(by_id(request.snapshot_id))])[0]}

    def list_snapshots(self, request: Message) -> Reply:
        def fetch(after: str | None, limit: int) -> Page[Snapshot]:
            if request.snapshot_id:
                return Page([self._cluster.get_snapshot(by_id(request.snapshot_id))], None)
            volume = by_id(request.source_volume_id) if request.source_volume_id else None
            return self._cluster.page_of_snapshots(volume, after=after, limit=limit)

        try:
            page = page_for(request, fetch)
        except VdiNotFound, TagNotFound:
            return {}
        found = [
            one for one in self._described(page.items) if request.source_volume_id in ("", one["source_volume_id"])
        ]
        return {"entries": [{"snapshot": one} for one in found], "next_token": page.next}

    # ---- groups

    def group_controller_get_capabilities(self, request: Message) -> Reply:
        return {"capabilities": [{"rpc": {"type": GROUP_SNAPSHOTS}}]}

    def create_volume_group_snapshot(self, request: Message) -> Reply:
        require(request, "name", "source_volume_ids")
        refuse_parameters(request.parameters)
        volume_ids = list(dict.fromkeys(request.source_volume_ids))
        return _group(request.name, self._take(GROUP_TAG + checked_name(request.name), volume_ids))

    def get_volume_group_snapshot(self, request: Message) -> Reply:
        require(request, "group_snapshot_id")
        members = self._members(request.group_snapshot_id)
        if not members:
            raise TagNotFound(f"there is no group snapshot {request.group_snapshot_id!r:.140}")
        if request.snapshot_ids and {one.id for one in members} != set(request.snapshot_ids):
            raise _other_members(members)
        return _group(request.group_snapshot_id, self._described(members))

    def delete_volume_group_snapshot(self, request: Message) -> Reply:
        """Some of the named snapshots may be gone, because an earlier call was interrupted."""
        require(request, "group_snapshot_id")
        with self._running.alone(f"the snapshot {GROUP_TAG}{request.group_snapshot_id}"):
            members = self._members(request.group_snapshot_id)
            if request.snapshot_ids and not {one.id for one in members} <= set(request.snapshot_ids):
                raise _other_members(members)
            for snapshot in members:
                self._cluster.delete_snapshot(snapshot)
        return {}

    def _members(self, group_id: str) -> list[Snapshot]:
        """To a caller ids are opaque, so one that cannot be a tag is merely unknown."""
        possible = len(group_id.encode()) <= NAME_BYTES_MAX and "\0" not in group_id
        return self._cluster.list_snapshots(tag=GROUP_TAG + group_id) if possible else []

    # ---- both

    def _take(self, tag: str, volume_ids: Sequence[str]) -> list[Reply]:
        """A caller's names are unique in the whole cluster, whereas tags are unique only within a volume."""
        with self._running.alone(f"the snapshot {tag}"):
            volumes = [self._cluster.get_volume(by_id(one)) for one in volume_ids]
            taken = {one.volume for one in self._cluster.list_snapshots(tag=tag)}
            if taken and taken != {volume.name for volume in volumes}:
                raise VdiExists(f"the snapshot {tag} exists, and belongs to {', '.join(sorted(taken))}")
            snapshots = self._cluster.take_group_snapshot(volumes, tag)
        return [_snapshot(one, volume.id) for one, volume in zip(snapshots, volumes, strict=True)]

    def _described(self, snapshots: Sequence[Snapshot]) -> list[Reply]:
        """The cluster forgets the id of a deleted volume, so its name stands in for it."""
        ids = {one.volume: one.volume_id for one in snapshots}
        for name in [name for name, known in ids.items() if not known]:
            ids[name] = inert(name)
            with suppress(VdiNotFound):
                ids[name] = self._cluster.get_volume(name).id
        return [_snapshot(one, ids[one.volume]) for one in snapshots]


def _snapshot(snapshot: Snapshot, volume_id: str) -> Reply:
    return {
        "snapshot_id": snapshot.id,
        "source_volume_id": volume_id,
        "size_bytes": snapshot.size_bytes,
        "creation_time": {"seconds": int(snapshot.taken), "nanos": int(snapshot.taken % 1 * 1e9)},
        "ready_to_use": snapshot.state == "available",
        "group_snapshot_id": snapshot.tag.removeprefix(GROUP_TAG) if snapshot.tag.startswith(GROUP_TAG) else "",
    }


def _group(name: str, snapshots: Sequence[Reply]) -> Reply:
    group = {
        "group_snapshot_id": name,
        "snapshots": snapshots,
        "creation_time": snapshots[0]["creation_time"],
        "ready_to_use": all(one["ready_to_use"] for one in snapshots),
    }
    return {"group_snapshot": group}


def _other_members(members: Sequence[Snapshot]) -> InvalidParameters:
    return InvalidParameters(f"the group has other snapshots: {', '.join(one.id for one in members)}")
