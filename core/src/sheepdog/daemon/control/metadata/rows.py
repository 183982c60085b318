"""One copy of all tables, with its position. This is what nodes store and exchange.

The settings of a volume are rows under its id, and one row gives the id a name. So a rename changes one row, and a
volume in the trash keeps its rows without a name. A name that has no id, such as the pattern of a schedule or a volume
that only classic clients have used, is the key of its own rows.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple, TypeAlias

from sheepdog.errors import ProtocolError
from sheepdog.model.settings import IDENTITY, OF_VOLUMES, TRASHED, TRASHED_SETTING
from sheepdog.toolkit.settings_view import Key, Setting

NAME = ".name"  # the table that gives each id its name, in hexadecimal
BY_ID, BY_NAME = b"#", b"@"  # begin the key of a volume's rows
START = 1 << 32  # what a start of the cluster adds to the term

Row: TypeAlias = tuple[str, bytes, int, str | None]  # table, key, version and text; no text removes the row


class Position(NamedTuple):
    """How new a copy is. The copy with the higher ``rank`` has everything that was acknowledged in the other.

    :param epoch: the last one in which the copy was in force.
    :param term: grows by one with each epoch, and by ``START`` when the cluster starts after an outage.
    :param revision: grows with each change, and is the version of the rows that it writes.
    """

    epoch: int = 0
    term: int = 0
    revision: int = 0

    @property
    def starts(self) -> int:
        """How often the cluster has started after an outage."""
        return self.term // START

    @property
    def rank(self) -> tuple[int, ...]:
        """A start supersedes the epochs and changes that only an absent host had stored, however many they are."""
        return self.starts, *self


def unpack_position(value: Any) -> Position:  # Any: what CBOR carries
    """:raises ProtocolError: the value is not a position."""
    match value:
        case [int(epoch), int(term), int(revision), *_]:
            return Position(epoch, term, revision)
    raise ProtocolError("the position of the metadata is malformed")


def unpack_rows(value: Any) -> Iterator[Row]:  # Any: what CBOR carries
    """:raises ProtocolError: the value is not a list of rows."""
    if not isinstance(value, list):
        raise ProtocolError("the rows of the metadata are missing")
    for one in value:
        match one:
            case [str(table), bytes(key), int(version), str() | None as text]:
                yield table, key, version, text
            case _:
                raise ProtocolError(f"{one!r:.100} is not a valid row")


class Rows:
    """The rows of all tables, accessed by subject and name, whatever the key of a row is."""

    def __init__(self, position: Position | None = None, rows: Iterable[Row] = ()) -> None:
        self.position = position or Position()
        self._rows: dict[Key, Setting] = {}
        self._keys: dict[bytes, bytes] = {}  # of the names that have an id
        self._written: list[Row] = []
        self.replay(rows)

    def replay(self, rows: Iterable[Row]) -> None:
        """Stores rows that ``all`` or ``take_written`` has returned."""
        for table, key, version, text in rows:
            self._store(table, key, None if text is None else Setting(version, text))

    def all(self) -> list[Row]:
        return [(*key, *setting) for key, setting in self._rows.items()]

    def take_written(self) -> list[Row]:
        """The rows that have changed since the last call."""
        written, self._written = self._written, []
        return written

    # ---- by subject and name

    def get(self, subject: str, name: bytes) -> Setting | None:
        if subject not in OF_VOLUMES:
            return self._rows.get((subject, name))
        key = self._key(name)
        if subject == IDENTITY and name in self._keys:
            return Setting(self._rows[NAME, key].version, key[1:].decode())
        return self._rows.get((subject, key))

    def texts(self, subject: str) -> dict[bytes, str]:
        """All rows of a subject that is not among ``OF_VOLUMES``."""
        return {key: one.text or "" for (table, key), one in self._rows.items() if table == subject}

    def of_id(self, subject: str, identity: str) -> Setting | None:
        """A setting of the volume with that id, which need not have a name."""
        return self._rows.get((subject, BY_ID + identity.encode()))

    def settings(self) -> Iterator[tuple[Key, Setting]]:
        """All that have a name."""
        for (table, key), setting in self._rows.items():
            if table == NAME:
                yield (IDENTITY, bytes.fromhex(setting.text or "")), Setting(setting.version, key[1:].decode())
            elif table not in OF_VOLUMES:
                yield (table, key), setting
            elif (name := key[1:] if key.startswith(BY_NAME) else self._name(key)) is not None:
                yield (table, name), setting

    def put(self, key: Key, setting: Setting) -> bytes | None:
        """Stores or removes a setting. Returns the name of the volume whose settings have changed, if there is one."""
        subject, name = key
        if subject == IDENTITY:
            self._identify(name, setting)
        elif subject in OF_VOLUMES:
            self._write(subject, self._key(name), setting)
        elif subject == TRASHED_SETTING:
            identity, _, kept = name.partition(b"/")
            if setting.text is not None and (TRASHED, identity) in self._rows:
                self._write(kept.decode(), BY_ID + identity, setting)
            return self._name(BY_ID + identity)
        elif subject != NAME:
            self._write(subject, name, setting)
            if subject == TRASHED and setting.text is None and self._name(BY_ID + name) is None:
                self._pop(BY_ID + name)
        return name if subject in OF_VOLUMES else None

    def rename(self, name: bytes, target: bytes, version: int) -> None:
        """A setting that only the target has, such as a schedule that waited for the name, stays."""
        left, key = self.release(target), self._key(name)
        left.pop(IDENTITY, None)
        if name in self._keys:
            self._write(NAME, key, Setting(version, target.hex()))
        else:
            left |= self._pop(key)
        self._fill(self._key(target), left)

    def release(self, name: bytes) -> dict[str, Setting]:
        """Detaches the name from its rows. Removes and returns the volume's settings, unless the trash keeps them."""
        key = self._key(name)
        if name in self._keys:
            self._write(NAME, key, None)
            if (TRASHED, key[1:]) in self._rows:
                return {}
        return self._pop(key)

    def _identify(self, name: bytes, setting: Setting) -> None:
        """The other settings stay with the name, unless the id comes out of the trash with its own."""
        key = BY_ID + (setting.text or "").encode()
        if setting.text is not None and self._keys.get(name) == key:
            self._write(NAME, key, Setting(setting.version, name.hex()))
            return
        settings = self.release(name)
        settings.pop(IDENTITY, None)
        if setting.text is not None and self._name(key) is None:
            self._write(NAME, key, Setting(setting.version, name.hex()))
        elif setting.text is not None:
            settings[IDENTITY] = setting  # a client has given two names the same id
        if name not in self._keys or (TRASHED, key[1:]) not in self._rows:
            self._fill(self._key(name), settings)

    # ---- by key

    def _key(self, name: bytes) -> bytes:
        return self._keys.get(name) or BY_NAME + name

    def _name(self, key: bytes) -> bytes | None:
        row = self._rows.get((NAME, key))
        return None if row is None else bytes.fromhex(row.text or "")

    def _pop(self, key: bytes) -> dict[str, Setting]:
        found = {subject: self._rows[subject, key] for subject in OF_VOLUMES if (subject, key) in self._rows}
        for subject in found:
            self._write(subject, key, None)
        return found

    def _fill(self, key: bytes, settings: dict[str, Setting]) -> None:
        for subject, setting in settings.items():
            if (subject, key) not in self._rows:
                self._write(subject, key, setting)

    def _write(self, table: str, key: bytes, setting: Setting | None) -> None:
        if setting is not None and setting.text is not None:
            self._written.append((table, key, *setting))
            self._store(table, key, setting)
        elif (table, key) in self._rows:
            self._written.append((table, key, 0, None))
            self._store(table, key, None)

    def _store(self, table: str, key: bytes, setting: Setting | None) -> None:
        if table == NAME:
            if (former := self._name(key)) is not None:
                del self._keys[former]
            if setting is not None:
                self._keys[bytes.fromhex(setting.text or "")] = key
        if setting is None:
            self._rows.pop((table, key), None)
        else:
            self._rows[table, key] = setting
