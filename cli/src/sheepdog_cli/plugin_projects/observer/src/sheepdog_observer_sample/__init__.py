"""Writes the state of a node to a file, for the textfile collector of Prometheus or another program.

The environment variable ``SHEEPDOG_SAMPLE`` of the node names the file; without it nothing is written. Observers need
no option, because the node calls every one that is installed. They run on the event loop, so they must be quick.
"""

from __future__ import annotations

import os
from pathlib import Path

from sheepdog.api import Node, hookimpl

SHEEPDOG_API = (1, 0)

_values: dict[str, int] = {}


def note(**values: int) -> None:
    """The file has these values and all others that were noted before; a reader never sees half of them."""
    _values.update(values)
    if name := os.environ.get("SHEEPDOG_SAMPLE"):
        new = Path(f"{name}.new")
        new.write_text("".join(f"sheepdog_{key} {value}\n" for key, value in sorted(_values.items())))
        new.replace(name)


@hookimpl
def sheepdog_started() -> None:
    note(up=1)


@hookimpl
def sheepdog_stopped() -> None:
    note(up=0)


@hookimpl
def sheepdog_epoch_changed(epoch: int, nodes: tuple[Node, ...]) -> None:
    note(epoch=epoch, nodes=len(nodes))


@hookimpl
def sheepdog_recovery_progressed(done: int, total: int) -> None:
    note(objects_to_recover=total - done)


@hookimpl
def sheepdog_object_corrupt() -> None:
    note(corrupt_objects=_values.get("corrupt_objects", 0) + 1)
