"""How a module opens its commands and rows to tenants, and keeps them within their scopes and shares."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple, Protocol, TypeAlias, TypeVar

from sheepdog.contracts.command_fields import Command
from sheepdog.contracts.modules.tables import R, TextTable
from sheepdog.contracts.modules.volumes import HeldLock
from sheepdog.model.scopes import Scope
from sheepdog.model.settings import Change
from sheepdog.model.vdi_lookup import LookupResult

C = TypeVar("C", bound=Command)

Review: TypeAlias = Callable[[HeldLock, Scope, Sequence[Change], bool], Awaitable[Sequence[Change]]]
"""``await review(lock, scope, changes, by_token)`` returns the changes to store, or refuses by raising."""


class Charge(Enum):
    """What a tenant's command counts against the tenant's share."""

    ALL = auto()
    """The rows that it stores, and what it passes to ``Tenants.admit``."""
    ADMITTED = auto()
    """Only what it passes to ``Tenants.admit``, because its rows have counted before."""
    NOTHING = auto()
    """The command only reads or frees, so a tenant can send it when its share is used up."""


class TenantUsage(NamedTuple):
    """What a module holds for one tenant.

    :param rows: the key and the text of each row.
    """

    rows: Sequence[tuple[bytes, str]] = ()
    jobs: int = 0


class Tenants(Protocol):
    """A tenant is a caller with a restricted scope. It can use only what a module opens while it is being loaded."""

    def allow(
        self,
        kind: type[C],
        check: Callable[[HeldLock, Scope, C], Awaitable[None]] | None = None,
        charge: Charge = Charge.ALL,
    ) -> None:
        """Lets tenants send a command of this module.

        :param check: refuses by raising. It runs each time the handler takes the cluster-wide lock for a tenant, and
            at no other time. Without it, the handler must apply ``Scope.unpack(command.scope)`` itself.
        """

    def show(self, table: TextTable[R], visible: Callable[[Scope, bytes], bool]) -> None:
        """Makes the command ``settings`` give a tenant the rows for which ``visible(scope, key)`` is true."""

    def accept(self, tables: Sequence[TextTable[Any]], review: Review) -> None:  # Any: their records differ
        """Lets tenants change these tables with the command ``set``, if the operator can."""

    def add_usage(self, count: Callable[[Scope, Collection[bytes]], Awaitable[TenantUsage]]) -> None:
        """Adds ``await count(scope, names)`` to the use of each share. ``names`` are those of the scope's volumes."""

    def add_meaning(self, meaning: Callable[[bytes], str]) -> None:
        """Makes health report a volume whose name looks like a pattern, if ``meaning(name)`` says what else it is."""

    def contains(self, scope: Scope, name: bytes) -> bool:
        """Whether the volume of that name is in the scope."""

    async def lookup(self, lock: HeldLock, scope: Scope, name: bytes) -> LookupResult:
        """As ``Catalog.lookup``.

        :raises VdiNotFound: the name is outside the scope.
        """

    def check_name(self, scope: Scope, name: bytes, labels: Mapping[str, str], former: str | None = None) -> None:
        """Refuses unless the tenant may give a free name to a volume with these labels. It needs the lock.

        :param former: the name that the volume has had, unless it is new.
        """

    async def admit(self, *, jobs: int = 0, ids: int = 0) -> None:
        """Charges new jobs and volume ids to the tenant of the current command, if it has one. It needs the lock.

        :raises QuotaExceeded: the tenant's share has no room for them.
        """
