"""What a tenant may do with the trash: it lists, restores and purges the volumes that were in its scope."""

from __future__ import annotations

from sheepdog.api import VdiExists, VdiNotFound
from sheepdog.modules import (
    Charge,
    HeldLock,
    ModuleContext,
    Scope,
    TextTable,
    Trashed,
    commands,
    encode_name,
    labels,
    subjects,
)


def not_in_trash(identity: str) -> VdiNotFound:
    """A tenant gets the same refusal for the volume of another tenant as for an unknown id."""
    return VdiNotFound(f"the trash has no volume with the id {identity[:64]}")


class TenantRules:
    """Opens the tables and commands of the trash to tenants."""

    def __init__(self, context: ModuleContext, entries: TextTable[Trashed], retention: TextTable[int]) -> None:
        self._catalog = context.catalog
        self._settings = context.tables
        self._tenants = context.tenants
        self._entries = entries
        self._tenants.show(entries, self._is_visible)
        self._tenants.show(retention, lambda scope, key: True)
        # The rows that come back have counted while the volume was in the trash.
        self._tenants.allow(commands.Restore, self._check_restore, Charge.ADMITTED)
        self._tenants.allow(commands.Purge, charge=Charge.NOTHING)  # its handler asks ``holds``

    def holds(self, scope: Scope, entry: Trashed) -> bool:
        """Whether the volume was in the scope when it went into the trash."""
        return not scope.restricted or scope.contains(entry.name, self._labels_of(entry))

    def _labels_of(self, entry: Trashed) -> dict[str, str]:
        return labels.unpack(self._settings.trashed_text(entry.id, subjects.LABELS))

    def _is_visible(self, scope: Scope, key: bytes) -> bool:
        return (entry := self._entries.get(key)) is not None and self.holds(scope, entry)

    async def _check_restore(self, lock: HeldLock, scope: Scope, command: commands.Restore) -> None:
        if (entry := self._entries.get(command.identity.encode())) is None:
            return
        if not self.holds(scope, entry):
            raise not_in_trash(command.identity)
        name = command.name or encode_name(entry.name)
        self._tenants.check_name(scope, name, self._labels_of(entry), entry.name)
        if scope.labels and (snapshots := await self._catalog.snapshots(name)):
            # The labels bring them into the scope, so they must be the volume's own.
            header = await self._catalog.header(entry.vid)
            older = all(one.snap_id < header.snap_id and 0 < one.create_time <= header.create_time for one in snapshots)
            if not (older and name == encode_name(entry.name)):
                raise VdiExists("snapshots of that name exist; restore the volume under a new name")
        await self._tenants.admit(ids=1)
