"""``dog plugin list``: what is installed here, without importing any of it."""

from __future__ import annotations

import sys

from typer import Typer

from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.options import Json, Raw
from sheepdog_cli.dog.output import print_json, table

HEADING = ("Kind", "Name", "Distribution", "Version", "State")

app = Typer()


@app.command("list", context_settings=classic("rh"))
def list_installed(raw: Raw = False, as_json: Json = False) -> None:
    """List the installed plugins."""
    from sheepdog.plugins import list_plugins

    found = list_plugins()
    rows = [(row.kind, row.name, row.distribution, row.version, row.state) for row in found]
    if as_json:
        print_json([dict(zip((word.lower() for word in HEADING), row, strict=True)) for row in rows])
    elif raw:
        sys.stdout.writelines(" ".join(map(str, row)) + "\n" for row in rows)
    else:
        sys.stdout.writelines(f"{line}\n" for line in table([HEADING, *(list(map(str, row)) for row in rows)], "<<<<<"))
