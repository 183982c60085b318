"""Gives commands the management API, over the connection of their session."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from sheepdog.client.management import Client
from sheepdog.errors import InvalidParameters, ProtocolError, SheepdogError, TransportError
from sheepdog.toolkit.volume_info import decode_name
from sheepdog.wire.results import Result
from sheepdog_cli.dog.session import EXIT_USAGE, Session, describe, fail, name_bytes
from sheepdog_cli.dog.values import Selector

EXPLAINED = (Result.INVALID_PARMS, Result.NO_SUPPORT)
"""The original's words for these results would hide why a disk class is refused."""


def cluster(session: Session) -> Client:
    """The API of the contacted sheep. It does not fail over, because scripts expect an error from a dead sheep."""
    return Client(session.call)


def api_name(shown: str) -> str:
    """A name or tag from the command line as the API spells it, which differs in a locale that is not UTF-8.

    :raises Quit: it is too long; said on stderr.
    """
    return decode_name(name_bytes(shown))


def snapshot_ref(shown: str, selector: Selector) -> tuple[str, str | int]:
    """The snapshot that ``-s`` selects."""
    return api_name(shown), selector.snap_id or decode_name(selector.tag)


@contextmanager
def failing(what: str) -> Iterator[None]:
    """An error of the cluster ends the command, and says what could not be done."""
    try:
        yield
    except SheepdogError as error:
        fail(f"Failed to {what}: {error}", EXIT_USAGE if isinstance(error, InvalidParameters) else error.exit_code)


def classic_words(error: SheepdogError) -> str:
    """What the original dog prints for an error."""
    return describe(Result.EIO if isinstance(error, TransportError | ProtocolError) else error.result)
