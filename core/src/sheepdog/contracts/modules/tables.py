"""The cluster's replicated tables: texts by subject and name, and typed records on top of them."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Generic, Protocol, TypeVar

from sheepdog.model.settings import Change, Setting

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

T = TypeVar("T", bound="DataclassInstance")
R = TypeVar("R")


class Tables(Protocol):
    """The replicated tables. Every member has all rows and changes them in the same order, so a read never waits."""

    def of(self, subject: str, /) -> Mapping[bytes, Setting]:
        """All rows of a subject, by name."""

    def text(self, subject: str, name: bytes, /) -> str | None:
        """The text of one row."""

    def stored(self, subject: str) -> dict[bytes, str]:
        """The texts in this node's own copy, which it has also before it finds the cluster."""

    def follow(self, subject: str, changed: Callable[[bytes | None], None]) -> None:
        """Calls ``changed(name)`` when that row changes, and ``changed(None)`` when all rows may have changed."""

    def name_of(self, identity: str) -> bytes:
        """The name of the volume with that id; empty if there is none."""

    def trashed_text(self, identity: str, subject: str) -> str | None:
        """A setting of the volume in the trash that has this id."""

    async def complete(self) -> None:
        """Waits until the rows are known to be current after an outage.

        :raises ClusterUnavailable: that takes too long.
        """

    async def change(self, changes: Sequence[Change]) -> None:
        """Applies and stores the changes atomically.

        :raises RequestError: AGAIN, a row has another version than expected.
        :raises InvalidParameters: a text is too long, or there are too many.
        """

    async def change_even_if_full(self, changes: Sequence[Change]) -> None:
        """As ``change``, but succeeds also if this node has no space for its own copy."""


class Table(Generic[T]):
    """The records of one subject, by key. Each field of the dataclass has a default, which determines its type."""

    def __init__(
        self,
        settings: Tables,
        subject: str,
        kind: type[T],
        changed: Callable[[str | None], None] = lambda _: None,
        prefix: str = "",
    ) -> None:
        """Loads the records, and follows their changes.

        :param changed: is called with the key of a record that has changed, or ``None`` when all may have changed.
        :param prefix: the prefix of its row names, if several tables share the subject.
        """
        self._prefix = prefix.encode()
        self._settings = settings
        self._subject = subject
        self._kind = kind
        self._defaults = asdict(kind())
        self._changed = changed
        self._records: dict[str, T] = {}
        settings.follow(subject, self._follow)

    @property
    def records(self) -> Mapping[str, T]:
        return self._records

    def change(self, key: str, record: T | None, *, unless_changed: bool = False) -> Change:
        """The change that stores the record, or removes it.

        :param unless_changed: the cluster refuses the change if another change of the record comes first.
        """
        name = self._prefix + key.encode()
        now = self._settings.of(self._subject).get(name)
        version = (now.version if now else 0) if unless_changed else None
        return Change(self._subject, name, None if record is None else json.dumps(asdict(record)), version)

    def _follow(self, name: bytes | None) -> None:
        if name is None:
            self._records = {}
            for one in self._settings.of(self._subject):
                self._read(one)
            self._changed(None)
        elif (key := self._read(name)) is not None:
            self._changed(key)

    def _read(self, name: bytes) -> str | None:
        """Returns the key of the row, unless it belongs to another table."""
        if not name.startswith(self._prefix):
            return None
        key = name.removeprefix(self._prefix).decode(errors="replace")
        self._records.pop(key, None)
        if (record := self._parse(self._settings.text(self._subject, name))) is not None:
            self._records[key] = record
        return key

    def _parse(self, text: str | None) -> T | None:
        """Ignores the fields of later releases, and invalid texts that an older node has accepted from a client."""
        try:
            found = json.loads(text or "")
            known = {name: type(value)(found[name]) for name, value in self._defaults.items() if name in found}
        except (ValueError, TypeError, OverflowError, RecursionError):
            return None
        return self._kind(**known)


@dataclass(frozen=True)
class TextFormat(Generic[R]):
    """How a module converts the records of a ``TextTable`` to and from the texts of its rows.

    :param unpack: returns ``None`` for an invalid text. The reader of the table gets any exception that it raises.
    """

    pack: Callable[[R], str]
    unpack: Callable[[str], R | None]


class TextTable(Generic[R]):
    """A table in a module's own format. Its keys are bytes, as the names of volumes are.

    It parses a row only when the module reads it, so it also suits very many rows.
    """

    def __init__(self, tables: Tables, subject: str, text_format: TextFormat[R], prefix: str = "") -> None:
        """:param prefix: the prefix of its row names, if several tables share the subject."""
        self._tables = tables
        self.subject = subject
        self._format = text_format
        self.prefix = prefix.encode()

    @property
    def rows(self) -> Mapping[bytes, Setting]:
        """The version and the text of each row, by key. Do not await while iterating over them."""
        rows, prefix = self._tables.of(self.subject), self.prefix
        if not prefix:
            return rows
        return {name.removeprefix(prefix): row for name, row in rows.items() if name.startswith(prefix)}

    def text(self, key: bytes) -> str | None:
        """The text of one row."""
        return self._tables.text(self.subject, self.prefix + key)

    def get(self, key: bytes) -> R | None:
        """The record of one row; ``None`` if there is no such row, or its text is invalid."""
        text = self.text(key)
        return None if text is None else self._format.unpack(text)

    def items(self) -> list[tuple[bytes, R]]:
        """The keys and records of all valid rows."""
        return [(key, record) for key in self.rows if (record := self.get(key)) is not None]

    def stored(self) -> list[tuple[bytes, R]]:
        """As ``items``, from this node's own copy, which may be outdated. It scans all tables."""
        texts, prefix = self._tables.stored(self.subject), self.prefix
        records = ((name, self._format.unpack(text)) for name, text in texts.items() if name.startswith(prefix))
        return [(name.removeprefix(prefix), record) for name, record in records if record is not None]

    def change(self, key: bytes, record: R | None, version: int | None = None) -> Change:
        """The change that stores the record, or removes it.

        :param version: as in ``Change``.
        """
        return Change(self.subject, self.prefix + key, None if record is None else self._format.pack(record), version)

    def follow(self, changed: Callable[[bytes | None], None]) -> None:
        """Calls ``changed(key)`` when that row changes, and ``changed(None)`` when all rows may have changed."""

        def row_changed(name: bytes | None) -> None:
            if name is None:
                changed(None)
            elif name.startswith(self.prefix):
                changed(name.removeprefix(self.prefix))

        self._tables.follow(self.subject, row_changed)
