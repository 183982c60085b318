"""The settings that are in force on this node, by subject and name."""

from __future__ import annotations

import logging
from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import chain
from typing import NamedTuple, TypeAlias

from sheepdog.errors import ProtocolError
from sheepdog.model import labels
from sheepdog.model.settings import FORMER, IDENTITY, LABELS, RECORDED, RENAMING
from sheepdog.model.settings import Setting as Setting
from sheepdog.toolkit.volume_info import decode_name, encode_name

logger = logging.getLogger(__name__)

Key: TypeAlias = tuple[str, bytes]  # subject and name
Edit: TypeAlias = tuple[str, bytes, str | None]  # subject, name and text


class Written(NamedTuple):
    """How many settings this node has stored since its start, and their size. Both only grow."""

    rows: int = 0
    size_bytes: int = 0


def size_of(subject: str, name: bytes, text: str | None) -> int:
    """How much of ``TOTAL_BYTES_MAX`` a setting takes."""
    return 0 if text is None or subject in RECORDED else len(name) + len(text)


def _tell(changed: Callable[[bytes | None], None], name: bytes | None) -> None:
    try:
        changed(name)
    except Exception:  # the other followers must still be called, and the other rows must be applied
        logger.exception("a follower of the setting %r has failed", name)


class View:
    """Answers all reads, and notifies the followers of each change."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self.written = Written()
        self.names: dict[str, bytes] = {}
        """The name of each volume by its id."""
        self.labelled: dict[tuple[str, str], list[bytes]] = {}
        """The sorted names that have each label: under its key and value, and under its key and an empty value."""
        self.followers: dict[str, list[Callable[[bytes | None], None]]] = {}
        self._by_subject: dict[str, dict[bytes, Setting]] = {}

    def of(self, subject: str) -> Mapping[bytes, Setting]:
        return self._by_subject.get(subject, {})

    def text(self, subject: str, name: bytes) -> str | None:
        setting = self.of(subject).get(name)
        return None if setting is None else setting.text

    def present_name(self, name: bytes) -> bytes:
        """The current name of the volume that last had this name; the name itself if it is in use, or never was."""
        text = self.text(FORMER, name)
        return name if text is None else encode_name(text)

    def other_name(self, name: bytes) -> bytes:
        """The name under which the settings of a volume are, if it differs from the one in the volume table.

        After a total outage, the volume table can be ahead of an interrupted rename, or behind a missed one.
        """
        for former, setting in self.of(RENAMING).items():
            if setting.text == decode_name(name):
                return former
        return self.present_name(name)

    def subjects(self) -> list[str]:
        """The subjects that have a setting."""
        return [subject for subject, its in self._by_subject.items() if its]

    def items(self) -> Iterator[tuple[Key, Setting]]:
        return (((subject, name), one) for subject, its in self._by_subject.items() for name, one in its.items())

    def __len__(self) -> int:
        return sum(map(len, self._by_subject.values()))

    def show(self, key: Key, setting: Setting | None) -> None:
        """Applies a setting, or its removal, and notifies its followers."""
        self._keep(key, setting)
        for changed in self.followers.get(key[0], ()):
            _tell(changed, key[1])

    def replace(self, settings: Iterable[tuple[Key, Setting]]) -> None:
        """Replaces all settings, and notifies all followers."""
        self._by_subject, self.names, self.size_bytes = {}, {}, 0
        self.labelled.clear()
        for key, setting in settings:
            self._keep(key, setting)
        for changed in chain.from_iterable(self.followers.values()):
            _tell(changed, None)

    def _keep(self, key: Key, setting: Setting | None) -> None:
        subject, name = key
        live, before = self._by_subject.setdefault(subject, {}), self.text(subject, name)
        self.size_bytes -= size_of(subject, name, before)
        if subject == IDENTITY and before is not None and self.names.get(before) == name:
            del self.names[before]
        if subject == LABELS:
            self._index(name, _labels_in(before), _labels_in(None if setting is None else setting.text))
        if setting is None or setting.text is None:
            live.pop(name, None)
            return
        live[name] = setting
        if size := size_of(subject, name, setting.text):
            self.size_bytes += size
            self.written = Written(self.written.rows + 1, self.written.size_bytes + size)
        if subject == IDENTITY:
            self.names[setting.text] = name

    def _index(self, name: bytes, before: set[tuple[str, str]], after: set[tuple[str, str]]) -> None:
        for label in before - after:
            names = self.labelled[label]
            del names[bisect_left(names, name)]
            if not names:
                del self.labelled[label]
        for label in after - before:
            insort(self.labelled.setdefault(label, []), name)


def _labels_in(text: str | None) -> set[tuple[str, str]]:
    with suppress(ProtocolError):
        return {(key, one) for key, value in labels.unpack(text).items() for one in (value, "")}
    return set()
