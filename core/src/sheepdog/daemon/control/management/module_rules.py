"""What the modules of this node have opened to tenants, and what they add to a tenant's use."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from sheepdog.contracts.modules.tenants import Charge, Review, TenantUsage
from sheepdog.daemon.control.cluster.sequencer import ClusterLock
from sheepdog.model.scopes import Scope


class Allowed(NamedTuple):
    """The arguments of ``Tenants.allow`` for one command."""

    check: Callable[[ClusterLock, Scope, Any], Awaitable[None]] | None  # Any: the command that it is for
    charge: Charge


@dataclass(eq=False)
class ModuleRules:
    """``contracts.modules.tenants`` describes each part. The modules fill it before the node joins."""

    commands: dict[str, Allowed] = field(default_factory=dict)
    """By the name of the command."""
    visible: dict[str, dict[bytes, Callable[[Scope, bytes], bool]]] = field(default_factory=dict)
    """By the subject of the table, and by the prefix of its row names."""
    reviews: dict[str, Review] = field(default_factory=dict)
    """By subject."""
    usages: list[Callable[[Scope, Collection[bytes]], Awaitable[TenantUsage]]] = field(default_factory=list)
    meanings: list[Callable[[bytes], str]] = field(default_factory=list)

    def shows(self, scope: Scope, subject: str, name: bytes) -> bool:
        """Whether the tenant may read that row of a module."""
        tables = self.visible[subject].items()
        return any(name.startswith(prefix) and visible(scope, name.removeprefix(prefix)) for prefix, visible in tables)
