"""Where the rows of each module are stored, so that a node notices the state of a module that it lacks."""

from __future__ import annotations

from typing import NamedTuple

from sheepdog.model import settings

PREFIX = "module:"  # followed by a module's name: the subject that has all its tables, except the released ones


class Released(NamedTuple):
    """What a node must know of one of our modules even if it lacks it. Each of these tables is a subject of its own.

    :param tables: a row in one of them shows that the cluster uses the module.
    :param side_tables: their rows only add to those of ``tables``.
    :param keeps_deleted: while the cluster uses the module, a node that lacks it must not delete volumes.
    """

    tables: tuple[str, ...]
    side_tables: tuple[str, ...] = ()
    keeps_deleted: bool = False


RELEASED = {
    "hosts": Released((settings.MAINTENANCE, settings.DRAINING, settings.DRAINING_DISK)),
    "moves": Released((settings.MOVING, settings.FLATTENING)),
    "schedules": Released(
        (settings.SCHEDULE, settings.TASK), (settings.SCHEDULE + settings.RUN, settings.TASK + settings.RUN)
    ),
    "trash": Released(
        (settings.TRASH_RETENTION, settings.TRASHED, settings.TRASHING), (settings.TRASHED_SETTING,), keeps_deleted=True
    ),
}
OUR_MODULES = frozenset(RELEASED)
_OWNERS = {subject: module for module, released in RELEASED.items() for subject in released.tables}


def module_of(subject: str) -> str:
    """The module that a node needs to act on the subject; empty if it needs none."""
    return subject.removeprefix(PREFIX) if subject.startswith(PREFIX) else _OWNERS.get(subject, "")


def place_of(module: str, table: str) -> tuple[str, str]:
    """The subject that has the rows of a module's table, and the prefix of their names."""
    released = RELEASED.get(module)
    if released is not None and table in (*released.tables, *released.side_tables):
        return table, ""
    return PREFIX + module, f"{table}/"


def install_advice(module: str) -> str:
    return f"pip install sheepdog-module-{module.replace('_', '-')}"
