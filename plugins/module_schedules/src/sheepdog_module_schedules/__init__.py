"""Scheduled snapshots and commands."""

from __future__ import annotations

from sheepdog.api import hookimpl
from sheepdog.modules import ModuleContext
from sheepdog_module_schedules.schedules import Schedules

SHEEPDOG_API = (1, 4)


@hookimpl
def sheepdog_module(context: ModuleContext) -> Schedules:
    return Schedules(context)
