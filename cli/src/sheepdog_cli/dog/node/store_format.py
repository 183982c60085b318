"""``dog node format``: the preferred store driver of a node, written while it is down."""

from __future__ import annotations

import os
from typing import Annotated

from typer import Argument, Typer

from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.session import EXIT_SYSTEM, fail, misuse, reporting
from sheepdog_cli.dog.suggestions import one_of

STORES = ("plain", "tree")
CONFIG_NAME = "node_config"
CONFIG_BYTES = 16

app = Typer()


@app.command("format", context_settings=classic("aphT"))
def set_store_format(
    directory: Annotated[str, Argument(metavar="<directory of sheep>")],
    store: Annotated[str, Argument(metavar="<a name of store format>", autocompletion=one_of(STORES))] = "",
) -> None:
    """Set the store format of a node."""
    if not store:
        misuse("specify store format")
    if store not in STORES:
        fail("expected store format: " + ", ".join(STORES), EXIT_SYSTEM)
    path = os.path.join(directory, CONFIG_NAME)
    try:
        os.stat(path)
    except FileNotFoundError:
        pass
    except OSError as error:
        fail(f"failed to check existence of config ({path}): {os.strerror(error.errno or 0)}", EXIT_SYSTEM)
    else:
        fail(f"config file already exists: {path}", EXIT_SYSTEM)
    with reporting(OSError, f"failed to create a config file ({path})", EXIT_SYSTEM):
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o660), "wb") as file:
            file.write(store.encode().ljust(CONFIG_BYTES, b"\0"))
            file.flush()
            os.fsync(file.fileno())
