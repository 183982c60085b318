"""Scheduled snapshots and commands."""

from __future__ import annotations

from sheepdog.api import hookimpl
from sheepdog.modules import ModuleContext, commands
from sheepdog_module_schedules.directories import may_write
from sheepdog_module_schedules.schedules import Schedules

SHEEPDOG_API = (1, 4)


@hookimpl
def sheepdog_module(context: ModuleContext) -> Schedules:
    context.add_command(commands.MayWrite, may_write)
    return Schedules(context)
