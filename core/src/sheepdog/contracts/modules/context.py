"""The argument of the hook ``sheepdog_module``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple, Protocol, TypeVar

from sheepdog.contracts.command_fields import Answer, Command
from sheepdog.contracts.modules.hosts import Hosts, Member
from sheepdog.contracts.modules.jobs import Jobs
from sheepdog.contracts.modules.tables import T, Table, Tables
from sheepdog.contracts.modules.volumes import Catalog, HeldLock, KnownVids, Placement
from sheepdog.contracts.services import Services
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.features import Feature
from sheepdog.model.node import Node
from sheepdog.model.ring import Ring

C = TypeVar("C", bound=Command)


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
    """False after an outage, until the tables are in force."""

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
        """``changed()`` is called after each change of the status, the epoch or the members."""


class ModuleContext(Protocol):
    """What a module works with. Call ``table`` and the ``add_`` methods while the module is loaded."""

    services: Services
    state: ClusterView
    tables: Tables
    jobs: Jobs
    catalog: Catalog
    placement: Placement
    hosts: Hosts
    member: Member

    def table(self, name: str, kind: type[T]) -> Table[T]:
        """A table of this module, whose records are dataclasses. A change of one wakes the jobs."""

    def add_command(self, kind: type[C], handler: Callable[[C], Awaitable[Answer]], /) -> None:
        """The node answers that management command with ``await handler(command)``. Tenants cannot send it.

        A ``SheepdogError`` of the handler is the command's refusal.
        """

    def add_findings(self, findings: Callable[[], Iterable[Finding]]) -> None:
        """Each health report of this node has ``findings()``. Health shows equal ones of several nodes once."""

    def add_facts(self, facts: Callable[[], Awaitable[Answer]]) -> None:
        """Each health report of this node has the keys of ``await facts()``."""

    async def require(self, feature: Feature, /) -> None:
        """The feature is on. Refuses with NO_SUPPORT during an upgrade."""

    def lock(self) -> AbstractAsyncContextManager[HeldLock]:
        """The cluster-wide lock, which every operation on volumes and hosts takes. It is not reentrant."""

    async def barrier(self) -> object:
        """Every member has applied all changes that this node has seen."""

    def spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        """Starts a task, which ends with the node at the latest. Its exception is only logged."""

    async def run_dog(self, words: str, /) -> tuple[int, str]:
        """Runs ``dog`` against this node, and returns its exit code and the end of its output."""
