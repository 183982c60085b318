"""AWS signatures, version 4: in the header, in the query of presigned URLs, and of each chunk of a body.

Described by Amazon in "Authenticating Requests (AWS Signature Version 4)" of the S3 API reference.
"""

from __future__ import annotations

import hmac
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from hashlib import sha256
from urllib.parse import parse_qsl, quote, unquote_to_bytes

from sheepdog.api import HttpUser
from sheepdog_frontend_http import signature2
from sheepdog_frontend_http.http import Request, parse_http_date
from sheepdog_frontend_http.s3_errors import S3Error
from sheepdog_frontend_http.users import Users

ALGORITHM = "AWS4-HMAC-SHA256"
EXPIRES_S_MAX = 7 * 24 * 3600
EMPTY_SHA256 = sha256(b"").hexdigest()
UNSIGNED = "UNSIGNED-PAYLOAD"
MAY_BE_UNSIGNED = ("x-amz-content-sha256", "x-amz-cf-id")  # signed as the payload's hash; added by CloudFront
PRESIGNING = (
    "x-amz-algorithm",
    "x-amz-credential",
    "x-amz-date",
    "x-amz-expires",
    "x-amz-signedheaders",
    "x-amz-signature",
)
EMPTY_CRC32 = ("x-amz-checksum-crc32", "AAAAAA==")


@dataclass(frozen=True, slots=True)
class Signed:
    """A request with a valid signature.

    :param key: to sign chunks with; ``seed`` is the signature before the first one.
    """

    user: HttpUser
    date: str
    scope: str
    key: bytes
    seed: str

    def chunk(self, before: str, data_sha256: str) -> str:
        """The signature of a chunk of the body."""
        text = f"{ALGORITHM}-PAYLOAD\n{self.date}\n{self.scope}\n{before}\n{EMPTY_SHA256}\n{data_sha256}"
        return _mac(self.key, text).hex()

    def trailer(self, before: str, lines: bytes) -> str:
        """The signature of what follows the last chunk."""
        text = f"{ALGORITHM}-TRAILER\n{self.date}\n{self.scope}\n{before}\n{sha256(lines).hexdigest()}"
        return _mac(self.key, text).hex()


def all_headers(request: Request) -> Mapping[str, str]:
    """The headers of the request, and those that its query carries, as that of a presigned URL does.

    :raises S3Error: the two contradict each other.
    """
    headers = dict(request.headers)
    for parameter, value in request.query.items():
        name = parameter.lower()
        # The SDK for JavaScript presigns uploads with the checksum of an empty body, which S3 ignores.
        if not name.startswith(("x-amz-", "content-md5")) or name in PRESIGNING or (name, value) == EMPTY_CRC32:
            continue
        if not re.fullmatch(r"[-!#$%&'*+.^_`|~0-9a-z]+", name):
            raise S3Error("InvalidArgument", f"The parameter {parameter} cannot be the name of a header")
        if headers.setdefault(name, value) != value:
            raise S3Error("InvalidArgument", f"The header {name} differs from the parameter of that name")
    return headers


async def check(request: Request, users: Users, now: float, hosted: str = "") -> Signed | None:
    """The user who has signed the request, with everything that ``all_headers`` gives; ``None`` if it is not signed.

    :param hosted: the bucket, if the host names it.
    :raises S3Error: the signature is wrong, too old or malformed.
    """
    header = request.headers.get("authorization", "")
    if header.startswith("AWS "):
        return _plain(await signature2.check_header(request, all_headers(request), hosted, users, now))
    if header:
        return await _check_header(request, header, users, now)
    if "X-Amz-Signature" in request.query:
        return await _check_query(request, users, now)
    if "Signature" in request.query and "AWSAccessKeyId" in request.query:
        return _plain(await signature2.check_query(request, all_headers(request), hosted, users, now))
    return None


async def check_form(fields: Mapping[str, str], users: Users) -> HttpUser:
    """The user who has signed the policy of a form.

    :raises S3Error: the signature is wrong or missing.
    """
    new = "x-amz-signature" in fields or "x-amz-credential" in fields
    names = (
        ("x-amz-algorithm", "x-amz-credential", "x-amz-date", "x-amz-signature")
        if new
        else ("awsaccesskeyid", "signature")
    )
    missing = [name for name in ("policy", *names) if name not in fields]
    if len(missing) > len(names):
        raise S3Error("AccessDenied", "A form needs a signed policy")
    if missing:
        raise S3Error("InvalidArgument", f"The form has no field {missing[0]}")
    if not new:
        return await signature2.verify(users, fields["awsaccesskeyid"], fields["signature"], [fields["policy"]])
    if fields["x-amz-algorithm"] != ALGORITHM:
        raise S3Error("InvalidArgument", f"x-amz-algorithm must be {ALGORITHM}")
    user, scope = await _signer(users, fields["x-amz-credential"], fields["x-amz-date"], "InvalidArgument")
    _compare(signing_key(user.secret, scope), fields["policy"], fields["x-amz-signature"])
    return user


def _plain(user: HttpUser) -> Signed:
    """A request with a version 2 signature, which has no chunk signatures."""
    return Signed(user, "", "", b"", "")


