"""Maintenance, drains and removal of hosts."""

from __future__ import annotations

from sheepdog.api import hookimpl
from sheepdog.modules import ModuleContext
from sheepdog_module_hosts.host_commands import HostCommands

SHEEPDOG_API = (1, 4)


@hookimpl
def sheepdog_module(context: ModuleContext) -> HostCommands:
    return HostCommands(context)
