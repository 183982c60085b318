"""The tables of this module. The key of each row is the address of a node."""

from __future__ import annotations

from sheepdog.modules import ZONES_MAX, Change, Maintenance, ModuleContext, TextFormat, subjects


def _unpack_zones(text: str) -> int | None:
    return min(int(text), ZONES_MAX) if text.isascii() and text.isdigit() else None


class HostTables:
    """They are essential, because the operator must be able to take a host out when the settings are full."""

    def __init__(self, context: ModuleContext) -> None:
        self.maintenance = context.table(
            subjects.MAINTENANCE, TextFormat(Maintenance.pack, Maintenance.unpack), essential=True
        )
        self.drains = context.table(subjects.DRAINING, TextFormat[int](str, _unpack_zones), essential=True)
        """The ``drain_zones`` that the node must announce."""
        self.disk_drains = context.table(subjects.DRAINING_DISK, TextFormat[str](str, str), essential=True)
        """The path of the disk that the node is to empty and unplug."""

    def removals(self, keys: list[bytes]) -> list[Change]:
        """The changes that remove all rows of these nodes."""
        return [table.change(key, None) for table in (self.maintenance, self.drains, self.disk_drains) for key in keys]
