"""The deleted volumes that modules retain (``Catalog.add_retained``).

Listings hide them, a census shows them under their former names, and they count against quotas and shares.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from typing import Any, NamedTuple

from anyio.lowlevel import checkpoint

from sheepdog.contracts.modules.tables import TextTable
from sheepdog.contracts.modules.volumes import D
from sheepdog.model import labels
from sheepdog.model.scopes import Scope
from sheepdog.model.settings import LABELS
from sheepdog.model.vdi_state import VdiState

AT_ONCE = 256  # volumes that are processed before other tasks may run


class Retained(NamedTuple):
    """One such volume. The first four fields are as in ``DeletedVolume``.

    :param row: the text of the module's row.
    """

    id: str
    name: str
    size_bytes: int
    vid: int
    row: str
    setting_of: Callable[[str, str], str | None]

    def setting(self, subject: str) -> str | None:
        """The text of a setting that the volume had."""
        return self.setting_of(self.id, subject)

    def was_in(self, scope: Scope) -> bool:
        """Whether the volume was in the scope when it was deleted."""
        return scope.contains(self.name, labels.unpack(self.setting(LABELS)))


class RetainedVolumes:
    """An index that follows the modules' tables."""

    def __init__(self) -> None:
        self._tables: dict[bytes, TextTable[Any]] = {}  # Any: each module has its own records
        self._by_prefix: dict[bytes, dict[bytes, Retained]] = {}  # and by id

    def add(self, table: TextTable[D], prefix: bytes, setting: Callable[[str, str], str | None]) -> None:
        """See ``Catalog.add_retained``."""
        assert prefix and prefix not in self._tables, f"the prefix {prefix!r} is empty or taken"
        self._tables[prefix] = table
        volumes = self._by_prefix[prefix] = {}

        def changed(key: bytes | None) -> None:
            if key is None:
                volumes.clear()
            for one in table.rows if key is None else [key]:
                volumes.pop(one, None)
                if (it := table.get(one)) is not None:
                    volumes[one] = Retained(it.id, it.name, it.size_bytes, it.vid, table.text(one) or "", setting)

        table.follow(changed)

    def has_id(self, identity: bytes) -> bool:
        """Whether a module has a row for that volume, even one that it cannot parse."""
        return any(table.text(identity) is not None for table in self._tables.values())

    def is_stored_name(self, name: bytes) -> bool:
        """Whether the data of such a volume is stored under that name."""
        for prefix, table in self._tables.items():
            if name.startswith(prefix) and table.text(name.removeprefix(prefix)) is not None:
                return True
        return False

    def is_retained(self, known: VdiState) -> bool:
        """Whether this snapshot has the data of such a volume."""
        for prefix, volumes in self._by_prefix.items():
            if known.name.startswith(prefix) and (volume := volumes.get(known.name.removeprefix(prefix))):
                return volume.vid == known.vid
        return False

    def named(self, name: str) -> list[Retained]:
        """Those that had the name."""
        return [one for volumes in self._by_prefix.values() for one in volumes.values() if one.name == name]

    def former_names(self) -> dict[bytes, str]:
        """The name that each had, by the name that it is stored under."""
        return {prefix + key: one.name for prefix, its in self._by_prefix.items() for key, one in its.items()}

    async def of_scope(self, scope: Scope) -> AsyncIterator[tuple[bytes, Retained]]:
        """Those that were in the scope, each after the name that it is stored under."""
        at_the_call = [(prefix + key, one) for prefix, its in self._by_prefix.items() for key, one in its.items()]
        for count, (stored_name, volume) in enumerate(at_the_call, 1):
            if volume.was_in(scope):
                yield stored_name, volume
            if not count % AT_ONCE:
                await checkpoint()
