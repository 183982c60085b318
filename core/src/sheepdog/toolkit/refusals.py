"""The refusals that several management commands share."""

from sheepdog.errors import RequestError
from sheepdog.wire.results import Result


def unsafe(why: str) -> RequestError:
    """The error of a command that would endanger data or the quorum."""
    return RequestError(why, result=Result.HALT)


def expect_vid(expected: int, vid: int) -> None:
    """Checks that a name still means the volume that the caller has seen. An ``expected`` of 0 accepts any.

    :raises RequestError: AGAIN if it does not.
    """
    if expected not in (0, vid):
        raise RequestError("it was changed in the meantime: check its state and try again", result=Result.AGAIN)
