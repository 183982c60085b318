"""``dog vdi rename``."""

from __future__ import annotations

from sheepdog.client.orders import order
from sheepdog.errors import RequestError, TransportError
from sheepdog.wire.results import Result
from sheepdog_cli.dog.session import (
    EXIT_EXISTS,
    EXIT_FAILURE,
    EXIT_MISSING,
    EXIT_SYSTEM,
    Session,
    describe,
    fail,
    misuse,
    name_bytes,
)

CODES = {Result.VDI_EXIST: EXIT_EXISTS, Result.NO_VDI: EXIT_MISSING}


def run(session: Session) -> None:
    shown, target = session.arguments[0], session.argument(1)
    if not target:
        misuse("Please specify the new name")
    try:
        answer = order(session.call, "rename", name=name_bytes(shown), new=name_bytes(target))
    except RequestError as error:
        fail(f"Failed to rename {shown}: {error}", CODES.get(Result(error.result), EXIT_FAILURE))
    except TransportError:
        fail(f"Failed to rename {shown}: {describe(Result.EIO)}", EXIT_SYSTEM)
    if answer is None:
        fail("This sheep runs a release that does not support renaming")
