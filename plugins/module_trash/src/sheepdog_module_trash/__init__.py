"""A trash from which deleted volumes can be restored."""

from __future__ import annotations

from sheepdog.api import hookimpl
from sheepdog.modules import ModuleContext
from sheepdog_module_trash.trash import Trash

SHEEPDOG_API = (1, 4)


@hookimpl
def sheepdog_module(context: ModuleContext) -> Trash:
    return Trash(context)
