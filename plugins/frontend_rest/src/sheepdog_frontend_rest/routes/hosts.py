"""The routes that maintain, drain and remove hosts, and plan the capacity."""

from typing import Annotated

from fastapi import Path, Query

from sheepdog.client.management import Balance, Capacity, NodeState, Page, SpacePlan, Versions
from sheepdog_frontend_rest.routes.common import LIMIT, After, Api, Limit, Routes, paged

routes = Routes("hosts")
Host = Annotated[str, Path(description="An IP address for all nodes on that host, or the `address:port` of one node.")]
Disk = Annotated[str, Query(description="The path of one disk; by default the whole host.")]


@routes("GET", "/hosts")
async def node_states(api: Api, after: After = "", limit: Limit = LIMIT) -> Page[NodeState]:
    """Lists whether nodes are present, in maintenance, drained or removed."""
    return paged(await api.node_states(), lambda state: state.name, after, limit)


@routes("GET", "/hosts/{host}")
async def host_states(api: Api, host: Host) -> list[NodeState]:
    """Returns the states of the nodes of one host."""
    return await api.node_states(host)


@routes("PUT", "/hosts/{host}/maintenance")
async def start_maintenance(
    api: Api, host: Host, duration_s: Annotated[int, Query(ge=1, le=86400)] = 3600
) -> list[NodeState]:
    """Keeps the cluster from rebuilding the host's data while it is down. A further request extends the time."""
    return await api.start_maintenance(host, duration_s)


@routes("GET", "/hosts/{host}/maintenance/plan")
async def plan_maintenance(api: Api, host: Host) -> list[NodeState]:
    """Makes the checks of a maintenance, and changes nothing."""
    return await api.plan_maintenance(host)


@routes("DELETE", "/hosts/{host}/maintenance")
async def end_maintenance(api: Api, host: Host) -> list[NodeState]:
    """Ends the maintenance. If the host is down, the rebuild starts."""
    return await api.end_maintenance(host)


@routes("PUT", "/hosts/{host}/drain", 202)
async def drain(api: Api, host: Host, disk: Disk = "") -> list[NodeState]:
    """Starts to move all data off the host, or off one of its disks."""
    return [await api.drain_disk(host, disk)] if disk else await api.drain_host(host)


@routes("GET", "/hosts/{host}/drain/plan")
async def plan_drain(api: Api, host: Host, disk: Disk = "") -> SpacePlan:
    """Makes the checks of a drain, and returns what it would move."""
    return await api.plan_drain(host, disk or None)


@routes("DELETE", "/hosts/{host}/drain")
async def cancel_drain(api: Api, host: Host, disk: Disk = "") -> list[NodeState]:
    """Lets the host or disk store data again."""
    return await api.cancel_drain(host, disk or None)


@routes("POST", "/hosts/{host}/remove")
async def remove_host(
    api: Api,
    host: Host,
    lost: Annotated[bool, Query(description="The host is down and has not been drained.")] = False,
    force: Annotated[bool, Query(description="Even if clients use it, or it may have the only copy of data.")] = False,
) -> list[NodeState]:
    """Takes away the Raft vote and the certificate of a drained host or a gateway. Its nodes stop."""
    return await api.remove_host(host, lost=lost, force=force)


@routes("GET", "/capacity")
async def capacity(api: Api) -> Capacity:
    """Returns the raw, used, usable and provisioned space, and whether the largest zone could be rebuilt."""
    return await api.capacity()


@routes("GET", "/capacity/plan")
async def plan_copy(
    api: Api,
    size_bytes: Annotated[int, Query(ge=0, le=1 << 53)],
    redundancy: Annotated[str, Query(max_length=7, description="By default that of the cluster.")] = "",
    disk_class: Annotated[str, Query(max_length=16)] = "",
) -> SpacePlan:
    """Returns how full the disks would be with so many more bytes of guests, or refuses if they do not fit."""
    return await api.plan_copy(size_bytes, redundancy=redundancy, disk_class=disk_class)


@routes("POST", "/capacity/balance")
async def balance(api: Api, dry_run: Annotated[bool, Query(description="Only compute the gain.")] = False) -> Balance:
    """Corrects the weights of the nodes so that they fill evenly."""
    return await api.balance(dry_run=dry_run)


@routes("GET", "/versions")
async def versions(api: Api) -> Versions:
    """Returns which release each member runs, which features are on, and whether going back is possible."""
    return await api.versions()


@routes("POST", "/versions/finish-upgrade")
async def finish_upgrade(api: Api) -> Versions:
    """Switches on all features of the release that the members run. Earlier releases cannot join afterwards."""
    return await api.finish_upgrade()
