"""Lets ``web01@monday`` stand for ``-s monday web01``, in every command that has that option.

A volume's name and a tag may contain ``@`` themselves. What exists under the whole name therefore wins.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from sheepdog.client import volume
from sheepdog.errors import RequestError, TransportError
from sheepdog.model.limits import NAME_BYTES_MAX
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import Command
from sheepdog_cli.dog.session import Session, misuse
from sheepdog_cli.dog.suggestions import volume_names
from sheepdog_cli.dog.values import NO_SELECTOR, Selector, parse_snapshot

_ABSENT = (Result.NO_VDI, Result.NOT_PERMITTED)  # a client's certificate sees only the volumes that it names


def splits(text: str) -> Iterator[tuple[str, str]]:
    """Each way to read the text as ``NAME@SNAPSHOT``, the longest name first. Neither part is empty."""
    for at in range(len(text) - 2, 0, -1):
        if text[at] == "@":
            yield text[:at], text[at + 1 :]


def resolve(session: Session, command: Command, values: dict[str, Any]) -> None:  # Any: each parameter has its type
    """Moves the snapshot from the command's first argument to its option ``--snapshot``.

    :param values: the keyword arguments of the command's function.
    :raises Usage: several arguments name different snapshots, or only some name one.
    """
    selectors = {
        one.option.name: one.name
        for one in command.parameters
        if one.option and one.declared.default.parser is parse_snapshot
    }
    first = next(iter(command.arguments), None)
    if "snapshot" not in selectors or first is None or first.declared.default.autocompletion is not volume_names:
        return
    names = [name for name in (values[first.name] or () if first.many else [values[first.name]]) if name]
    with suppress(TransportError):  # the command hits the error again, and reports it
        if values[selectors["snapshot"]] is NO_SELECTOR:
            found = [_split(session, name) for name in names]
            snapshots = {snapshot for _, snapshot in found}
            if len(snapshots) > 1:
                misuse(f"'dog {command.title}' needs the same snapshot for all its volumes; nothing was done")
            if any(snapshots):
                names = [name for name, _ in found]
                values[first.name] = names if first.many else names[0]
                values[selectors["snapshot"]] = parse_snapshot(found[0][1])
        if "from" in selectors and len(names) == 1:
            for parameter in selectors.values():
                values[parameter] = _without_name(session, names[0], values[parameter])


def _split(session: Session, text: str) -> tuple[str, str]:
    """The volume and the snapshot. The latter is empty if the text is to be taken as a volume's name."""
    ways = list(splits(text))
    if not ways or _look_up(session, text) not in _ABSENT:
        return text, ""
    results = {way: _look_up(session, *way) for way in ways}
    # NO_TAG: the volume exists. The command then makes that snapshot, or says that it is missing.
    return next((way for best in (Result.SUCCESS, Result.NO_TAG) for way in ways if results[way] == best), (text, ""))


def _without_name(session: Session, name: str, selector: Selector) -> Selector:
    """``monday`` for ``-F web01@monday``."""
    tag = os.fsdecode(selector.tag)
    rest = tag.removeprefix(f"{name}@")
    return parse_snapshot(rest) if rest not in ("", tag) and _look_up(session, name, tag) == Result.NO_TAG else selector


def _look_up(session: Session, name: str, snapshot: str = "") -> int:
    """The result of the lookup."""
    if max(len(os.fsencode(name)), len(os.fsencode(snapshot))) > NAME_BYTES_MAX:
        return Result.NO_VDI
    number = int(snapshot) if snapshot.isascii() and snapshot.isdigit() and len(snapshot) < 10 else 0
    try:
        volume.find_vdi(session.call, os.fsencode(name), snap_id=number, tag=b"" if number else os.fsencode(snapshot))
    except RequestError as error:
        return error.result
    return Result.SUCCESS
