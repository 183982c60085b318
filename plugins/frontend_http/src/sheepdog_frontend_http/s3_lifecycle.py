"""Lifecycle rules: when objects expire, and when multipart uploads are abandoned. ``expiry`` applies them."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final
from xml.etree.ElementTree import Element, SubElement

from sheepdog_frontend_http.layout import PRIVATE
from sheepdog_frontend_http.s3_call import Call, parse_iso_date
from sheepdog_frontend_http.s3_errors import S3Error
from sheepdog_frontend_http.xmltext import children, document, only, parse

RECORD: Final = PRIVATE + b"lifecycle"
ROOT: Final = "LifecycleConfiguration"
RULES_MAX: Final = 1000
RULES_BYTES_MAX: Final = 1024 * 1024
DAY_S: Final = 24 * 3600
CONDITIONS: Final = ("Prefix", "Tag", "ObjectSizeGreaterThan", "ObjectSizeLessThan")


@dataclass(frozen=True, slots=True)
class Rule:
    """One rule. The sizes are exclusive bounds, and times are seconds since 1970."""

    enabled: bool
    prefix: bytes
    tags: Mapping[str, str]
    larger: float
    smaller: float
    days: int | None
    date: float | None
    abort_days: int | None

    def expires(self, key: bytes, size: int, modified_s: float, now: float) -> bool:
        """Whether such an object has expired, if it has the rule's tags."""
        if not (self.enabled and key.startswith(self.prefix) and self.larger < size < self.smaller):
            return False
        return _past(modified_s, self.days, now) or (self.date is not None and now >= self.date)

    def aborts(self, key: bytes, begun_s: float, now: float) -> bool:
        """Whether such a multipart upload is abandoned."""
        return self.enabled and key.startswith(self.prefix) and _past(begun_s, self.abort_days, now)


def _past(since: float, days: int | None, now: float) -> bool:
    """As S3 counts: the days are added, and the result is rounded up to the next midnight UTC."""
    return days is not None and now >= (since // DAY_S + days + 1) * DAY_S


def rules_of(stored: bytes) -> list[Rule]:
    """The rules of a stored configuration."""
    return [_rule(one) for one in parse(stored, ROOT)]


def _rule(rule: Element) -> Rule:
    """A rule deletes data, so anything in it that is not understood exactly is refused.

    :raises S3Error: it is not valid, or asks for more than expiry.
    """
    _once(only(rule, "ID", "Status", "Prefix", "Filter", "Expiration", "AbortIncompleteMultipartUpload"))
    if rule.findtext("Status") not in ("Enabled", "Disabled"):
        raise S3Error("MalformedXML", "The Status of a rule must be Enabled or Disabled")
    scope = _scope(rule)
    tags = {only(tag, "Key", "Value").findtext("Key", ""): tag.findtext("Value", "") for tag in scope.findall("Tag")}
    if len(tags) != len(scope.findall("Tag")):
        raise S3Error("InvalidRequest", "The tags of a filter must have different keys")
    larger, smaller = (_number(scope, name, 0) for name in CONDITIONS[2:])
    days = date = abort_days = None
    if (expiration := rule.find("Expiration")) is not None:
        if expiration.findtext("ExpiredObjectDeleteMarker", "").strip() == "false":  # some clients always send that
            expiration.remove(expiration.findall("ExpiredObjectDeleteMarker")[0])
        if len(only(expiration, "Days", "Date")) != 1:
            raise S3Error("MalformedXML", "An Expiration must have either Days or Date")
        days = _number(expiration, "Days", 1)
        date = None if days else parse_iso_date(expiration.findtext("Date", "").strip())
        if not days and (date is None or date % DAY_S):
            raise S3Error(
                "InvalidArgument", "The Date of an Expiration must be midnight UTC, as in 2030-01-01T00:00:00Z"
            )
    if (abort := rule.find("AbortIncompleteMultipartUpload")) is not None:
        if len(only(abort, "DaysAfterInitiation")) != 1:
            raise S3Error("MalformedXML", "AbortIncompleteMultipartUpload requires DaysAfterInitiation")
        if tags or larger is not None or smaller is not None:
            raise S3Error("InvalidRequest", "A rule for multipart uploads can filter by prefix only")
        abort_days = _number(abort, "DaysAfterInitiation", 1)
    if expiration is None and abort is None:
        raise S3Error("InvalidRequest", "A rule needs Expiration or AbortIncompleteMultipartUpload")
    return Rule(
        rule.findtext("Status") == "Enabled", scope.findtext("Prefix", "").encode(), tags,
        -1 if larger is None else larger, math.inf if smaller is None else smaller, days, date, abort_days,
    )  # fmt: skip


def _scope(rule: Element) -> Element:
    """The element whose children are the conditions of the rule."""
    filter_ = rule.find("Filter")
    if (filter_ is None) == (rule.find("Prefix") is None):
        raise S3Error("MalformedXML", "A rule must have either Filter or Prefix; an empty one matches all objects")
    scope = rule
    if filter_ is not None:
        if len(only(filter_, "And", *CONDITIONS)) > 1:
            raise S3Error("MalformedXML", "A Filter must have one condition: combine several with And")
        both = filter_.find("And")
        scope = filter_ if both is None else _once(only(both, *CONDITIONS))
    for prefix in scope.findall("Prefix"):
        only(prefix)
    return scope


def _refuse_text(rule: Element) -> None:
    """A filter whose prefix lacks its element would match all objects."""
    for one in (*rule.iter("Filter"), *rule.iter("And")):
        if any((text or "").strip() for text in (one.text, *(child.tail for child in one))):
            raise S3Error("MalformedXML", f"{one.tag} must not contain text: put a prefix into Prefix")


def _once(element: Element) -> Element:
    names = [child.tag for child in element if child.tag != "Tag"]
    if len(set(names)) != len(names):
        raise S3Error("MalformedXML", f"An element of {element.tag} is given twice")
    return element


def _number(element: Element, name: str, least: int) -> int | None:
    text = element.findtext(name)
    if text is None:
        return None
    if not re.fullmatch("[0-9]{1,18}", text.strip()) or int(text) < least:
        raise S3Error("InvalidArgument", f"{name} must be a whole number of at least {least}")
    return int(text)


async def put(call: Call) -> None:
    """PutBucketLifecycleConfiguration."""
    root = only(await call.document(ROOT, RULES_BYTES_MAX), "Rule")
    if not 0 < len(root) <= RULES_MAX:
        raise S3Error("MalformedXML", f"A lifecycle configuration must have 1 to {RULES_MAX} rules")
    names = [name for rule in root if (name := rule.findtext("ID"))]
    if len(set(names)) != len(names) or any(len(name) > 255 for name in names):
        raise S3Error("InvalidArgument", "Each rule must have a unique ID of at most 255 characters")
    async with call.open() as bucket:
        for rule in root:
            _rule(rule)
            _refuse_text(rule)
            if rule.find("ID") is None:
                SubElement(rule, "ID").text = f"{bucket.container.new_number():016x}"
        await bucket.records.set(RECORD, document(ROOT, children(root)))
    call.expire(call.account, call.bucket)
    await call.answer.whole(200)
