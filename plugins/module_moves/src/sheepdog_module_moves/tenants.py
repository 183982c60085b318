"""What a tenant may do: it flattens its own clones, as many at a time as its share of jobs allows."""

from __future__ import annotations

from collections.abc import Collection

from sheepdog.modules import Charge, HeldLock, Intent, Scope, Tenants, TenantUsage, TextTable, commands


class TenantRules:
    """Opens ``flatten`` and ``cancel-flatten`` to tenants."""

    def __init__(self, tenants: Tenants, flattening: TextTable[Intent]) -> None:
        self._tenants = tenants
        self._flattening = flattening
        tenants.allow(commands.Flatten, self._check_flatten)
        tenants.allow(commands.CancelFlatten, self._check_visible, Charge.NOTHING)
        tenants.add_usage(self._usage)

    async def _check_visible(self, lock: HeldLock, scope: Scope, command: commands.OfVolume) -> None:
        await self._tenants.lookup(lock, scope, command.name)

    async def _check_flatten(self, lock: HeldLock, scope: Scope, command: commands.Flatten) -> None:
        await self._check_visible(lock, scope, command)
        if command.name not in self._flattening.rows:
            await self._tenants.admit(jobs=1)

    async def _usage(self, scope: Scope, names: Collection[bytes]) -> TenantUsage:
        """The rows count as settings of the volumes."""
        return TenantUsage(jobs=sum(name in names for name in self._flattening.rows))
