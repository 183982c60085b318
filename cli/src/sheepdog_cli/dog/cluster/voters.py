"""``dog cluster add-voter`` and ``replace-voter``: change the Raft voters of a running cluster."""

from __future__ import annotations

import sys
from typing import Annotated

from typer import Argument, Typer

from sheepdog.wire import extensions
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.session import EXIT_SYSTEM, Session, decode_map, describe, ending, fail

ANSWER_BYTES_MAX = 4096

app = Typer()


@app.command("add-voter", context_settings=classic("aphT"))
def add_voter(session: Session, new: Annotated[str, Argument(metavar="<host:port>")]) -> None:
    """Add a Raft server to the voters."""
    voters = change(session, None, new)
    sys.stdout.write(f"The voters are {voters}\n")
    count = len(voters.split(", "))
    if count % 2 == 0:
        sys.stdout.write(f"Add one more: {count} voters tolerate no more failures than {count - 1}.\n")


@app.command("replace-voter", context_settings=classic("aphT"))
def replace_voter(
    session: Session,
    old: Annotated[str, Argument(metavar="<old host:port>")],
    new: Annotated[str, Argument(metavar="<new host:port>")],
) -> None:
    """Replace a Raft voter with another server."""
    sys.stdout.write(f"The voters are {change(session, old, new)}\n")


def change(session: Session, old: str | None, new: str) -> str:
    """Makes ``new`` a voter, replacing ``old`` if that is given. Returns all voters as the sheep lists them.

    :raises Quit: the change failed or is incomplete; the error was printed.
    """
    import cbor2

    verb = "add" if old is None else "replace"
    body = cbor2.dumps([old, new, bytes(ANSWER_BYTES_MAX)])  # an answer is never longer than the request
    with ending(None, EXIT_SYSTEM):
        response = session.call(extensions.DRIVER_REPLACE, body=body)
    if response.result == Result.INVALID_PARMS:
        fail(f"This sheep cannot {verb} voters (it runs the original Sheepdog or an older release)")
    if response.result != Result.SUCCESS:
        fail(f"Failed to {verb} the voter: {describe(response.result)}")
    answer = decode_map(response.body) or {}
    if "servers" not in answer:
        fail(f"Failed to {verb} the voter: {answer.get('error', 'invalid response')}", EXIT_SYSTEM)
    return str(answer["servers"])
