"""The routes of volumes, with their settings and attachments."""

from contextlib import nullcontext
from functools import cache
from typing import Annotated

import anyio
from fastapi import Path, Query
from pydantic import Field

from sheepdog.client.management import Attachments, Job, Page, Rate, SpacePlan, Volume, VolumeDetails
from sheepdog_frontend_rest.routes.common import (
    LIMIT,
    After,
    Api,
    Body,
    DiskClass,
    Force,
    Limit,
    Name,
    Number,
    Passphrase,
    Redundancy,
    Routes,
    Size,
    VolumeInPath,
    volume_ref,
)

routes = Routes("volumes")
Host = Annotated[str, Path(description="The IP address of the host, or its NQN for NVMe.")]


class NewVolume(Body):
    """A volume to create."""

    name: Name
    size_bytes: Size
    redundancy: Redundancy = ""
    """`3` for three replicas, `4:2` for an erasure code; by default that of the cluster."""
    labels: dict[str, str] = Field(default_factory=dict)
    write_back: bool = False
    passphrase: Passphrase | None = None
    """Encrypts the volume. The node does not keep it."""
    object_bytes: Number = 0
    """A power of two from 1 MiB to 2 GiB; by default that of the cluster."""
    exclusive: bool = False
    """Refuse every existing volume, even one that is as requested."""
    disk_class: DiskClass = ""
    """Keeps its data on the disks of this class; by default any disk will do."""


class Destination(Body):
    """Where a volume is moved."""

    disk_class: DiskClass | None = None
    """Empty or `any` for all disks. By default the class stays."""
    redundancy: Redundancy = ""
    """`3` for three replicas, `4:2` for an erasure code. By default the redundancy stays."""


class NewSize(Body):
    """The size that a volume grows to."""

    size_bytes: Size


class NewName(Body):
    """The name that a volume gets."""

    name: Name


class LabelChanges(Body):
    """Labels to add or change, and the keys of those to remove."""

    set: dict[str, str] = Field(default_factory=dict)
    remove: list[str] = Field(default_factory=list)


class LimitChanges(Body):
    """A limit that is left out stays as it is, and 0 removes one."""

    iops: Number | None = None
    bandwidth: Number | None = None
    """Bytes per second."""
    burst_s: Annotated[float, Field(ge=0.01, le=86400)] | None = None
    """How long unused allowance accumulates."""


class CacheMode(Body):
    """With `write_back`, writes are durable only after a flush."""

    write_back: bool


@cache
def _deriving_keys() -> anyio.Lock:
    """Deriving a key takes a worker thread of the sheep and much memory, so only one request does it at a time."""
    return anyio.Lock()


@routes("GET", "/volumes")
async def list_volumes(
    api: Api,
    prefix: Annotated[str, Query(description="Only names that begin with it.")] = "",
    label: Annotated[tuple[str, ...], Query(description="Only volumes with this `key` or `key=value`.")] = (),
    after: After = "",
    limit: Limit = LIMIT,
) -> Page[Volume]:
    """Lists volumes, ordered by name."""
    labels = {key: value for key, _, value in (text.partition("=") for text in label)}
    return await api.page_of_volumes(prefix=prefix, labels=labels, after=after, limit=limit)


@routes("POST", "/volumes", 201)
async def create_volume(api: Api, new: NewVolume) -> Volume:
    """Creates an empty volume. If a volume of that name is as requested, returns that one."""
    passphrase = None if new.passphrase is None else new.passphrase.get_secret_value()
    async with nullcontext() if passphrase is None else _deriving_keys():
        return await api.create_volume(passphrase=passphrase, **new.model_dump(exclude={"passphrase"}))


@routes("GET", "/volumes/{volume}")
async def get_volume(api: Api, volume: VolumeInPath) -> Volume:
    """Returns a volume."""
    return await api.get_volume(volume_ref(volume))


@routes("DELETE", "/volumes/{volume}", 202)
async def delete_volume(
    api: Api,
    volume: VolumeInPath,
    force: Force = False,
    permanent: Annotated[bool, Query(description="Bypass the trash, if the cluster has one.")] = False,
) -> Job:
    """Deletes a volume, and returns the job that frees its space. Its snapshots stay. A repetition gets 404."""
    return await api.delete_volume(volume_ref(volume), force=force, missing_ok=False, permanent=permanent)


@routes("POST", "/volumes/{volume}/resize")
async def resize_volume(api: Api, volume: VolumeInPath, new: NewSize) -> Volume:
    """Grows a volume. Clients that have it open are notified."""
    return await api.resize_volume(volume_ref(volume), new.size_bytes)


