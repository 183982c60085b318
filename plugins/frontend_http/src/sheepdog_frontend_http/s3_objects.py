"""S3's requests that read, write, tag and delete objects."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Final
from xml.etree.ElementTree import Element

from sheepdog.api import Buffer, SheepdogError, VdiNotFound, plural
from sheepdog_frontend_http import checksums
from sheepdog_frontend_http.conditions import check_read, check_write
from sheepdog_frontend_http.container import Container, Found
from sheepdog_frontend_http.http import http_date, parse_http_date
from sheepdog_frontend_http.layout import Onode
from sheepdog_frontend_http.payload import Payload
from sheepdog_frontend_http.reader import feed
from sheepdog_frontend_http.s3_call import Call, check_key, check_version, parse_iso_date, present
from sheepdog_frontend_http.s3_errors import S3Error
from sheepdog_frontend_http.s3_metadata import Metadata, headers_of, metadata_of, tags_of, updated
from sheepdog_frontend_http.tasks import for_each
from sheepdog_frontend_http.upload import Content, received
from sheepdog_frontend_http.xmltext import Value, only

DELETES_MAX: Final = 1000
NAMED_MAX: Final = 4096  # characters of a key that is too long, as the answer repeats it
PARTS_MAX: Final = 10_000
DELETE_CONDITIONS: Final = {
    "ETag": "if-match", "Size": "x-amz-if-match-size", "LastModifiedTime": "x-amz-if-match-last-modified-time",
}  # fmt: skip


async def get(call: Call) -> None:
    """GetObject and HeadObject."""
    async with call.open() as bucket:
        found = present(await bucket.container.load(call.key))
        onode = found.onode
        with bucket.container.reads(onode):
            check_read(call.headers, onode)
            shown = headers_of(onode, call.query)
            part = _part(call, onode) if "partNumber" in call.query else _range(call, onode)
            start, length = part or (0, onode.size)
            if part:
                shown.append(("Content-Range", f"bytes {start}-{start + length - 1}/{onode.size}"))
            if "partNumber" in call.query and onode.parts:
                shown.append(("x-amz-mp-parts-count", str(onode.parts)))
            if length == onode.size and call.headers.get("x-amz-checksum-mode", "").upper() == "ENABLED":
                shown += checksums.as_headers(onode.metadata.get("sums", {}))
            await call.answer.start(206 if part else 200, shown, length=length)
            if call.request.method != "HEAD":
                await feed(bucket.container, found, start, length, call.answer.write)
            await call.answer.end()


def _range(call: Call, onode: Onode) -> tuple[int, int] | None:
    """(first byte, length) of the range that is asked for; ``None`` for the whole object.

    :raises S3Error: the range has no byte of the object.
    """
    version = call.headers.get("if-range")
    if version is not None and version.strip('"') != onode.etag and version != http_date(onode.modified // 10**9):
        return None
    unit, _, spec = call.headers.get("range", "").partition("=")
    first, dash, last = (part.strip() for part in spec.partition("-"))
    numbers = all(part.isascii() and part.isdigit() for part in (first, last) if part)
    if unit.strip().lower() != "bytes" or not dash or not numbers or not (first or last) or len(spec) > 40:
        return None  # as the standard says; also for several ranges at once
    if first and last and int(last) < int(first):
        return None
    start = int(first) if first else max(onode.size - int(last), 0)
    end = min(int(last) + 1, onode.size) if first and last else onode.size
    if start >= end:
        size = ("Content-Range", f"bytes */{onode.size}")
        raise S3Error("InvalidRange", "The requested range is not satisfiable", size)
    return start, end - start


def part_number(call: Call) -> int:
    """:raises S3Error: the query has no valid one."""
    text = call.query.get("partNumber", "")
    if not re.fullmatch("[0-9]{1,5}", text) or not 1 <= int(text) <= PARTS_MAX:
        raise S3Error("InvalidArgument", f"A part number must be from 1 to {PARTS_MAX}")
    return int(text)


def _part(call: Call, onode: Onode) -> tuple[int, int] | None:
    """(first byte, length) of the part that is asked for. An object that came in one piece is its only part."""
    number = part_number(call)
    if "range" in call.headers:
        raise S3Error("InvalidRequest", "A request cannot have both Range and partNumber")
    if number > max(onode.parts, 1):
        raise S3Error("InvalidPartNumber", f"The object has {plural(max(onode.parts, 1), 'part')}")
    runs = onode.metadata.get("parts") if onode.parts > 1 else [(onode.size, 1)]
    if not runs:
        raise S3Error("NotImplemented", "The sizes of this object's parts were not kept: use Range")
    sizes = [size for size, count in runs for _ in range(count)]
    if onode.size and not sizes[number - 1]:
        raise S3Error("InvalidPartNumber", "That part is empty")
    return (sum(sizes[: number - 1]), sizes[number - 1]) if onode.size else None


async def put(call: Call) -> None:
    """PutObject."""
    made = await store(call, call.payload(), metadata_of(call.headers))
    await call.answer.whole(
        200, b"", [("ETag", f'"{made.etag}"'), *checksums.as_headers(made.metadata.get("sums", {}))]
    )


async def store(call: Call, payload: Payload, metadata: Metadata) -> Onode:
    """Stores the payload as the new version of the object."""
    async with call.open() as bucket:
        container = bucket.container
        if "if-match" in call.headers or "if-none-match" in call.headers:
            check_write(call.headers, await container.find(call.key))  # fails early, before the data is received
        async with received(container, payload.data(), payload.digests, expected=payload.length) as content:
            return await commit(call, container, content, updated(metadata, sums=payload.verify()))


async def commit(call: Call, container: Container, content: Content, metadata: Metadata) -> Onode:
    """Makes the content the new version of the object, if the conditions of the request allow it."""
    made = content.onode(container, call.key, metadata=metadata)

    def decide(old: Found | None) -> tuple[Onode, Buffer]:
        check_write(call.headers, old)
        return made, content.data

    await container.change(call.key, decide, sources=content.sources, puts=True)
    return made


# ---- deleting


async def delete(call: Call) -> None:
    """DeleteObject. It also succeeds if the object does not exist."""
    async with call.open() as bucket:
        await _remove(bucket.container, call.key, call.headers)
    await call.answer.whole(204)


async def _remove(container: Container, key: bytes, conditions: Mapping[str, str]) -> None:
    """:param conditions: by the headers of ``DELETE_CONDITIONS``."""
    etag, size, time = (conditions.get(name) for name in DELETE_CONDITIONS.values())
    seconds = None if time is None else parse_iso_date(time) or parse_http_date(time)
    if (time is not None and seconds is None) or (size is not None and not re.fullmatch("[0-9]{1,19}", size)):
        raise S3Error("InvalidArgument", "The size or time in the condition is not valid")

    def decide(old: Found | None) -> None:
        if etag is not None:
            check_write({"if-match": etag}, old)
        if old is not None and size is not None and int(size) != old.onode.size:
            raise S3Error("PreconditionFailed", "The object has another size")
        if old is not None and seconds is not None and int(seconds) != old.onode.modified // 10**9:
            raise S3Error("PreconditionFailed", "The object was last modified at another time")

    await container.change(key, decide)


async def delete_many(call: Call) -> None:
    """DeleteObjects."""
    root = only(await call.document("Delete"), "Object", "Quiet")
    objects = [only(one, "Key", "VersionId", *DELETE_CONDITIONS) for one in root.findall("Object")[: DELETES_MAX + 1]]
    if not 0 < len(objects) <= DELETES_MAX:
        raise S3Error("MalformedXML", f"1 to {DELETES_MAX} objects can be deleted at once")
    errors: dict[Element, S3Error] = {}

    async def remove(one: Element) -> None:
        key = one.findtext("Key", "").encode()
        given = {header: text for name, header in DELETE_CONDITIONS.items() if (text := one.findtext(name)) is not None}
        try:
            check_key(key)
            check_version(one.findtext("VersionId"))
            await _remove(bucket.container, key, given)
        except S3Error as error:
            errors[one] = error
        except VdiNotFound:
            raise  # the bucket is gone
        except SheepdogError, TimeoutError:
            errors[one] = S3Error("InternalError", "The cluster is temporarily unavailable: please try again")

    async with call.open() as bucket:
        await for_each(objects, remove)
    quiet = root.findtext("Quiet", "").strip().lower() == "true"
    rows: list[tuple[str, Value]] = []
    for one in objects:
        named = [(name, text[:NAMED_MAX]) for name in ("Key", "VersionId") if (text := one.findtext(name)) is not None]
        if one in errors:
            rows.append(("Error", [*named, ("Code", errors[one].code), ("Message", str(errors[one]))]))
        elif not quiet:
            rows.append(("Deleted", named))
    await call.reply("DeleteResult", rows)


# ---- tags


async def get_tags(call: Call) -> None:
    """GetObjectTagging."""
    async with call.open() as bucket:
        tags = present(await bucket.container.find(call.key)).onode.metadata.get("tags", {})
    rows = [("Tag", [("Key", str(key)), ("Value", str(value))]) for key, value in sorted(tags.items())]
    await call.reply("Tagging", [("TagSet", rows)])


async def put_tags(call: Call) -> None:
    """PutObjectTagging."""
    await _set_tags(call, tags_of(await call.document("Tagging")))
    await call.answer.whole(200)


async def delete_tags(call: Call) -> None:
    """DeleteObjectTagging."""
    await _set_tags(call, {})
    await call.answer.whole(204)


async def _set_tags(call: Call, tags: Mapping[str, str]) -> None:
    def decide(old: Found | None) -> tuple[Onode, Buffer]:
        old = present(old)
        return replace(old.onode, metadata=updated(old.onode.metadata, tags=tags)), old.data[: old.onode.size]

    async with call.open() as bucket:
        await bucket.container.change(call.key, decide, whole=True)
