"""Where the rows of each module are stored, so that a node notices the state of a module that it lacks."""

from __future__ import annotations

from typing import NamedTuple

from sheepdog.model import settings, trash

PREFIX = "module:"  # followed by a module's name: the subject that has all its tables, except the released ones
SECRET = "secret-"  # starts the name of a table whose texts no command returns


class Retains(NamedTuple):
    """The table in which a module records the deleted volumes that it retains, as for ``Catalog.add_retained``."""

    table: str
    prefix: bytes
    record: type[trash.Trashed]


class Released(NamedTuple):
    """What a node must know of one of our modules even if it lacks it. Each of these tables is a subject of its own.

    :param tables: a row in one of them shows that the cluster uses the module.
    :param side_tables: their rows only add to those of ``tables``.
    :param retains: a node that lacks the module still hides these volumes, counts them and keeps their rows. It deletes
        no volume while the cluster uses the module, unless the caller asks for a permanent deletion.
    """

    tables: tuple[str, ...]
    side_tables: tuple[str, ...] = ()
    retains: Retains | None = None

    @property
    def subjects(self) -> tuple[str, ...]:
        return *self.tables, *self.side_tables


RELEASED = {
    "hosts": Released((settings.MAINTENANCE, settings.DRAINING, settings.DRAINING_DISK)),
    "moves": Released((settings.MOVING, settings.FLATTENING)),
    "schedules": Released(
        (settings.SCHEDULE, settings.TASK), (settings.SCHEDULE + settings.RUN, settings.TASK + settings.RUN)
    ),
    "trash": Released(
        (settings.TRASH_RETENTION, settings.TRASHED, settings.TRASHING),
        (settings.TRASHED_SETTING,),
        Retains(settings.TRASHED, trash.NAME_PREFIX, trash.Trashed),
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
    if released is not None and table in released.subjects:
        return table, ""
    return PREFIX + module, f"{table}/"


def is_secret(subject: str, name: bytes) -> bool:
    """Whether the text of a row is hidden from clients. A node that lacks the module knows that too."""
    return subject == settings.HOST_SECRETS or (subject.startswith(PREFIX) and name.startswith(SECRET.encode()))


def install_advice(module: str) -> str:
    return f"pip install sheepdog-module-{module.replace('_', '-')}"
