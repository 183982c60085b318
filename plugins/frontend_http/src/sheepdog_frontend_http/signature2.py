"""AWS signatures, version 2, which the SDK for Python still puts into presigned URLs unless it is told otherwise.

Described by Amazon in "Signing and authenticating REST requests" of the S3 developer guide.
"""

from __future__ import annotations

import hmac
import re
from base64 import b64encode
from collections.abc import Mapping, Sequence
from hashlib import sha1
from typing import Final
from urllib.parse import parse_qsl

from sheepdog.api import HttpUser
from sheepdog_frontend_http.http import Request, parse_http_date
from sheepdog_frontend_http.s3_errors import S3Error
from sheepdog_frontend_http.users import Users

SKEW_S: Final = 15 * 60
SIGNED: Final = frozenset((
    "accelerate", "acl", "analytics", "cors", "delete", "inventory", "lifecycle", "location", "logging", "metrics",
    "notification", "object-lock", "partNumber", "policy", "replication", "requestPayment", "restore", "select",
    "select-type", "tagging", "torrent", "uploadId", "uploads", "versionId", "versioning", "versions", "website",
    "response-cache-control", "response-content-disposition", "response-content-encoding",
    "response-content-language", "response-content-type", "response-expires",
))  # fmt: skip


async def check_query(request: Request, headers: Mapping[str, str], hosted: str, users: Users, now: float) -> HttpUser:
    """The user who has signed the presigned URL.

    :raises S3Error: the signature is wrong or too old.
    """
    query = request.query
    expires = query.get("Expires", "")
    if not re.fullmatch("[0-9]{1,12}", expires):
        raise S3Error("AccessDenied", "A presigned URL requires Expires, in seconds since 1970")
    if int(expires) < now:
        raise S3Error("AccessDenied", "Request has expired")
    return await verify(users, query["AWSAccessKeyId"], query["Signature"], _texts(request, headers, hosted, expires))


async def check_header(request: Request, headers: Mapping[str, str], hosted: str, users: Users, now: float) -> HttpUser:
    """The user who has signed the request.

    :raises S3Error: the signature is wrong or too old.
    """
    key, _, signature = request.headers["authorization"].removeprefix("AWS ").strip().rpartition(":")
    date = request.headers.get("x-amz-date") or request.headers.get("date", "")
    check_date(parse_http_date(date), now)
    return await verify(
        users, key, signature, _texts(request, headers, hosted, "" if "x-amz-date" in headers else date)
    )


def check_date(signed_at: float | None, now: float) -> None:
    """:raises S3Error: a request that is signed in its header has no date, or one that is too far from now."""
    if signed_at is None:
        raise S3Error("AccessDenied", "The request needs a date: X-Amz-Date, or Date")
    if abs(now - signed_at) > SKEW_S:
        raise S3Error("RequestTimeTooSkewed", "The clocks of client and server differ by more than 15 minutes")


async def verify(users: Users, key: str, signature: str, texts: Sequence[str]) -> HttpUser:
    """The user with that key, who has signed one of the texts.

    :raises S3Error: there is no such user, or the signature is wrong.
    """
    user = await users.by_access_key(key)
    if user is None:
        raise S3Error("InvalidAccessKeyId", "There is no user with this access key")
    for text in texts:
        wanted = b64encode(hmac.new(user.secret.encode(), text.encode("utf-8", "surrogateescape"), sha1).digest())
        if hmac.compare_digest(wanted, signature.encode("utf-8", "surrogatepass")):
            return user
    raise S3Error("SignatureDoesNotMatch", "The signature does not match the request and the user's secret key")


def _texts(request: Request, headers: Mapping[str, str], hosted: str, date: str) -> list[str]:
    """What a client may have signed for this request. :param date: or when a presigned URL expires."""
    pairs = parse_qsl(request.query_string.decode("latin-1"), keep_blank_values=True, errors="surrogateescape")
    parts = "&".join(f"{name}={value}" if value else name for name, value in sorted(pairs) if name in SIGNED)
    path = (f"/{hosted}" if hosted else "") + request.path.decode("latin-1")
    # The SDK for Python signs a bucket with a slash at its end, also where it sends none.
    paths = [path, f"{path}/"] if re.fullmatch("/[^/]+", path) else [path]
    own = "".join(f"{name}:{headers[name].strip()}\n" for name in sorted(headers) if name.startswith("x-amz-"))
    head = "\n".join([request.method, headers.get("content-md5", ""), headers.get("content-type", ""), date, own])
    return [head + one + (f"?{parts}" if parts else "") for one in paths]
