"""The file of ``sheep --config``: the options of the command line in TOML.

A key is the long name of an option, and the option table determines the type of its value. Each value becomes the text
that the command line would have, so both are checked in one place. ``directory`` and ``disks`` stand for PATH.

Relative paths start at the directory of the file. Only a plugin knows which of its options are paths, so there a value
counts as a path if it begins with ``./`` or ``../``.
"""

from __future__ import annotations

import os
import re
import tomllib
from difflib import get_close_matches
from typing import Any

from sheepdog.errors import ConfigError
from sheepdog_cli.configuration import DIRECTORY, DISKS, Unreadable, beside, read_configuration
from sheepdog_cli.getopt import Option
from sheepdog_cli.sheep.arguments import LIST_KEYS, Arguments, Refused
from sheepdog_cli.sheep.options import ALL_OPTIONS

COMMAND_LINE_ONLY = ("config", "help", "version")
OPTIONS = {option.name: option for option in ALL_OPTIONS if option.name not in COMMAND_LINE_ONLY}
PROCESSES = "processes"
KEYS = (*OPTIONS, DIRECTORY, DISKS)
NUMBERS = ("NUMBER", "PORT", "SECONDS")

_OTHER_NAMES = {option.letter: name for name, option in OPTIONS.items() if option.letter} | {
    "path": DIRECTORY,
    "base": DIRECTORY,
    "disk": DISKS,
}
_EXPLICIT_PATH = re.compile(r"(?:(?<=[=:,])|^)\.\.?/[^,]*")
_DIRECTORY_WORD = re.compile(r"(?:(?<=,)|^)\s*dir=([^,]+)", re.IGNORECASE)


class _Wrong(Exception):
    """A setting is wrong. ``keys`` lead to it."""

    def __init__(self, message: str, *keys: str) -> None:
        super().__init__(message)
        self.keys = keys


def apply(path: str, arguments: Arguments) -> None:
    """Applies the settings of the file to ``arguments``. Later options override them.

    :raises Refused: the file cannot be read, or something in it is wrong; the message has the file and the line.
    """
    try:
        text, directory, settings = read_configuration(path)
    except Unreadable as error:
        raise Refused(f"cannot read the configuration file {path}: {error}") from None
    except ConfigError as error:
        raise Refused(str(error)) from None
    try:
        for key, value in settings.items():
            _take(key, value, directory, arguments)
        if DISKS in settings and DIRECTORY not in settings:
            raise _Wrong(f"{DIRECTORY} is missing; it names the directory for the sheep's cluster state", DISKS)
        if DIRECTORY in settings:
            arguments.default_paths = _paths(settings, directory)
    except _Wrong as error:
        raise Refused(f"{path}:{line_of(text, *error.keys)}: {'.'.join(error.keys)}: {error}") from None
    arguments.outweigh(path, empty=not settings)


def _paths(settings: dict[str, Any], directory: str) -> list[str]:  # Any: a TOML value
    """What the command line would have as PATH, one for each sheep."""
    bases = settings[DIRECTORY]
    if isinstance(bases, list):
        if not settings.get(PROCESSES):
            raise _Wrong(f"several directories need one sheep each: also set {PROCESSES} = true", DIRECTORY)
        if DISKS in settings:
            raise _Wrong("cannot be assigned to one of several sheep; name one directory per disk", DISKS)
        return [_beside(base, directory, DIRECTORY) for base in bases]
    disks = [_beside(disk, directory, DISKS) for disk in settings.get(DISKS, ())]
    return [",".join([_beside(bases, directory, DIRECTORY), *disks])]


def line_of(text: str, *keys: str) -> int:
    """The line on which a setting begins, from 1.

    The parser reports no positions. But TOML that is cut off after a setting is valid, and TOML that is cut off inside
    a setting is not. So a setting begins after the longest valid prefix that lacks it.
    """
    lines = text.split("\n")
    begin = 1
    for end, line in enumerate(lines, start=1):
        if begin == end and line.lstrip()[:1] in ("", "#"):
            begin += 1
            continue
        try:
            found: Any = tomllib.loads("\n".join(lines[:end]))  # Any: whatever a TOML file can hold
        except ValueError:
            continue
        for key in keys:
            found = found.get(key) if isinstance(found, dict) else None
        if found is not None:
            return begin
        begin = end + 1
    return begin


