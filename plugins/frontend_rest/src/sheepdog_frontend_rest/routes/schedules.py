"""The routes of schedules."""

from typing import Annotated, Literal

from fastapi import Query
from pydantic import Field

from sheepdog.client.management import Page, Retention, Schedule
from sheepdog_frontend_rest.routes.common import LIMIT, After, Api, Body, Limit, Name, Number, Routes, paged

routes = Routes("schedules")
Period = Annotated[str, Field(max_length=40, description="`hour`, `day`, `week`, `month`, `year`, or such as `15m`.")]
Moment = Annotated[str, Field(max_length=40, description="`:30`, `02:30`, `sun 02:30` or `15 02:30`, by the period.")]


class Keep(Body):
    """For how many periods of each kind the newest snapshot is kept. `last` keeps the newest regardless of age."""

    last: Number = 0
    hourly: Number = 0
    daily: Number = 0
    weekly: Number = 0
    monthly: Number = 0
    yearly: Number = 0


class SnapshotSchedule(Body):
    """Snapshots of the named volumes, or of those with the labels."""

    volumes: Annotated[list[Name], Field(max_length=256)] = Field(default_factory=list)
    """Names, or patterns such as `db-*`."""
    labels: dict[str, str] = Field(default_factory=dict)
    keep: Keep = Field(default_factory=Keep)
    every: Period | None = None
    at: Moment | None = None
    together: bool = False
    """The snapshots of one run are crash-consistent with each other."""
    skip_missed: bool = False


class CommandSchedule(Body):
    """A command of dog that the cluster runs."""

    name: Name
    command: Annotated[str, Field(max_length=2000)]
    """Without the word `dog`, such as `backup run /srv/backups`."""
    every: Period
    at: Moment | None = None
    skip_missed: bool = False


@routes("GET", "/schedules")
async def list_schedules(api: Api, after: After = "", limit: Limit = LIMIT) -> Page[Schedule]:
    """Lists the schedules, ordered by kind and name."""
    return paged(await api.list_schedules(), lambda one: f"{one.kind} {one.name}", after, limit)


@routes("POST", "/schedules/snapshots", 201)
async def schedule_snapshots(api: Api, new: SnapshotSchedule) -> list[Schedule]:
    """Schedules snapshots. It replaces earlier schedules of the same names."""
    return await api.schedule_snapshots(keep=Retention(**new.keep.model_dump()), **new.model_dump(exclude={"keep"}))


@routes("POST", "/schedules/command", 201)
async def schedule_command(api: Api, new: CommandSchedule) -> Schedule:
    """Schedules a command. It replaces an earlier schedule of the same name."""
    return await api.schedule_command(**new.model_dump())


@routes("DELETE", "/schedules", 204)
async def remove_schedule(
    api: Api, kind: Literal["snapshots", "command"], name: Annotated[str, Query(description="As it is listed.")]
) -> None:
    """Removes a schedule. The snapshots that it has taken stay. A repetition gets 404."""
    await api.remove_schedules(kind, [name], missing_ok=False)
