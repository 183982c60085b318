"""Defines ``ModuleContext``, the argument of the hook ``sheepdog_module``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple, Protocol, overload

from sheepdog.contracts.command_fields import Answer
from sheepdog.contracts.modules.hosts import Hosts, Member
from sheepdog.contracts.modules.jobs import Jobs
from sheepdog.contracts.modules.tables import R, T, Table, Tables, TextFormat, TextTable
from sheepdog.contracts.modules.tenants import C, Tenants
from sheepdog.contracts.modules.volumes import Catalog, HeldLock, KnownVids, Placement
from sheepdog.contracts.overview import Overview
from sheepdog.contracts.services import Services
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.features import Feature
from sheepdog.model.node import Node
from sheepdog.model.ring import Ring


class Finding(NamedTuple):
    """A line of ``dog cluster health``. Unless it is only a ``notice``, the cluster counts as degraded."""

    text: str
    advice: str = ""
    notice: bool = False


class ClusterView(Protocol):
    """The cluster as this node sees it now. A module only reads it."""

    me: Node
    epoch: int
    ring: Ring
    flags: ClusterFlag
    settings_complete: bool
    """False after an outage, until the replicated tables are known to be current."""

    @property
    def serving(self) -> bool:
        """Whether this node is certainly a member of a running cluster."""

    @property
    def thin(self) -> bool:
        """Whether the cluster is thin."""

    @property
    def vdis(self) -> KnownVids:
        """The volumes and snapshots."""

    def class_of(self, vid: int) -> str:
        """The disk class of a volume; empty for any."""

    def observe(self, changed: Callable[[], None], /) -> None:
        """Calls ``changed()`` after each change of the status, the epoch or the members."""


class ModuleContext(Protocol):
    """The node's interface for a module. Call ``table`` and the ``add_`` methods while the module is being loaded."""

    services: Services
    state: ClusterView
    tables: Tables
    jobs: Jobs
    catalog: Catalog
    placement: Placement
    hosts: Hosts
    member: Member
    tenants: Tenants
    overview: Overview
    """The state and the health of the whole cluster, as front ends get them."""

    @overload
    def table(self, name: str, kind: TextFormat[R], *, essential: bool = False) -> TextTable[R]: ...

    @overload
    def table(self, name: str, kind: type[T], *, essential: bool = False) -> Table[T]: ...

    def table(self, name: str, kind: type[T] | TextFormat[R], *, essential: bool = False) -> Table[T] | TextTable[R]:
        """Declares a table of this module, and returns it.

        :param name: if it starts with ``secret-``, no command of core returns the texts of the rows.
        :param kind: a dataclass, which is stored as JSON, and each change of which wakes the job runner; or a format.
        :param essential: its rows may use the reserve, so that the operator can still act when the settings are full.
        """

    def add_command(self, kind: type[C], handler: Callable[[C], Awaitable[Answer]], /) -> None:
        """Makes the node answer that management command with ``await handler(command)``.

        If the handler raises a ``SheepdogError``, the node refuses the command with it. Tenants can send the command
        only after ``tenants.allow``.
        """

    def add_findings(self, findings: Callable[[], Iterable[Finding]]) -> None:
        """Adds ``findings()`` to this node's health reports. Equal findings of several nodes are shown once."""

    def add_facts(self, facts: Callable[[], Awaitable[Answer]]) -> None:
        """Adds the keys of ``await facts()`` to this node's health reports."""

    def before_stop(self, work: Callable[[], Awaitable[None]]) -> None:
        """Awaits ``work()`` when an operator stops this node, while it is still a member.

        Guests wait meanwhile, so the node cancels it after half a second.
        """

    async def require(self, feature: Feature, /) -> None:
        """Refuses with NO_SUPPORT while the feature is off, which it is until an upgrade is finished."""

    def lock(self) -> AbstractAsyncContextManager[HeldLock]:
        """The cluster-wide lock, which every operation on volumes and hosts takes. It is not reentrant."""

    async def barrier(self) -> object:
        """Waits until every member has applied all changes that this node has seen."""

    def spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        """Starts a task, which ends with the node at the latest. Its exception is only logged."""

    async def run_dog(self, words: str, /) -> tuple[int, str]:
        """Runs ``dog`` against this node, and returns its exit code and the end of its output."""
