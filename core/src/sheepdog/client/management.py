"""The management API for programs (docs/management-api.md).

    with Client(["10.0.0.1", "10.0.0.2"], certificate="admin.pem") as cluster:
        volume = cluster.create_volume("alice", 20 << 30)
        cluster.take_snapshot(volume, "empty")

``Client`` blocks, and ``AsyncClient`` has the same methods as coroutines, for asyncio and trio. Both run the operations
of ``sheepdog.management``, and move on to another sheep when one does not answer.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Coroutine, Sequence
from functools import wraps
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from sheepdog.client.admin import Call
from sheepdog.client.command_channels import BlockingChannel, ThreadChannel, gateways_for
from sheepdog.client.gateways import PATIENCE_S
from sheepdog.contracts.outside import RemoteVolume
from sheepdog.errors import (
    ClusterError,
    ConfigError,
    InvalidParameters,
    KeyMissing,
    ObjectAbsent,
    RequestError,
    SheepdogError,
    StoreFull,
    TagNotFound,
    TransportError,
    VdiExists,
    VdiLocked,
    VdiNotFound,
)
from sheepdog.management.api import Management
from sheepdog.management.errors import (
    AttachmentConflict,
    Changed,
    FencingIncomplete,
    Incomplete,
    JobFailed,
    MemberTooOld,
    NameTaken,
    NotFound,
    NotPermitted,
    QuotaExceeded,
    SheepTooOld,
    Unrestricted,
    Unsafe,
)
from sheepdog.management.nvme import NvmeTarget, Portal
from sheepdog.management.records import (
    ById,
    Disk,
    Extent,
    Finding,
    Health,
    Job,
    Node,
    Page,
    Rollback,
    SavedState,
    Schedule,
    Snapshot,
    SnapshotRef,
    Usage,
    Volume,
    VolumeDetails,
    VolumeRef,
)
from sheepdog.model.attachments import Attachments
from sheepdog.model.capacity import Balance, Capacity, NodeCapacity, SpacePlan
from sheepdog.model.census import Affected, Census, ObjectCounts, RedundancyInUse, VolumeCensus
from sheepdog.model.features import NodeVersion, Versions
from sheepdog.model.hosts import NodeState
from sheepdog.model.limits import object_bytes_for
from sheepdog.model.rates import Rate
from sheepdog.model.retention import Retention
from sheepdog.model.scopes import Scope
from sheepdog.model.shares import Share
from sheepdog.model.tokens import Token
from sheepdog.model.trash import Trashed

__all__ = [
    "Affected",
    "AsyncClient",
    "AttachmentConflict",
    "Attachments",
    "Balance",
    "ById",
    "Capacity",
    "Census",
    "Changed",
    "Client",
    "ClusterError",
    "ConfigError",
    "Disk",
    "Extent",
    "FencingIncomplete",
    "Finding",
    "Health",
    "Incomplete",
    "InvalidParameters",
    "Job",
    "JobFailed",
    "KeyMissing",
    "Management",
    "MemberTooOld",
    "NameTaken",
    "Node",
    "NodeCapacity",
    "NodeState",
    "NodeVersion",
    "NotFound",
    "NotPermitted",
    "NvmeTarget",
    "ObjectAbsent",
    "ObjectCounts",
    "Page",
    "Portal",
    "QuotaExceeded",
    "Rate",
    "RedundancyInUse",
    "RequestError",
    "Retention",
    "Rollback",
    "SavedState",
    "Schedule",
    "Scope",
    "Share",
    "SheepTooOld",
    "SheepdogError",
    "Snapshot",
    "SnapshotRef",
    "SpacePlan",
    "StoreFull",
    "TagNotFound",
    "Token",
    "TransportError",
    "Trashed",
    "Unrestricted",
    "Unsafe",
    "Usage",
    "VdiExists",
    "VdiLocked",
    "VdiNotFound",
    "Versions",
    "Volume",
    "VolumeCensus",
    "VolumeDetails",
    "VolumeRef",
    "object_bytes_for",
]  # fmt: skip

P = ParamSpec("P")
T = TypeVar("T")


def _blocking(
    operation: Callable[Concatenate[Management, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Client, P], T]:
    """An operation as a method of ``Client``. Its channel blocks, so the coroutine ends without an event loop."""

    @wraps(operation)
    def method(self: Client, /, *arguments: P.args, **options: P.kwargs) -> T:
        try:
            operation(self._management, *arguments, **options).send(None)
        except StopIteration as end:
            result: T = end.value
            return result
        raise AssertionError(f"{operation.__name__} has awaited something other than its channel")

    return method


class Client:
    """The management API with blocking calls. Several threads may use one client at once."""

    def __init__(
        self,
        addresses: str | Sequence[str] | Call = "127.0.0.1",
        *,
        certificate: str | None = None,
        patience_s: float = PATIENCE_S,
        scope: Scope | None = None,
        connect: Callable[[str], socket.socket] | None = None,
    ) -> None:
        """Nothing is connected before the first call.

        :param addresses: one or more sheep, as ``host``, ``host:port``, ``[v6]:port`` or ``unix:PATH``. The client also
            learns the other members. In their place, ``Connection.request`` binds it to one connection, without
            failover.
        :param certificate: the path of an administrator's certificate, for a cluster with TLS.
        :param patience_s: how long a call keeps trying while no sheep can serve it.
        :param scope: restricts this client to some volumes.
        :param connect: opens the socket for an address, in place of ``certificate``.
        :raises ConfigError: an address or the certificate is invalid.
        """
        self._way = addresses if callable(addresses) else gateways_for(addresses, certificate, patience_s, connect)
        self._channel = BlockingChannel(self._way)
        self._management = Management(self._channel, scope)

    def open_volume(
        self, name: str, *, snapshot: str | int | None = None, read_only: bool = False, user: str = "a program"
    ) -> RemoteVolume:
        """Opens a volume or snapshot to read and write its data, with failover. ``AsyncClient`` lacks this method.

        :param user: describes the program to operators whose commands it blocks.
        :raises ConfigError: the client is bound to one connection.
        """
        from sheepdog.client.remote_volumes import ClusterVolumes

        if callable(self._way):
            raise ConfigError("a client that is bound to one connection cannot open volumes")
        if snapshot is None:  # these calls apply the scope
            self.get_volume(name)
        else:
            self.get_snapshot((name, snapshot))
        return ClusterVolumes(self._way, user=user).open(name, snapshot=snapshot, read_only=read_only)

    def close(self) -> None:
        """Closes the idle connections. A later call opens new ones."""
        self._channel.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    create_volume = _blocking(Management.create_volume)
    get_volume = _blocking(Management.get_volume)
    list_volumes = _blocking(Management.list_volumes)
    page_of_volumes = _blocking(Management.page_of_volumes)
    resize_volume = _blocking(Management.resize_volume)
    rename_volume = _blocking(Management.rename_volume)
    move_volume = _blocking(Management.move_volume)
    flatten_volume = _blocking(Management.flatten_volume)
    plan_move = _blocking(Management.plan_move)
    plan_flatten = _blocking(Management.plan_flatten)
    cancel_move = _blocking(Management.cancel_move)
    cancel_flatten = _blocking(Management.cancel_flatten)
    volume_details = _blocking(Management.volume_details)
    delete_volume = _blocking(Management.delete_volume)
    held_bytes = _blocking(Management.held_bytes)
    get_share = _blocking(Management.get_share)
    volume_users = _blocking(Management.volume_users)

    take_snapshot = _blocking(Management.take_snapshot)
    take_group_snapshot = _blocking(Management.take_group_snapshot)
    get_snapshot = _blocking(Management.get_snapshot)
    list_snapshots = _blocking(Management.list_snapshots)
    page_of_snapshots = _blocking(Management.page_of_snapshots)
    clone_snapshot = _blocking(Management.clone_snapshot)
    roll_back = _blocking(Management.roll_back)
    delete_snapshot = _blocking(Management.delete_snapshot)
    snapshot_users = _blocking(Management.snapshot_users)
    changed_blocks = _blocking(Management.changed_blocks)
    page_of_changed_blocks = _blocking(Management.page_of_changed_blocks)

    set_labels = _blocking(Management.set_labels)
    set_limits = _blocking(Management.set_limits)
    set_write_back = _blocking(Management.set_write_back)

    attach = _blocking(Management.attach)
    detach = _blocking(Management.detach)
    unrestrict = _blocking(Management.unrestrict)
    list_attachments = _blocking(Management.list_attachments)
    usage = _blocking(Management.usage)

    nvme_target = _blocking(Management.nvme_target)
    set_host_secrets = _blocking(Management.set_host_secrets)
    list_hosts_with_secrets = _blocking(Management.list_hosts_with_secrets)

    schedule_snapshots = _blocking(Management.schedule_snapshots)
    schedule_command = _blocking(Management.schedule_command)
    list_schedules = _blocking(Management.list_schedules)
    remove_schedules = _blocking(Management.remove_schedules)

    health = _blocking(Management.health)
    census = _blocking(Management.census)
    list_nodes = _blocking(Management.list_nodes)

    node_states = _blocking(Management.node_states)
    start_maintenance = _blocking(Management.start_maintenance)
    end_maintenance = _blocking(Management.end_maintenance)
    drain_host = _blocking(Management.drain_host)
    drain_disk = _blocking(Management.drain_disk)
    plan_maintenance = _blocking(Management.plan_maintenance)
    plan_drain = _blocking(Management.plan_drain)
    cancel_drain = _blocking(Management.cancel_drain)
    remove_host = _blocking(Management.remove_host)
    capacity = _blocking(Management.capacity)
    plan_copy = _blocking(Management.plan_copy)
    balance = _blocking(Management.balance)
    versions = _blocking(Management.versions)
    finish_upgrade = _blocking(Management.finish_upgrade)
    send_command = _blocking(Management.send_command)

    trash_retention = _blocking(Management.trash_retention)
    set_trash_retention = _blocking(Management.set_trash_retention)
    list_trash = _blocking(Management.list_trash)
    restore_volume = _blocking(Management.restore_volume)
    purge_volume = _blocking(Management.purge_volume)

    list_jobs = _blocking(Management.list_jobs)
    get_job = _blocking(Management.get_job)
    cancel_job = _blocking(Management.cancel_job)
    resume_job = _blocking(Management.resume_job)
    wait = _blocking(Management.wait)

    create_token = _blocking(Management.create_token)
    list_tokens = _blocking(Management.list_tokens)
    revoke_token = _blocking(Management.revoke_token)
    check_token = _blocking(Management.check_token)


class AsyncClient(Management):
    """The management API with coroutines. A cancelled call returns at once, and may still be carried out."""

    def __init__(
        self,
        addresses: str | Sequence[str] = "127.0.0.1",
        *,
        certificate: str | None = None,
        patience_s: float = PATIENCE_S,
        scope: Scope | None = None,
        connect: Callable[[str], socket.socket] | None = None,
    ) -> None:
        """The parameters are those of ``Client``."""
        self._threads = ThreadChannel(gateways_for(addresses, certificate, patience_s, connect))
        super().__init__(self._threads, scope)

    async def aclose(self) -> None:
        """Closes the idle connections. A later call opens new ones."""
        self._threads.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()
