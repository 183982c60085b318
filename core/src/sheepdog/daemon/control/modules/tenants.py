"""Gives modules the rules for tenants, and takes theirs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any

from sheepdog.contracts.modules.tables import R, TextTable
from sheepdog.contracts.modules.tenants import C, Charge, Review, TenantUsage
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.cluster.sequencer import ClusterLock
from sheepdog.daemon.control.management.listing import Listing
from sheepdog.daemon.control.management.module_rules import Allowed, ModuleRules
from sheepdog.daemon.control.management.shares import Shares
from sheepdog.daemon.control.management.terms import Terms
from sheepdog.model.scopes import Scope
from sheepdog.model.vdi_lookup import LookupResult
from sheepdog.toolkit.volume_info import decode_name


class NodeTenants:
    """Implements ``Tenants``."""

    def __init__(self, vdis: Vdis, listing: Listing, terms: Terms, shares: Shares, rules: ModuleRules) -> None:
        self._vdis = vdis
        self._terms = terms
        self._shares = shares
        self._rules = rules
        self.contains = listing.contains

    def allow(
        self,
        kind: type[C],
        check: Callable[[ClusterLock, Scope, C], Awaitable[None]] | None = None,
        charge: Charge = Charge.ALL,
    ) -> None:
        self._rules.commands[kind.do] = Allowed(check, charge)

    def show(self, table: TextTable[R], visible: Callable[[Scope, bytes], bool]) -> None:
        self._rules.visible.setdefault(table.subject, {})[table.prefix] = visible

    def accept(self, tables: Sequence[TextTable[Any]], review: Review) -> None:  # Any: their records differ
        self._rules.reviews |= {table.subject: review for table in tables}

    def add_usage(self, count: Callable[[Scope, Collection[bytes]], Awaitable[TenantUsage]]) -> None:
        self._rules.usages.append(count)

    def add_meaning(self, meaning: Callable[[bytes], str]) -> None:
        self._rules.meanings.append(meaning)

    async def lookup(self, lock: ClusterLock, scope: Scope, name: bytes) -> LookupResult:
        found = await self._vdis.lookup(lock, name)  # first, because it finishes an interrupted rename
        self._terms.check_visible(scope, name, found.header)
        return found

    def check_name(self, scope: Scope, name: bytes, labels: Mapping[str, str], former: str | None = None) -> None:
        self._terms.check_place(scope, name, labels, None if former is None else (former, labels))
        self._terms.check_new_name(scope, name, had=decode_name(name) == former)

    async def admit(self, *, jobs: int = 0, ids: int = 0) -> None:
        await self._vdis.settings.change_in_batches(await self._shares.admit(jobs=jobs, ids=ids))
