"""The routes of the trash."""

from typing import Annotated

from fastapi import Path, Query

from sheepdog.client.management import ById, Job, Page, Trashed, Volume
from sheepdog_frontend_rest.routes.common import LIMIT, After, Api, Body, Limit, Number, Routes, paged

routes = Routes("trash")
Id = Annotated[str, Path(description="The id that the volume had.")]


class TrashRetention(Body):
    """How long a deleted volume stays in the trash."""

    seconds: Number
    """At most 365 days; 0 turns the trash off."""


@routes("GET", "/trash")
async def list_trash(api: Api, after: After = "", limit: Limit = LIMIT) -> Page[Trashed]:
    """Lists the volumes in the trash, in the order of their deletion."""
    return paged(await api.list_trash(), lambda entry: f"{entry.deleted:020}{entry.id}", after, limit)


@routes("POST", "/trash/{volume}/restore")
async def restore_volume(
    api: Api, volume: Id, name: Annotated[str, Query(description="By default the name that it had.")] = ""
) -> Volume:
    """Takes a volume out of the trash. If a volume has that id already, returns that one."""
    return await api.restore_volume(ById(volume), name)


@routes("POST", "/trash/{volume}/purge", 202)
async def purge_volume(api: Api, volume: Id) -> Job:
    """Permanently deletes a volume that is in the trash, and returns the job that frees its space."""
    return await api.purge_volume(ById(volume))


@routes("GET", "/trash-retention")
async def trash_retention(api: Api) -> dict[str, int]:
    """Returns in `seconds` how long a deleted volume stays in the trash; 0 if the trash is off."""
    return {"seconds": await api.trash_retention()}


@routes("PUT", "/trash-retention", 204)
async def set_trash_retention(api: Api, retention: TrashRetention) -> None:
    """Sets how long volumes that are deleted from now on stay in the trash."""
    await api.set_trash_retention(retention.seconds)
