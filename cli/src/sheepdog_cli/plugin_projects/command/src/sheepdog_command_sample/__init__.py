"""The commands of ``dog sample``.

Each is a Typer function: its parameters are its options and arguments, and its docstring is its help. A first parameter
of type ``Session`` adds the options that choose a sheep. dog reports a ``SheepdogError`` that a command lets through.
"""

from __future__ import annotations

from contextlib import closing
from typing import Annotated

from typer import Option, Typer

from sheepdog.api import format_size
from sheepdog.client.states import VolumeStates
from sheepdog_cli.api import Json, Session, misuse, print_json

SHEEPDOG_API = (1, 2)

app = Typer(name="sample")


@app.command()
def largest(
    session: Session,
    count: Annotated[int, Option("-n", "--count", help="how many volumes to list")] = 10,
    as_json: Json = False,
) -> None:
    """List the largest volumes."""
    if count < 1:
        misuse("The count must be at least 1")
    with closing(VolumeStates(session.address, connect=session.connect)) as cluster:
        cluster.reach()
        states, _ = cluster.listed()
    volumes = sorted((state for state in states if not state.snapshot), key=lambda state: -state.size_bytes)[:count]
    if as_json:
        print_json([{"name": volume.name, "size": volume.size_bytes} for volume in volumes])
        return
    for volume in volumes:
        print(f"{format_size(volume.size_bytes):>8}  {volume.name}")
