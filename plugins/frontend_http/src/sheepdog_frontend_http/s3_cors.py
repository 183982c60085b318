"""Cross-origin requests of browsers: the rules of a bucket, and the headers that they give an answer."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final
from xml.etree.ElementTree import Element

from sheepdog_frontend_http.accounts import Accounts, NoAccount, NoContainer
from sheepdog_frontend_http.http import Answer, Request
from sheepdog_frontend_http.layout import PRIVATE
from sheepdog_frontend_http.s3_call import Call
from sheepdog_frontend_http.s3_errors import S3Error
from sheepdog_frontend_http.xmltext import children, document, only, parse

RECORD: Final = PRIVATE + b"cors"
ROOT: Final = "CORSConfiguration"
RULES_MAX: Final = 100
RULES_BYTES_MAX: Final = 64 * 1024
METHODS: Final = ("GET", "PUT", "POST", "DELETE", "HEAD")
VARY: Final = ("Vary", "Origin, Access-Control-Request-Headers, Access-Control-Request-Method")


async def put(call: Call) -> None:
    """PutBucketCors."""
    root = only(await call.document(ROOT, RULES_BYTES_MAX), "CORSRule")
    if not 0 < len(root) <= RULES_MAX:
        raise S3Error("MalformedXML", f"A CORS configuration must have 1 to {RULES_MAX} rules")
    for rule in root:
        only(rule, "ID", "AllowedOrigin", "AllowedMethod", "AllowedHeader", "ExposeHeader", "MaxAgeSeconds")
        origins, methods = _texts(rule, "AllowedOrigin"), _texts(rule, "AllowedMethod")
        if (
            not origins
            or not methods
            or not all(age.isascii() and age.isdigit() for age in _texts(rule, "MaxAgeSeconds"))
        ):
            raise S3Error(
                "MalformedXML", "A CORS rule needs AllowedOrigin and AllowedMethod; MaxAgeSeconds is a number"
            )
        if not set(methods) <= set(METHODS):
            raise S3Error("InvalidRequest", f"AllowedMethod must be one of {', '.join(METHODS)}")
        if any(pattern.count("*") > 1 for pattern in (*origins, *_texts(rule, "AllowedHeader"))):
            raise S3Error("InvalidRequest", "AllowedOrigin and AllowedHeader may contain at most one *")
    async with call.open() as bucket:
        await bucket.records.set(RECORD, document(ROOT, children(root)))
    await call.answer.whole(200)


async def rules_of(accounts: Accounts, owners: Iterable[str], name: str) -> list[Element]:
    """The rules of the bucket in the first of these accounts that has one of that name."""
    for account in owners:
        try:
            async with accounts.bucket(account, name) as bucket:
                stored = await bucket.records.read(RECORD)
        except NoAccount, NoContainer:
            continue
        return list(parse(stored, ROOT)) if stored else []
    return []


async def preflight(request: Request, answer: Answer, rules: Sequence[Element]) -> None:
    """OPTIONS: a browser asks whether it may send a request."""
    origin, method = request.headers.get("origin"), request.headers.get("access-control-request-method")
    if not origin or not method:
        raise S3Error("BadRequest", "OPTIONS needs the headers Origin and Access-Control-Request-Method")
    names = request.headers.get("access-control-request-headers", "").lower().split(",")
    shown = allowed(rules, origin, method, [name.strip() for name in names if name.strip()])
    if not shown:
        raise S3Error("AccessForbidden", "No CORS rule of the bucket allows this origin, method and headers")
    await answer.whole(200, b"", shown)


def allowed(rules: Sequence[Element], origin: str, method: str, headers: Sequence[str] = ()) -> list[tuple[str, str]]:
    """The headers that the first matching rule gives an answer; empty if none matches."""
    for rule in rules:
        origins, methods = _texts(rule, "AllowedOrigin"), _texts(rule, "AllowedMethod")
        if method not in methods or not _matches(origins, origin):
            continue
        patterns = [pattern.lower() for pattern in _texts(rule, "AllowedHeader")]
        if not all(_matches(patterns, name) for name in headers):
            continue
        shown = {
            "Allow-Origin": "*" if "*" in origins else origin, "Allow-Credentials": "" if "*" in origins else "true",
            "Allow-Methods": ", ".join(methods), "Allow-Headers": ", ".join(headers),
            "Expose-Headers": ", ".join(_texts(rule, "ExposeHeader")),
            "Max-Age": rule.findtext("MaxAgeSeconds", "").strip(),
        }  # fmt: skip
        return [*((f"Access-Control-{name}", value) for name, value in shown.items() if value), VARY]
    return []


def _texts(rule: Element, name: str) -> list[str]:
    return [(one.text or "").strip() for one in rule.findall(name)]


def _matches(patterns: Sequence[str], text: str) -> bool:
    for pattern in patterns:
        before, star, behind = pattern.partition("*")
        if text.startswith(before) and text[len(before) :].endswith(behind) if star else text == pattern:
            return True
    return False
