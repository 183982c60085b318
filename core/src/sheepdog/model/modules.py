"""Which module owns a subject of the tables, so that a node notices the state of a module that it lacks."""

from __future__ import annotations

from sheepdog.model import settings

PREFIX = "module:"  # followed by a name: the subject that has all rows of a third-party module

_OWNERS = {
    **dict.fromkeys((settings.MAINTENANCE, settings.DRAINING, settings.DRAINING_DISK), "hosts"),
    **dict.fromkeys((settings.MOVING, settings.FLATTENING), "moves"),
    **dict.fromkeys((settings.SCHEDULE, settings.TASK), "schedules"),
    **dict.fromkeys((settings.TRASH_RETENTION, settings.TRASHED, settings.TRASHING), "trash"),
}
OUR_MODULES = frozenset(_OWNERS.values())


def module_of(subject: str) -> str:
    """The module that owns the subject; empty for the subjects of core."""
    return subject.removeprefix(PREFIX) if subject.startswith(PREFIX) else _OWNERS.get(subject, "")


def install_advice(module: str) -> str:
    return f"pip install sheepdog-module-{module.replace('_', '-')}"
