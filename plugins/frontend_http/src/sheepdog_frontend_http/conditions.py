"""Conditional requests: If-Match and its relatives, for reading, copying and replacing."""

from __future__ import annotations

from collections.abc import Mapping

from sheepdog_frontend_http.container import Found
from sheepdog_frontend_http.http import parse_http_date
from sheepdog_frontend_http.layout import Onode
from sheepdog_frontend_http.s3_errors import NotModified, S3Error


def matches(text: str, etag: str) -> bool:
    """Whether an If-Match or If-None-Match header names the version."""
    named = [part.strip().removeprefix("W/").strip('"') for part in text.split(",")]
    return "*" in named or etag in named


def check_read(headers: Mapping[str, str], onode: Onode, prefix: str = "") -> None:
    """Checks the conditions of a read against this version.

    :param prefix: of the headers' names, for the source of a copy.
    :raises NotModified: the client has this version already.
    :raises S3Error: a precondition has failed.
    """
    seconds = onode.modified // 10**9
    match, none = headers.get(f"{prefix}if-match"), headers.get(f"{prefix}if-none-match")
    since, unmodified = headers.get(f"{prefix}if-modified-since"), headers.get(f"{prefix}if-unmodified-since")
    if match is not None:
        if not matches(match, onode.etag):
            raise S3Error("PreconditionFailed", "The object does not match If-Match")
    elif unmodified is not None:
        limit = parse_http_date(unmodified)
        if limit is not None and seconds > limit:
            raise S3Error("PreconditionFailed", "The object was modified after the given time")
    if none is not None:
        fresh = matches(none, onode.etag)
    else:
        limit = parse_http_date(since) if since is not None else None
        fresh = limit is not None and seconds <= limit
    if fresh:
        if prefix:
            raise S3Error("PreconditionFailed", "The source does not meet the copy conditions")
        raise NotModified(onode.etag)


def check_write(headers: Mapping[str, str], old: Found | None) -> None:
    """Checks the conditions of a write against the current version.

    :raises S3Error: a precondition has failed.
    """
    present = old is not None and old.onode.complete
    etag = old.onode.etag if old is not None and present else None
    match, none = headers.get("if-match"), headers.get("if-none-match")
    if match is not None:
        if etag is None:
            raise S3Error("NoSuchKey", "There is no object to match")
        if not matches(match, etag):
            raise S3Error("PreconditionFailed", "The object does not match If-Match")
    if none is not None and etag is not None and matches(none, etag):
        raise S3Error("PreconditionFailed", "There is an object of that name")
