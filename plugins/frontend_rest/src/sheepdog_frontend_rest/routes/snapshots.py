"""The routes of snapshots, clones and rollbacks."""

from typing import Annotated

from fastapi import Query
from pydantic import Field

from sheepdog.client.management import Extent, Job, Page, Rollback, Snapshot, Volume
from sheepdog_frontend_rest.routes.common import (
    LIMIT,
    SNAPSHOT,
    VOLUME,
    After,
    Api,
    Body,
    DiskClass,
    Force,
    Limit,
    Name,
    Number,
    Routes,
    SnapshotInPath,
    snapshot_ref,
    volume_ref,
)

routes = Routes("snapshots")


class NewSnapshots(Body):
    """Snapshots to take at one moment."""

    volumes: Annotated[list[Annotated[str, Field(description=VOLUME)]], Field(min_length=1, max_length=256)]
    tag: Name
    """Not a number."""
    exclusive: bool = False
    """Refuse a tag that is in use."""


class NewClone(Body):
    """A volume that shares its data with a snapshot."""

    name: Name
    size_bytes: Number = 0
    """At least the size of the snapshot, which is the default."""
    labels: dict[str, str] = Field(default_factory=dict)
    exclusive: bool = False
    """Refuse every existing volume, even one that is such a clone."""
    disk_class: DiskClass | None = None
    """For what the clone writes; by default that of the snapshot, and empty for any disk."""


@routes("GET", "/snapshots")
async def list_snapshots(
    api: Api, volume: Annotated[str, Query(description=VOLUME)] = "", after: After = "", limit: Limit = LIMIT
) -> Page[Snapshot]:
    """Lists all snapshots or those of one volume, ordered by the volume's name and then by number."""
    return await api.page_of_snapshots(volume_ref(volume) if volume else None, after=after, limit=limit)


@routes("POST", "/snapshots", 201)
async def take_snapshots(api: Api, new: NewSnapshots) -> list[Snapshot]:
    """Takes crash-consistent snapshots of the volumes, all or none. If all have one with the tag, returns those."""
    return await api.take_group_snapshot(list(map(volume_ref, new.volumes)), new.tag, exclusive=new.exclusive)


@routes("GET", "/snapshots/{snapshot}")
async def get_snapshot(api: Api, snapshot: SnapshotInPath) -> Snapshot:
    """Returns a snapshot."""
    return await api.get_snapshot(snapshot_ref(snapshot))


@routes("DELETE", "/snapshots/{snapshot}", 202)
async def delete_snapshot(api: Api, snapshot: SnapshotInPath, force: Force = False) -> Job:
    """Deletes a snapshot, and returns the job that frees its space. Its clones stay. A repetition gets 404."""
    return await api.delete_snapshot(snapshot_ref(snapshot), force=force, missing_ok=False)


@routes("POST", "/snapshots/{snapshot}/clone", 201)
async def clone_snapshot(api: Api, snapshot: SnapshotInPath, new: NewClone) -> Volume:
    """Creates a volume from the snapshot. If the volume of that name is such a clone, returns that one."""
    return await api.clone_snapshot(snapshot_ref(snapshot), **new.model_dump())


@routes("POST", "/snapshots/{snapshot}/rollback")
async def roll_back(
    api: Api,
    snapshot: SnapshotInPath,
    force: Force = False,
    vid: Annotated[int, Query(ge=0, lt=1 << 24, description="Only if the volume still has this vid.")] = 0,
) -> Rollback:
    """Rolls the volume back to the snapshot. Pass `vid` if the request may be repeated after a guest has started."""
    return await api.roll_back(snapshot_ref(snapshot), force=force, vid=vid)


@routes("GET", "/snapshots/{snapshot}/users")
async def snapshot_users(api: Api, snapshot: SnapshotInPath) -> list[str]:
    """Describes up to ten clients that have the snapshot open."""
    return await api.snapshot_users(snapshot_ref(snapshot))


@routes("GET", "/snapshots/{snapshot}/changes")
async def changed_blocks(
    api: Api, snapshot: SnapshotInPath, base: Annotated[str, Query(description=SNAPSHOT)], after: After = ""
) -> Page[Extent]:
    """Lists the ranges that may differ from the snapshot `base`. A page that is not the last can be empty."""
    return await api.page_of_changed_blocks(snapshot_ref(snapshot), snapshot_ref(base), after=after or None)
