"""The one reader of a sheep's configuration file. The sheep, its setup and dog must all understand it alike."""

from __future__ import annotations

import os
import re
import tomllib
import unicodedata
from typing import Any, NamedTuple

from sheepdog.errors import ConfigError
from sheepdog.toolkit.textfiles import read_text

DIRECTORY, DISKS = "directory", "disks"

_SYNTAX_HINTS = {
    "Invalid value": '; strings must be quoted, as in cluster = "local"',
    "Cannot overwrite a value": "; the key is already set above",
}
_TOML_PLACE = re.compile(r" \(at (?:line (\d+), column (\d+)|end of document)\)$")


class Unreadable(ConfigError):
    """The file cannot be read as text. The message does not name it."""


class Configuration(NamedTuple):
    """A file as it is written. Only the sheep checks its values, so the properties accept any.

    :param directory: the one that has the file, at which its relative paths start.
    """

    text: str
    directory: str
    values: dict[str, Any]  # Any: whatever a TOML file can hold

    @property
    def bases(self) -> tuple[str, ...]:
        """The base directory of each sheep of the host."""
        return self._paths(DIRECTORY)

    @property
    def disks(self) -> tuple[str, ...]:
        """The data disks of a host with one sheep."""
        return self._paths(DISKS)

    @property
    def local_access(self) -> str:
        """``socket`` or ``loopback``; empty if the file does not say."""
        return keyword(str(self.values.get("local-access", "")))

    def _paths(self, key: str) -> tuple[str, ...]:
        named = self.values.get(key) or []
        return tuple(beside(str(one), self.directory) for one in (named if isinstance(named, list) else [named]))


def keyword(text: str) -> str:
    """A value that is one of a few words, in the spelling of the source."""
    return text.strip().lower()


def beside(path: str, directory: str) -> str:
    """The absolute form of a path that a file in this directory names."""
    return os.path.normpath(os.path.join(directory, path))


def read_configuration(path: str) -> Configuration:
    """:raises ConfigError: it is ``Unreadable``, or no valid TOML. The message of the latter has file and line."""
    try:
        text = read_text(path)
    except ConfigError as error:
        raise Unreadable(str(error)) from None
    try:
        return Configuration(text, os.path.dirname(os.path.abspath(path)), tomllib.loads(text))
    except RecursionError:
        raise ConfigError(f"{path}: brackets are nested too deeply") from None
    except ValueError as error:
        raise ConfigError(_syntax(path, text, str(error))) from None


def _syntax(path: str, text: str, message: str) -> str:
    place = _TOML_PLACE.search(message)
    if place is None:
        return f"{path}: {message}"
    reason = message[: place.start()]
    line, column = place.groups()
    hint = _SYNTAX_HINTS.get(reason, "")
    if line is None:
        return f"{path}:{text.rstrip().count(chr(10)) + 1}: {reason} at the end of the file{hint}"
    character = text.split("\n")[int(line) - 1][int(column) - 1 : int(column)]
    if not character.isascii():  # text that was copied from a web page has no-break spaces and curly quotes
        hint = f"; TOML requires plain spaces and quotes, not {unicodedata.name(character, ascii(character))}"
    return f"{path}:{line}: {reason} at column {column}{hint}"