def _take(key: str, value: Any, directory: str, arguments: Arguments) -> None:  # Any: a TOML value
    if key == DIRECTORY:
        for place in value if isinstance(value, list) and value else [value]:
            _check_place(place, "a directory as a quoted string", key)
    elif key == DISKS:
        wanted = 'an array of directories, as in ["/disk1", "/disk2"]'
        if not isinstance(value, list) or not value:
            raise _Wrong(f"expects {wanted}, not {_kind(value)}", key)
        for place in value:
            _check_place(place, wanted, key)
    elif key in OPTIONS:
        option = OPTIONS[key]
        for text in _texts(option, value):
            if "\0" in text:
                raise _Wrong("has a NUL character", key)
            try:
                arguments.take(option, _with_paths(option, text, directory))
            except Refused as error:
                raise _Wrong(str(error) + ("\n" + error.hint.strip("\n") if error.hint else ""), key) from None
    elif key in COMMAND_LINE_ONLY:
        raise _Wrong("is allowed only on the command line", key)
    else:
        raise _Wrong(f"there is no such option; {_nearest(key, KEYS)}", key)


def _check_place(value: Any, wanted: str, key: str) -> None:  # Any: a TOML value
    if not isinstance(value, str) or not value:
        raise _Wrong(f"expects {wanted}, not {_kind(value)}", key)
    if "," in value or "\0" in value:
        raise _Wrong(f"a directory name cannot contain a comma; use {DISKS} = [...] for several", key)


def _nearest(key: str, known: tuple[str, ...]) -> str:
    """A hint for an unknown key: the most similar known key, or all of them if none is similar."""
    name = key.lower().replace("_", "-")
    found = [_OTHER_NAMES[key]] if _OTHER_NAMES.get(key) in known else get_close_matches(name, known, 1)
    return f"did you mean {found[0]}?" if found else f"known: {', '.join(sorted(known))}"


# ---- values


def _texts(option: Option, value: Any) -> list[str]:  # Any: a TOML value
    """The arguments that the command line would have, one for each time that the option would be given."""
    if not option.argument:
        if not isinstance(value, bool):
            raise _Wrong(f"expects true or false, not {_kind(value)}", option.name)
        return [""] if value else []
    if option.repeats and isinstance(value, list):
        return [_text(option, one) for one in value]
    return [_text(option, value)]


def _text(option: Option, value: Any) -> str:  # Any: a TOML value
    number = isinstance(value, int) and not isinstance(value, bool)
    if option.argument in NUMBERS:
        if not number:
            raise _Wrong(f"expects an integer without quotes, not {_kind(value)}", option.name)
        return str(value)
    if option.argument == "LIST" and isinstance(value, dict):
        return ",".join(filter(None, (_word(option, key, one) for key, one in value.items())))
    if isinstance(value, str) or (number and "PORT" in option.argument):
        return str(value)
    wanted = "a quoted string"
    if option.argument == "LIST":
        wanted = f"a table or {wanted}"
    if option.repeats:
        wanted += ", or an array of them"
    raise _Wrong(f"expects {wanted}, not {_kind(value)}", option.name)


def _word(option: Option, key: str, value: Any) -> str:  # Any: a TOML value
    """One word of a list; empty for a flag that is false."""
    words = LIST_KEYS.get(option.name)
    known = tuple(word.rstrip("=") for word in words or ())
    if words is not None and key not in known:
        if key in KEYS:
            place = f"in the file above [{option.name}]"
            raise _Wrong(f"is not a key of this table; put the option {place}", option.name, key)
        raise _Wrong(f"there is no such key; {_nearest(key, known)}", option.name, key)
    if isinstance(value, bool) and (words is None or key in words):
        return key if value else ""
    if words is not None and key in words:
        raise _Wrong(f"expects true or false, not {_kind(value)}", option.name, key)
    if isinstance(value, bool) or not isinstance(value, int | str):
        raise _Wrong(f"expects a quoted string or an integer, not {_kind(value)}", option.name, key)
    if "," in str(value):
        raise _Wrong("cannot contain a comma", option.name, key)
    return f"{key}={value}"


def _kind(value: Any) -> str:  # Any: a TOML value
    """Describes the value for an error message, in the terms of TOML."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str):
        return f"the string {value!r}" if value else "an empty string"
    if isinstance(value, int | float):
        return f"the number {value}"
    if isinstance(value, list):
        return "an array" if value else "an empty array"
    return "a table" if isinstance(value, dict) else "a date or time"


# ---- relative paths


def _with_paths(option: Option, text: str, directory: str) -> str:
    """The argument of an option with absolute paths."""
    if option.argument.startswith("PATH") and not text.startswith("command:"):
        return _beside(text, directory, option.name) if text else text
    if option.name == "disk-class":
        place, sign, name = text.rpartition("=")
        return f"{os.path.join(directory, place.strip())}={name}" if sign else text
    if option.argument == "LIST":
        text = _DIRECTORY_WORD.sub(lambda word: f"dir={_beside(word[1], directory, option.name)}", text)
    return _EXPLICIT_PATH.sub(lambda word: _beside(word[0], directory, option.name), text)


def _beside(path: str, directory: str, key: str) -> str:
    if not os.path.isabs(path) and "," in directory:
        raise _Wrong(f"use an absolute path: {directory} contains a comma, which separates values", key)
    return beside(path, directory)
