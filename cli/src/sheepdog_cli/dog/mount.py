"""``dog mount``: the volumes of the cluster as files in a directory."""

from __future__ import annotations

from sheepdog_cli.dog.session import EXIT_FAILURE, Quit, Session, complain
from sheepdog_cli.mounting import CannotMount, mount


def run(session: Session) -> None:
    options = session.options
    given = [
        options.get("options"),
        "ro" if "read-only" in options else "",
        "pagecache" if "pagecache" in options else "",
    ]
    try:
        mount(
            session.arguments[0],
            session.address,
            ",".join(filter(None, given)),
            foreground="foreground" in options,
            certificate=options.get("certificate"),
        )
    except CannotMount as error:
        if str(error):
            complain(f"Failed to mount: {error}")
        raise Quit(EXIT_FAILURE) from None