async def _check_header(request: Request, header: str, users: Users, now: float) -> Signed:
    algorithm, _, rest = header.partition(" ")
    if algorithm != ALGORITHM:
        raise S3Error("InvalidRequest", f"The authorization mechanism is not accepted: use {ALGORITHM}")
    parts = dict(part.strip().partition("=")[::2] for part in rest.split(","))
    try:
        credential, names, signature = parts["Credential"], parts["SignedHeaders"], parts["Signature"]
    except KeyError as missing:
        raise S3Error("AuthorizationHeaderMalformed", f"The authorization header has no {missing}") from None
    date = request.headers.get("x-amz-date", "")
    if not date:
        seconds = parse_http_date(request.headers.get("date", ""))
        date = "" if seconds is None else datetime.fromtimestamp(seconds, UTC).strftime("%Y%m%dT%H%M%SZ")
    signature2.check_date(_seconds(date), now)
    return await _verify(request, users, credential, names, signature, date, "AuthorizationHeaderMalformed")


async def _check_query(request: Request, users: Users, now: float) -> Signed:
    query = request.query
    malformed = "AuthorizationQueryParametersError"
    if query.get("X-Amz-Algorithm") != ALGORITHM:
        raise S3Error(malformed, f"X-Amz-Algorithm must be {ALGORITHM}")
    try:
        credential, names = query["X-Amz-Credential"], query["X-Amz-SignedHeaders"]
        date, expires = query["X-Amz-Date"], query["X-Amz-Expires"]
    except KeyError as missing:
        raise S3Error(malformed, f"The query has no {missing}") from None
    signed_at = _seconds(date)
    if signed_at is None or not re.fullmatch("[0-9]{1,6}", expires) or int(expires) > EXPIRES_S_MAX:
        raise S3Error(malformed, "X-Amz-Date or X-Amz-Expires (at most 604800) is invalid")
    if now > signed_at + int(expires):
        raise S3Error("AccessDenied", "Request has expired")
    if signed_at - now > signature2.SKEW_S:
        raise S3Error("AccessDenied", "Request is not valid yet")
    return await _verify(request, users, credential, names, query["X-Amz-Signature"], date, malformed)


async def _verify(
    request: Request, users: Users, credential: str, names: str, signature: str, date: str, malformed: str
) -> Signed:
    signed = names.lower().split(";")
    if "host" not in signed:
        raise S3Error(malformed, "The header Host must be signed")
    user, scope = await _signer(users, credential, date, malformed)
    in_query = {(name.lower(), value) for name, value in request.query.items()}  # the query is signed
    covered = {*signed, *MAY_BE_UNSIGNED, *(name for name, _ in request.headers.items() & in_query)}
    if unsigned := [name for name in request.headers if name.startswith("x-amz-") and name not in covered]:
        raise S3Error("AccessDenied", f"These headers of the request are not signed: {', '.join(unsigned)}")
    key = signing_key(user.secret, scope)
    said = request.headers.get("x-amz-content-sha256", UNSIGNED)
    if "X-Amz-Signature" in request.query:
        said = request.query.get("X-Amz-Content-Sha256", said)
    text = string_to_sign(date, scope, canonical(request.method, request.path, request.query_string,
                                                 request.headers, signed, said))  # fmt: skip
    _compare(key, text, signature)
    return Signed(user, date, "/".join(scope), key, signature)


async def _signer(users: Users, credential: str, date: str, malformed: str) -> tuple[HttpUser, list[str]]:
    """(user, scope) of a credential."""
    key_id, *scope = credential.rsplit("/", 4)
    if len(scope) != 4 or scope[3] != "aws4_request" or scope[2] != "s3" or scope[0] != date[:8]:
        raise S3Error(malformed, "The credential must be KEY/DATE/REGION/s3/aws4_request")
    user = await users.by_access_key(key_id)
    if user is None:
        raise S3Error("InvalidAccessKeyId", "There is no user with this access key")
    return user, scope


def _compare(key: bytes, text: str, signature: str) -> None:
    if not hmac.compare_digest(_mac(key, text).hex().encode(), signature.encode("utf-8", "surrogatepass")):
        raise S3Error("SignatureDoesNotMatch", "The signature does not match the request and the user's secret key")


def canonical(
    method: str, path: bytes, query: bytes, headers: Mapping[str, str], signed: Sequence[str], payload: str
) -> str:
    """The request as both sides write it before they sign it."""
    pairs = parse_qsl(query.decode("latin-1"), keep_blank_values=True, errors="surrogateescape")
    encoded = sorted((_encode(name), _encode(value)) for name, value in pairs if name != "X-Amz-Signature")
    lines = [
        method,
        quote(unquote_to_bytes(path), safe="/-_.~") or "/",
        "&".join(f"{name}={value}" for name, value in encoded),
        *(f"{name}:{' '.join(headers.get(name, '').split())}" for name in signed),
        "",
        ";".join(signed),
        payload,
    ]
    return "\n".join(lines)


def string_to_sign(date: str, scope: Sequence[str], request: str) -> str:
    """What is signed of a request."""
    return f"{ALGORITHM}\n{date}\n{'/'.join(scope)}\n{sha256(request.encode('utf-8', 'surrogateescape')).hexdigest()}"


def signing_key(secret: str, scope: Sequence[str]) -> bytes:
    """The signing key for one day, region and service."""
    key = b"AWS4" + secret.encode()
    for part in scope:
        key = _mac(key, part)
    return key


def _encode(text: str) -> str:
    return quote(text.encode("utf-8", "surrogateescape"), safe="-_.~")


def _mac(key: bytes, text: str) -> bytes:
    return hmac.new(key, text.encode("utf-8", "surrogateescape"), sha256).digest()


def _seconds(date: str) -> float | None:
    try:
        return datetime.strptime(date, "%Y%m%dT%H%M%SZ").replace(tzinfo=UTC).timestamp()
    except ValueError:
        return None
