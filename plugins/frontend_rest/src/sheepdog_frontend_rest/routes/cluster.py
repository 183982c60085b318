"""The routes of the cluster's health, nodes and jobs."""

from dataclasses import dataclass
from typing import Literal

from sheepdog.client.management import Census, Health, Job, Node, Page
from sheepdog_frontend_rest.routes.common import LIMIT, After, Api, Limit, Routes, paged

routes = Routes("cluster")


@dataclass(frozen=True, slots=True)
class VolumeUse:
    """The hosts on which a client has the volume with that vid open or locked."""

    vid: int
    hosts: list[str]


@dataclass(frozen=True, slots=True)
class UsagePage:
    """A part of the volumes that are in use. The clients of the `silent` members are missing."""

    items: list[VolumeUse]
    next: str | None
    silent: list[str]


@routes("GET", "/health")
async def health(api: Api) -> Health:
    """Returns the health and capacity of the cluster. The status is 200 even if the cluster is broken."""
    return await api.health()


@routes("GET", "/census")
async def census(api: Api, volumes: Literal["none", "troubled", "all"] = "troubled") -> Census:
    """Counts how many of the objects that volumes and snapshots refer to have all their replicas or shards."""
    return await api.census(volumes)


@routes("GET", "/nodes")
async def list_nodes(api: Api, after: After = "", limit: Limit = LIMIT) -> Page[Node]:
    """Lists the members, and the former members that have not come back."""
    return paged(await api.list_nodes(), lambda node: node.name, after, limit)


@routes("GET", "/usage")
async def usage(api: Api, after: After = "", limit: Limit = LIMIT) -> UsagePage:
    """Lists the hosts on which volumes are in use."""
    found = await api.usage()
    page = paged([VolumeUse(*one) for one in found.hosts.items()], lambda use: f"{use.vid:06x}", after, limit)
    return UsagePage(page.items, page.next, found.silent)


@routes("GET", "/jobs")
async def list_jobs(api: Api, after: After = "", limit: Limit = LIMIT, finished: bool = False) -> Page[Job]:
    """Lists the long work that is in progress, and with `finished` the jobs that have ended within the last day."""
    return paged(await api.list_jobs(finished=finished), lambda job: job.id, after, limit)


@routes("GET", "/jobs/{job}")
async def get_job(api: Api, job: str) -> Job:
    """Returns the progress of a job, and for a day after its end the outcome in `state` and `reason`."""
    return await api.get_job(job)


@routes("POST", "/jobs/{job}/cancel")
async def cancel_job(api: Api, job: str) -> Job:
    """Cancels a job, or dismisses one that has failed. A move goes back in a new job."""
    return await api.cancel_job(job)


@routes("POST", "/jobs/{job}/resume")
async def resume_job(api: Api, job: str) -> Job:
    """Continues a cancelled deletion, conversion or expiry of the trash at once."""
    return await api.resume_job(job)
