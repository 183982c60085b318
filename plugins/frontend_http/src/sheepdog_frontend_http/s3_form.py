"""Uploads from HTML forms (PostObject): the fields stand for headers, and a signed policy says what they may be.

Described by Amazon in "Browser-Based Uploads Using POST" of the S3 API reference.
"""

from __future__ import annotations

import json
import math
import re
from base64 import b64decode
from collections import deque
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final
from urllib.parse import quote, urlencode

import anyio

from sheepdog_frontend_http import checksums
from sheepdog_frontend_http.http import Request
from sheepdog_frontend_http.payload import Payload
from sheepdog_frontend_http.s3_call import XML, Call, parse_iso_date
from sheepdog_frontend_http.s3_errors import S3Error
from sheepdog_frontend_http.s3_metadata import metadata_of, tags_of, updated
from sheepdog_frontend_http.s3_objects import store
from sheepdog_frontend_http.xmltext import document, parse

FIELDS_BYTES_MAX: Final = 64 * 1024  # before the file, which is before the client is authenticated
FIELDS_S: Final = 30.0
UNCONDITIONAL: Final = (
    "policy",
    "signature",
    "x-amz-signature",
    "awsaccesskeyid",
    *(checksums.PREFIX + kind for kind in checksums.KINDS),
)
AUTHENTICATION: Final = ("x-amz-algorithm", "x-amz-credential", "x-amz-signature")


class Form:
    """A form whose fields have been read, and whose file is still to come. Made by ``read``.

    :ivar fields: by their names in lower case.
    """

    def __init__(self, request: Request, boundary: str) -> None:
        from multipart import PushMultipartParser

        self.fields: dict[str, str] = {}
        self._parser = PushMultipartParser(boundary)
        self._body = request.body()
        self._unparsed = b""
        self._events: deque[Any] = deque()  # Any: a segment, its bytes, and None at its end
        self._room: float = FIELDS_BYTES_MAX
        self._sizes = (0.0, math.inf)

    @classmethod
    async def read(cls, request: Request) -> Form:
        """:raises S3Error: the body is not a form with a key and a file."""
        from multipart import MultipartError, parse_options_header

        kind, options = parse_options_header(request.headers.get("content-type", ""))
        if kind != "multipart/form-data":
            raise S3Error("PreconditionFailed", "A POST to a bucket must be multipart/form-data")
        try:
            form = cls(request, options.get("boundary", ""))
        except MultipartError as error:
            raise S3Error("MalformedPOSTRequest", f"The boundary of the form is not valid: {error}") from None
        with anyio.move_on_after(FIELDS_S):
            await form._read_fields()
            return form
        raise S3Error("RequestTimeout", f"The fields of a form must come within {FIELDS_S:.0f} seconds")

    async def _read_fields(self) -> None:
        while (name := ((segment := await self._next()).name or "").lower()) != "file":
            value = bytearray()
            while (piece := await self._next()) is not None:
                value += piece
            if name in self.fields or not re.fullmatch(r"[-!#$%&'*+.^_`|~0-9a-z]+", name):
                raise S3Error("InvalidArgument", f"The field {name} is given twice, or cannot be the name of a header")
            try:
                self.fields[name] = value.decode()
            except UnicodeDecodeError:
                raise S3Error("InvalidArgument", f"The field {name} is not UTF-8") from None
        if "key" not in self.fields:
            raise S3Error("InvalidArgument", "The form needs the field key, before the file")
        file_name = re.split(r"[/\\]", segment.filename or "")[-1]
        self.fields["key"] = self.fields["key"].replace("${filename}", file_name)
        self._room = math.inf

    async def _next(self) -> Any:  # Any: as ``_events``
        from multipart import MultipartError

        while not self._events:
            if self._room <= 0:
                raise S3Error(
                    "MaxPostPreDataLengthExceededError", f"At most {FIELDS_BYTES_MAX} bytes may precede the file"
                )
            if self._parser.closed:
                raise S3Error("IncorrectNumberOfFilesInPostRequest", "The form needs the field file")
            data = self._unparsed or await anext(self._body, b"")
            cut = int(min(len(data), self._room))
            self._unparsed = data[cut:]
            self._room -= cut
            try:
                self._events.extend(self._parser.parse(data[:cut]))
            except MultipartError as error:
                raise S3Error("MalformedPOSTRequest", f"The body is not a valid form: {error}") from None
        return self._events.popleft()

    @property
    def headers(self) -> dict[str, str]:
        """The fields as the headers of a PutObject."""
        fields = {name: value for name, value in self.fields.items() if name not in AUTHENTICATION}
        return fields | ({"x-amz-acl": fields["acl"]} if "acl" in fields else {})

    def check_policy(self, bucket: str, now: float) -> None:
        """Checks the form against its policy. The size of the file is checked later, as it arrives.

        :raises S3Error: the form violates the policy, or the policy is invalid.
        """
        expires, conditions = _policy(self.fields["policy"])
        if now > expires:
            raise S3Error("AccessDenied", "The policy of the form has expired")
        fields = {**self.fields, "bucket": bucket}
        free = {name for name in fields if name not in UNCONDITIONAL and not name.startswith("x-ignore-")}
        for operator, first, second in conditions:
            if operator == "content-length-range":
                self._sizes = (max(self._sizes[0], int(first)), min(self._sizes[1], int(second)))
                continue
            name = first.removeprefix("$").lower()
            value = fields.get(name, "")
            values = [part.strip() for part in value.split(",")] if name == "content-type" else [value]
            if not (value == second if operator == "eq" else all(part.startswith(second) for part in values)):
                raise S3Error(
                    "AccessDenied", f"The field {name} does not meet the policy's condition {operator} {second}"
                )
            free.discard(name)
        if free:
            raise S3Error("AccessDenied", f"The policy has no condition for the field {min(free)}")

    async def file(self) -> AsyncIterator[bytes]:
        """The content of the file. Later fields are ignored, as in S3."""
        size = 0
        while (piece := await self._next()) is not None:
            size += len(piece)
            if size > self._sizes[1]:
                raise S3Error("EntityTooLarge", f"The policy allows at most {self._sizes[1]} bytes")
            yield piece
        if size < self._sizes[0]:
            raise S3Error("EntityTooSmall", f"The policy requires at least {self._sizes[0]} bytes")


