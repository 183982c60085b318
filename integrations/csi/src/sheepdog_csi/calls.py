"""What all calls share: their errors, their required fields, and the guard against two calls for one thing."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from grpc import StatusCode

from sheepdog.client.gateways import ELSEWHERE
from sheepdog.client.management import ById, Changed, FencingIncomplete, NotPermitted, QuotaExceeded
from sheepdog.errors import (
    InvalidParameters,
    KeyMissing,
    SheepdogError,
    StoreFull,
    TagNotFound,
    VdiExists,
    VdiLocked,
    VdiNotFound,
)
from sheepdog.model.stable_ids import is_id
from sheepdog.wire.results import Result
from sheepdog_csi.protocol import Message
from sheepdog_map.records import DeviceBusy, MappingConflict, NotMapped

NAME_BYTES_MAX = 128  # the specification's limit for strings

_NOT_SERVING = ELSEWHERE - {Result.SYSTEM_ERROR}  # which is also the result of each error without one of its own
_CODES: dict[StatusCode, tuple[type[Exception], ...]] = {
    StatusCode.NOT_FOUND: (VdiNotFound, TagNotFound, NotMapped),
    StatusCode.ALREADY_EXISTS: (VdiExists, MappingConflict),
    StatusCode.FAILED_PRECONDITION: (VdiLocked, DeviceBusy, KeyMissing),
    StatusCode.INVALID_ARGUMENT: (InvalidParameters,),
    StatusCode.RESOURCE_EXHAUSTED: (StoreFull, QuotaExceeded),
    StatusCode.PERMISSION_DENIED: (NotPermitted,),
    StatusCode.ABORTED: (Changed, FencingIncomplete),
}


class Refusal(Exception):
    """Ends a call with a status code that no error of Sheepdog stands for."""

    def __init__(self, code: StatusCode, message: str) -> None:
        super().__init__(message)
        self.code = code


def code_of(error: Exception) -> StatusCode:
    """The status code with which an error ends a call."""
    if isinstance(error, Refusal):
        return error.code
    passing = isinstance(error, SheepdogError) and (error.retryable or error.result in _NOT_SERVING)
    other = StatusCode.UNAVAILABLE if passing else StatusCode.INTERNAL
    return next((code for code, kinds in _CODES.items() if isinstance(error, kinds)), other)


def require(request: Message, *fields: str) -> None:
    """:raises InvalidParameters: one of the fields is missing or empty."""
    present = {field.name for field, _ in request.ListFields()}
    for field in fields:
        if field not in present:
            raise InvalidParameters(f"the request has no {field}")


def checked_name(name: str) -> str:
    """:raises InvalidParameters: the name is too long."""
    if len(name.encode()) > NAME_BYTES_MAX:
        raise InvalidParameters(f"a name has at most {NAME_BYTES_MAX} bytes")
    return name


def by_id(text: str) -> ById:
    """The volume or snapshot with this id. To a caller ids are opaque, so a malformed one is merely unknown.

    :raises VdiNotFound: the text is not an id.
    """
    if not is_id(text):
        raise VdiNotFound(f"no volume or snapshot has the id {text!r:.80}; an id has 22 hexadecimal digits")
    return ById(text)


class Running:
    """The things for which a call is running.

    A caller repeats a call when its own timeout ends, while the first one may still be at work here.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._things: set[str] = set()

    @contextmanager
    def alone(self, thing: str) -> Iterator[None]:
        """No other call works on the thing during the block.

        :raises Refusal: ABORTED, because one does.
        """
        with self._lock:
            if thing in self._things:
                raise Refusal(StatusCode.ABORTED, f"another call for {thing} is still running")
            self._things.add(thing)
        try:
            yield
        finally:
            with self._lock:
                self._things.remove(thing)
