"""Turns records and errors into JSON responses."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

from starlette.responses import JSONResponse

from sheepdog.api import InvalidParameters, SheepdogError, StoreFull, TagNotFound, VdiExists, VdiLocked, VdiNotFound
from sheepdog.client.management import (
    Changed,
    MemberTooOld,
    NameTaken,
    NotFound,
    NotPermitted,
    QuotaExceeded,
    Unrestricted,
    Unsafe,
)

_STATUS: dict[int, tuple[type[SheepdogError], ...]] = {
    403: (NotPermitted, QuotaExceeded),
    404: (VdiNotFound, TagNotFound, NotFound),
    409: (VdiExists, VdiLocked, NameTaken, Changed, Unrestricted, Unsafe, MemberTooOld),
    422: (InvalidParameters,),
    507: (StoreFull,),
}
UNAVAILABLE = 503  # for all other errors of the cluster


@dataclass(frozen=True, slots=True)
class Error:
    """The body of every response that is not a success."""

    error: str
    """The name of the error for programs, such as ``VdiNotFound``."""
    message: str
    """The cause and the way out, for people."""
    retryable: bool = False
    """Whether the same request can succeed later."""


def _fields(record: Any) -> dict[str, Any]:  # Any: a dataclass
    """As ``dataclasses.asdict``, which would copy every value and take most of the time of a long page."""
    return {name: getattr(record, name) for name in record.__dataclass_fields__}


class Json(JSONResponse):
    """Renders records. Its output is ASCII, because names that are not UTF-8 have no other form in JSON."""

    def render(self, content: Any) -> bytes:  # Any: records, and what JSON has
        return json.dumps(content, default=_fields, separators=(",", ":"), allow_nan=False).encode() + b"\n"


def failure(status: int, name: str, message: str, headers: dict[str, str] | None = None) -> Json:
    """The response for an error of the HTTP layer."""
    return Json(Error(name, message, retryable=status in (408, UNAVAILABLE)), status, headers)


def refusal(error: SheepdogError) -> Json:
    """The response for an error of the management API."""
    status = next((status for status, kinds in _STATUS.items() if isinstance(error, kinds)), UNAVAILABLE)
    return Json(Error(type(error).__name__, str(error), error.retryable or status == UNAVAILABLE), status)
