"""The result code of a request whose work raised an exception."""

from __future__ import annotations

import logging

from sheepdog.errors import SheepdogError
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)


def failure_result(error: Exception, what: str) -> int:
    """That of one of our own errors. Any other exception is a bug: it is logged, and costs only this request."""
    if isinstance(error, SheepdogError):
        return error.result
    logger.error("%s failed unexpectedly", what, exc_info=error)
    return Result.SYSTEM_ERROR
