"""``dog cluster add-voter`` and ``replace-voter``: another sheep votes in the Raft cluster, while it runs."""

from __future__ import annotations

import sys

from sheepdog.errors import TransportError
from sheepdog.wire import extensions
from sheepdog.wire.results import Result
from sheepdog_cli.dog.session import EXIT_SYSTEM, Quit, Session, Usage, decode_map, describe, fail

ANSWER_BYTES_MAX = 4096


def run(session: Session) -> None:
    adds = session.command.name == "add-voter"
    if len(session.arguments) != (1 if adds else 2):
        raise Usage
    voters = change(session, None if adds else session.arguments[0], session.arguments[-1])
    sys.stdout.write(f"The voters are {voters}\n")
    count = len(voters.split(", "))
    if adds and count % 2 == 0:
        sys.stdout.write(f"Add one more: {count} voters tolerate no more failures than {count - 1}.\n")


def change(session: Session, old: str | None, new: str) -> str:
    """``new`` votes, in the place of ``old`` if that is given. All voters, as the sheep names them.

    :raises Quit: it was not done, or half; said.
    """
    import cbor2

    verb = "add" if old is None else "replace"
    body = cbor2.dumps([old, new, bytes(ANSWER_BYTES_MAX)])  # an answer is never longer than the request
    try:
        response = session.call(extensions.DRIVER_REPLACE, body=body)
    except TransportError:
        raise Quit(EXIT_SYSTEM) from None
    if response.result == Result.INVALID_PARMS:
        fail(f"This sheep cannot {verb} voters (it runs the original Sheepdog or an older release)")
    if response.result != Result.SUCCESS:
        fail(f"Failed to {verb} the voter: {describe(response.result)}")
    answer = decode_map(response.body) or {}
    if "servers" not in answer:
        fail(f"Failed to {verb} the voter: {answer.get('error', 'invalid response')}", EXIT_SYSTEM)
    return str(answer["servers"])
