"""Settings whose texts are typed records."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import asdict
from typing import TYPE_CHECKING, Generic, TypeVar

from sheepdog.daemon.metadata.settings import Settings
from sheepdog.model.settings import Change

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

T = TypeVar("T", bound="DataclassInstance")


class Table(Generic[T]):
    """The records of one subject, by key. Each field of the dataclass has a default, whose type the field keeps."""

    def __init__(
        self, settings: Settings, subject: str, kind: type[T], changed: Callable[[str | None], None] = lambda _: None
    ) -> None:
        """:param changed: is called with the key of a record that has changed, or ``None`` when all may have."""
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

        :param unless_changed: it is refused if another change of the record comes first.
        """
        now = self._settings.of(self._subject).get(key.encode())
        version = (now.version if now else 0) if unless_changed else None
        return Change(self._subject, key.encode(), None if record is None else json.dumps(asdict(record)), version)

    def _follow(self, name: bytes | None) -> None:
        if name is None:
            self._records = {}
        for one in self._settings.of(self._subject) if name is None else [name]:
            key, record = one.decode(errors="replace"), self._parse(self._settings.text(self._subject, one))
            self._records.pop(key, None)
            if record is not None:
                self._records[key] = record
        self._changed(None if name is None else name.decode(errors="replace"))

    def _parse(self, text: str | None) -> T | None:
        """Skips the fields of later releases, and a text that an older node has accepted from a client."""
        try:
            found = json.loads(text or "")
            known = {name: type(value)(found[name]) for name, value in self._defaults.items() if name in found}
        except (ValueError, TypeError, OverflowError, RecursionError):
            return None
        return self._kind(**known)
