"""``dog mount``: the volumes of the cluster as files in a directory."""

from __future__ import annotations

from typing import Annotated

from typer import Option, Typer

from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.session import EXIT_FAILURE, Quit, Session, complain
from sheepdog_cli.mounting import CannotMount, mount

app = Typer()


@app.command("mount", context_settings=classic("apofkh"))
def mount_volumes(
    session: Session,
    directory: str,
    options: Annotated[
        list[str] | None,
        Option("-o", "--options", metavar="option,...", help="mount(8) options, such as allow_other or uid=USER"),
    ] = None,
    foreground: Annotated[
        bool, Option("-f", "--foreground", help="stay in the foreground, with messages on stderr")
    ] = False,
    pagecache: Annotated[bool, Option("-k", "--pagecache", help="let the kernel cache volume data")] = False,
    read_only: Annotated[bool, Option("--read-only", help="mount read-only")] = False,
) -> None:
    """Mount the cluster's volumes as files in a directory."""
    given = [*(options or ()), "ro" if read_only else "", "pagecache" if pagecache else ""]
    try:
        mount(
            directory,
            session.address,
            ",".join(filter(None, given)),
            foreground=foreground,
            certificate=session.certificate,
        )
    except CannotMount as error:
        if str(error):
            complain(f"Failed to mount: {error}")
        raise Quit(EXIT_FAILURE) from None