@routes("POST", "/volumes/{volume}/move", 202)
async def move_volume(api: Api, volume: VolumeInPath, destination: Destination) -> Job:
    """Starts to move a volume and its snapshots while it is in use, and returns the job."""
    return await api.move_volume(volume_ref(volume), **destination.model_dump())


@routes("POST", "/volumes/{volume}/flatten", 202)
async def flatten_volume(api: Api, volume: VolumeInPath) -> Job:
    """Starts to copy all objects that a clone shares with its parent, and returns the job."""
    return await api.flatten_volume(volume_ref(volume))


@routes("POST", "/volumes/{volume}/move/plan")
async def plan_move(api: Api, volume: VolumeInPath, destination: Destination) -> SpacePlan:
    """Makes the checks of a move, and returns the space that it would need. It changes nothing."""
    return await api.plan_move(volume_ref(volume), **destination.model_dump())


@routes("DELETE", "/volumes/{volume}/move", 202)
async def cancel_move(api: Api, volume: VolumeInPath) -> list[Job]:
    """Undoes an unfinished move, and returns the jobs that take the volume back."""
    return await api.cancel_move(volume_ref(volume))


@routes("GET", "/volumes/{volume}/flatten/plan")
async def plan_flatten(api: Api, volume: VolumeInPath) -> SpacePlan:
    """Makes the checks of a flattening, and returns the space that it would need."""
    return await api.plan_flatten(volume_ref(volume))


@routes("DELETE", "/volumes/{volume}/flatten", 204)
async def cancel_flatten(api: Api, volume: VolumeInPath) -> None:
    """Stops a flattening. What it has copied stays."""
    await api.cancel_flatten(volume_ref(volume))


@routes("GET", "/volumes/{volume}/details")
async def volume_details(api: Api, volume: VolumeInPath) -> VolumeDetails:
    """Returns a volume with its real bytes, actual redundancy, parent, snapshots, jobs, and last backup and mirror."""
    return await api.volume_details(volume_ref(volume))


@routes("POST", "/volumes/{volume}/rename")
async def rename_volume(api: Api, volume: VolumeInPath, new: NewName) -> Volume:
    """Renames a volume and its snapshots. Name the volume by its id if the request may be repeated."""
    found = await api.get_volume(volume_ref(volume))
    await api.rename_volume(found, new.name)
    return await api.get_volume(found)


@routes("PATCH", "/volumes/{volume}/labels")
async def set_labels(api: Api, volume: VolumeInPath, changes: LabelChanges) -> dict[str, str]:
    """Changes labels, and returns all labels of the volume."""
    return await api.set_labels(volume_ref(volume), changes.set, remove=changes.remove)


@routes("PATCH", "/volumes/{volume}/limits")
async def set_limits(api: Api, volume: VolumeInPath, changes: LimitChanges) -> Rate:
    """Changes limits, and returns all limits of the volume. They apply on each node separately."""
    return await api.set_limits(volume_ref(volume), **changes.model_dump())


@routes("PUT", "/volumes/{volume}/cache", 204)
async def set_write_back(api: Api, volume: VolumeInPath, mode: CacheMode) -> None:
    """Makes a replicated volume write-back or write-through."""
    await api.set_write_back(volume_ref(volume), mode.write_back)


@routes("GET", "/volumes/{volume}/users")
async def volume_users(api: Api, volume: VolumeInPath) -> list[str]:
    """Describes up to ten clients that have the volume open or attached."""
    return await api.volume_users(volume_ref(volume))


@routes("PUT", "/volumes/{volume}/attachments/{host}")
async def attach(
    api: Api,
    volume: VolumeInPath,
    host: Host,
    shared: Annotated[bool, Query(description="Allow further shared attachments, as for a live migration.")] = False,
) -> Attachments:
    """Lets a host write to the volume. On return, no write of a host without an attachment can be applied."""
    return await api.attach(volume_ref(volume), host, shared=shared)


@routes("DELETE", "/volumes/{volume}/attachments/{host}")
async def detach(api: Api, volume: VolumeInPath, host: Host) -> Attachments:
    """Revokes the access of a host. On return, no write of it can be applied, even if it is frozen or cut off."""
    return await api.detach(volume_ref(volume), host)


@routes("DELETE", "/volumes/{volume}/attachments")
async def detach_all(api: Api, volume: VolumeInPath) -> Attachments:
    """Revokes the access of all hosts."""
    return await api.detach(volume_ref(volume), None)


@routes("POST", "/volumes/{volume}/unrestrict", 204)
async def unrestrict(api: Api, volume: VolumeInPath) -> None:
    """Lets every host write to a detached volume again."""
    await api.unrestrict(volume_ref(volume))
