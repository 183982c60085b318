"""Moves of volumes to another redundancy, and flattening."""

from __future__ import annotations

from sheepdog.api import hookimpl
from sheepdog.modules import ModuleContext
from sheepdog_module_moves.reshaping import Reshaping

SHEEPDOG_API = (1, 4)


@hookimpl
def sheepdog_module(context: ModuleContext) -> Reshaping:
    return Reshaping(context)