def _policy(text: str) -> tuple[float, list[tuple[str, str, str]]]:
    """(when it expires, its conditions as operator and two operands)"""
    invalid = S3Error(
        "InvalidPolicyDocument", "A policy must be JSON in Base64, with expiration (ISO 8601) and conditions"
    )
    try:
        policy = json.loads(b64decode(text))
        expires, listed = parse_iso_date(policy["expiration"]), policy["conditions"]
    except ValueError, KeyError, TypeError, RecursionError:
        raise invalid from None
    if expires is None or not isinstance(listed, list):
        raise invalid
    conditions: list[tuple[str, str, str]] = []
    for one in listed:
        match one:
            case {**pairs} if pairs and all(isinstance(value, (str, int)) for value in pairs.values()):
                conditions += [("eq", str(name), str(value)) for name, value in pairs.items()]
            case [str(operator), str(name), str(value)] if operator.lower() in ("eq", "starts-with"):
                conditions.append((operator.lower(), name, value))
            case ["content-length-range", least, most] if re.fullmatch("[0-9]{1,19} [0-9]{1,19}", f"{least} {most}"):
                conditions.append(("content-length-range", str(least), str(most)))
            case _:
                raise S3Error(
                    "InvalidPolicyDocument", "A condition must be a field, eq, starts-with or content-length-range"
                )
    return expires, conditions


async def post(call: Call, form: Form) -> None:
    """PostObject. The call has the key and the headers of the form."""
    metadata = metadata_of(call.headers)
    if "tagging" in form.fields:
        metadata = updated(metadata, tags=tags_of(parse(form.fields["tagging"].encode(), "Tagging")))
    made = await store(call, Payload(form.file(), None, call.headers, None), metadata)
    path = call.request.path.decode("latin-1").rstrip("/")
    location = f"{call.request.scheme}://{call.request.headers.get('host', '')}{path}/{quote(call.key)}"
    etag = f'"{made.etag}"'
    shown = [("ETag", etag), *checksums.as_headers(made.metadata.get("sums", {}))]
    if target := _redirect(form.fields):
        query = urlencode({"bucket": call.bucket, "key": call.key, "etag": etag}, quote_via=quote)
        await call.answer.whole(303, b"", [*shown, ("Location", f"{target}{'&' if '?' in target else '?'}{query}")])
        return
    status = {"200": 200, "201": 201}.get(form.fields.get("success_action_status", ""), 204)
    result = [("Location", location), ("Bucket", call.bucket), ("Key", call.key.decode()), ("ETag", etag)]
    body = document("PostResponse", result, namespace=False) if status == 201 else b""
    await call.answer.whole(status, body, [*shown, ("Location", location)], XML)


def _redirect(fields: Mapping[str, str]) -> str:
    target = fields.get("success_action_redirect") or fields.get("redirect", "")
    return target if target.startswith(("http://", "https://")) else ""
