"""Tells whether scheduled commands could write to a directory. Only the node knows its user and its sandbox."""

from __future__ import annotations

import os

import anyio.to_thread

from sheepdog.api import InvalidParameters
from sheepdog.modules import Answer, commands


async def may_write(command: commands.MayWrite) -> Answer:
    """``obstacle`` is empty if the node can create files in the directory, or can create the directory."""
    if not command.path.startswith(b"/") or b"\0" in command.path:
        raise InvalidParameters("the path must be absolute")
    return {"obstacle": await anyio.to_thread.run_sync(_obstacle, command.path, abandon_on_cancel=True)}


def _obstacle(path: bytes) -> str:
    existing = path
    while not os.path.lexists(existing):
        existing = os.path.dirname(existing)
    if os.path.isdir(existing) and os.access(existing, os.W_OK | os.X_OK):
        return ""
    if existing != path:
        return "it cannot be reached or created"
    return "permission is denied" if os.path.isdir(path) else "it is not a directory"
