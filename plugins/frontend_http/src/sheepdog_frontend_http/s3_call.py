"""One S3 request with its caller and target, and what all operations need of it."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final
from xml.etree.ElementTree import Element

from sheepdog_frontend_http.accounts import Accounts, Bucket
from sheepdog_frontend_http.container import Found
from sheepdog_frontend_http.http import DOCUMENT_BYTES_MAX, Answer, Request
from sheepdog_frontend_http.layout import OBJECT_NAME_BYTES_MAX
from sheepdog_frontend_http.payload import Payload
from sheepdog_frontend_http.s3_errors import S3Error
from sheepdog_frontend_http.signature import Signed
from sheepdog_frontend_http.users import Identity
from sheepdog_frontend_http.xmltext import Value, document_in_steps, parse_in_steps

XML: Final = "application/xml"


@dataclass(frozen=True, slots=True)
class Call:
    """One authenticated request.

    :param headers: those of the request, and the ``x-amz-`` headers that a presigned URL carries in its query.
    :param expire: ``expire(account, bucket)`` has the bucket's lifecycle rules applied soon.
    """

    request: Request
    answer: Answer
    headers: Mapping[str, str]
    identity: Identity
    signed: Signed | None
    bucket: str
    key: bytes
    accounts: Accounts
    expire: Callable[[str, str], None]

    @property
    def account(self) -> str:
        """The account whose buckets the caller sees."""
        return self.identity.account

    @property
    def query(self) -> Mapping[str, str]:
        return self.request.query

    @property
    def owner(self) -> list[tuple[str, Value]]:
        """The owner of everything in the account, as answers name one."""
        return [("ID", self.account), ("DisplayName", self.account)]

    def open(self) -> AbstractAsyncContextManager[Bucket]:
        """The bucket of the request."""
        return self.accounts.bucket(self.account, self.bucket)

    def payload(self, *, own_checksums: bool = True) -> Payload:
        """The body, as data to be stored. :param own_checksums: the ``x-amz-checksum-`` headers describe the body."""
        return Payload(self.request.body(), self.request.length, self.headers, self.signed, own_checksums=own_checksums)

    async def document(self, name: str, limit: int = DOCUMENT_BYTES_MAX, *, own_checksums: bool = True) -> Element:
        """Verifies the checksums of the body, and parses it as an XML document with that root."""
        return await parse_in_steps(await self.payload(own_checksums=own_checksums).whole(limit), name)

    async def reply(
        self, name: str, value: Iterable[tuple[str, Value]], headers: Iterable[tuple[str, str]] = ()
    ) -> None:
        """Responds with this document."""
        await self.answer.whole(200, await document_in_steps(name, value), headers, XML)

    def number(self, name: str, default: int = 1000, most: int = 1000) -> int:
        """A numeric query parameter, limited to ``most``.

        :raises S3Error: it is not a number.
        """
        text = self.query.get(name, "") or str(default)
        if not re.fullmatch("[0-9]{1,10}", text):
            raise S3Error("InvalidArgument", f"{name} must be a number from 0 to {most}")
        return min(int(text), most)


def present(found: Found | None) -> Found:
    """:raises S3Error: the object is missing or incomplete."""
    if found is None or not found.onode.complete:
        raise S3Error("NoSuchKey", "The specified key does not exist")
    return found


def check_key(key: bytes) -> None:
    """:raises S3Error: the key is invalid, as the names of hidden onodes and private records are."""
    if len(key) > OBJECT_NAME_BYTES_MAX:
        raise S3Error("KeyTooLongError", f"A key must not exceed {OBJECT_NAME_BYTES_MAX} bytes")
    try:
        bad = not key or "\0" in key.decode()
    except UnicodeDecodeError:
        bad = True
    if bad:
        raise S3Error("InvalidArgument", "A key must be non-empty UTF-8 without NUL")


def check_version(version: str | None) -> None:
    """:raises S3Error: the request names a version other than the current one."""
    if version and version != "null":
        raise S3Error("NoSuchVersion", "Bucket versioning is not supported")


def iso_date(modified: int) -> str:
    """:param modified: nanoseconds since 1970."""
    when = datetime.fromtimestamp(modified // 10**9, UTC)
    return f"{when:%Y-%m-%dT%H:%M:%S}.{modified // 10**6 % 1000:03d}Z"


def parse_iso_date(text: str) -> float | None:
    """Seconds since 1970, or ``None`` if the text is not an ISO 8601 date and time."""
    if not re.match(r"[0-9]{4}-[0-9]{2}-[0-9]{2}T", text):
        return None
    try:
        when = datetime.fromisoformat(text)
        return (when if when.tzinfo else when.replace(tzinfo=UTC)).timestamp()
    except ValueError, OverflowError:
        return None
