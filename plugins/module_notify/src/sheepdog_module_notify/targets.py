"""The tables of the module: the targets, their secret addresses, and the nodes that an operator has stopped."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field

from sheepdog.modules import ModuleContext, TextFormat, TextTable
from sheepdog_module_notify.decisions import Told


@dataclass(frozen=True, slots=True)
class Target:
    """A row, by the target's name.

    :param id: tells it from a former target of that name.
    :param service: what Apprise calls the kind of address. No part of the address itself is safe to show.
    """

    id: str
    service: str
    after_s: int
    told: Told = field(default_factory=Told)

    def pack(self) -> str:
        return json.dumps(asdict(self), ensure_ascii=False, separators=(",", ":"))

    @classmethod
    def unpack(cls, text: str) -> Target | None:
        try:
            row = json.loads(text)
            return cls(str(row["id"]), str(row["service"]), int(row["after_s"]), Told.unpack(row["told"]))
        except ValueError, TypeError, LookupError:
            return None


class Targets:
    """Reads the tables, also while there is no quorum."""

    def __init__(self, context: ModuleContext) -> None:
        self._state = context.state
        self._has_served = False
        self.rows = context.table("targets", TextFormat(Target.pack, Target.unpack), essential=True)
        self.urls = context.table("secret-urls", TextFormat[str](str, str))
        self.stops = context.table("stops", TextFormat[str](str, str), essential=True)

    def has_served(self) -> bool:
        """Whether this node has served since its start. From then on, it keeps the last rows that were in force."""
        self._has_served = self._has_served or self._state.serving
        return self._has_served

    def all(self) -> dict[str, Target]:
        """By name, in order."""
        return self._read(self.rows)

    def url(self, name: str) -> str:
        return self._read(self.urls).get(name, "")

    def stopped(self) -> list[str]:
        """The nodes that an operator has stopped, and that have not served since."""
        return list(self._read(self.stops))

    def _read[R](self, table: TextTable[R]) -> dict[str, R]:
        rows = table.items() if self.has_served() else table.stored()
        return {key.decode(errors="replace"): record for key, record in sorted(rows, key=lambda row: row[0])}
