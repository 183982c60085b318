"""``dog plugin file``: prints the files that a plugin ships for other programs, such as alert rules for Prometheus."""

from __future__ import annotations

import sys
from typing import Annotated

from typer import Argument, Typer

from sheepdog.errors import PluginError
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.session import fail, reporting

app = Typer()


@app.command("file", context_settings=classic("h"))
def print_file(plugin: str, wanted: Annotated[str, Argument(metavar="[file]")] = "") -> None:
    """Print a file shipped with a plugin, such as alert rules; without <file>, list the files."""
    from sheepdog.plugins import plugin_files

    with reporting(PluginError):
        files = plugin_files(plugin)
    if not wanted:
        sys.stdout.write("".join(f"{name}\n" for name in sorted(files)))
        return
    meant = [name for name in files if wanted.lower() in (name.lower(), name.lower().partition(".")[0])]
    if len(meant) != 1:
        fail(f"The plugin {plugin} has no file {wanted!r}; it has {', '.join(sorted(files)) or 'none'}")
    sys.stdout.write(files[meant[0]].read_text(encoding="utf-8"))
