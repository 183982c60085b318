"""Decides which changes may use the reserve, the room for settings beyond ``TOTAL_BYTES_MAX``.

The operator must be able to fence, revoke and delete when the settings are full, so these changes may use all of the
reserve. The gate of the management commands can put an *admission* in place of that rule, which sees every change that
the command makes. That is how a tenant's share covers all commands, also later ones.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TypeAlias

from sheepdog.model import settings
from sheepdog.model.settings import Change
from sheepdog.toolkit.settings_view import View, size_of

NONE, HALF, ALL = 0, 1, 2  # eighths of ``TOTAL_BYTES_MAX``

Admission: TypeAlias = Callable[[int, int], Awaitable[int]]
"""``await admit(rows, bytes)`` refuses so much growth by raising, or returns its part of the reserve."""

_ESSENTIAL = frozenset(
    {
        settings.TOKEN, settings.REVOKED, settings.LOCAL_ACCESS, settings.HOST_CERTIFICATES, settings.HOST_SECRETS,
        settings.ATTACHED, settings.IDENTITY, settings.JOB, settings.HOST, settings.REMOVED, settings.RENAMED,
        settings.TENANT_HOSTS, settings.TENANT_RESTRICTED, settings.TENANT_SHARE,
    }
)  # fmt: skip
_ADMISSIONS: ContextVar[Sequence[Admission]] = ContextVar("admissions", default=())


@contextmanager
def admitting(admission: Admission) -> Iterator[None]:
    """Within the block, each change that adds to the settings first calls ``admission``."""
    present = [admission]
    outer = _ADMISSIONS.set(present)
    try:
        yield
    finally:
        present.clear()  # for the tasks that the block has started
        _ADMISSIONS.reset(outer)


async def ordinary(rows: int, size_bytes: int) -> int:
    """The admission of a command that must leave the reserve alone."""
    return NONE


async def reserve_for(changes: Sequence[Change], view: View, of_modules: Collection[tuple[str, bytes]]) -> int:
    """The part of the reserve that these changes may use.

    :param of_modules: see ``Settings.essential``.
    :raises SheepdogError: the admission refuses them.
    """
    rows = size_bytes = 0
    essential = True
    for subject, name, text, _ in changes:
        before = view.text(subject, name)
        growth = size_of(subject, name, text) - size_of(subject, name, before)
        rows, size_bytes = rows + (text is not None) - (before is not None), size_bytes + growth
        if essential and growth > 0 and subject not in _ESSENTIAL:
            essential = any(subject == one and name.startswith(prefix) for one, prefix in of_modules)
    if (admissions := _ADMISSIONS.get()) and (rows > 0 or size_bytes > 0):
        return await admissions[0](rows, size_bytes)
    return ALL if essential else NONE
