"""S3's uploads in parts: each part is stored as it comes, and the object is made of their blocks without copying.

An upload is a hidden onode (``hidden.MULTIPART``) whose data says for which object it is; its parts are hidden
onodes behind it. They can come through any sheep, in any order, and again.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from hashlib import md5
from itertools import pairwise
from typing import Any, Final

from sheepdog.api import Buffer
from sheepdog_frontend_http.accounts import Bucket
from sheepdog_frontend_http.conditions import check_read, check_write
from sheepdog_frontend_http.container import Changed, Container, Found
from sheepdog_frontend_http.hidden import MULTIPART, part_name
from sheepdog_frontend_http.http import Unsatisfiable, parse_range
from sheepdog_frontend_http.layout import BLOCK_BYTES, EXTENTS_MAX, Extent, Onode
from sheepdog_frontend_http.payload import Payload
from sheepdog_frontend_http.reader import feed
from sheepdog_frontend_http.s3_errors import S3Error
from sheepdog_frontend_http.s3_objects import Call, check_key, find, iso_date, metadata_of, source, source_of
from sheepdog_frontend_http.tasks import for_each
from sheepdog_frontend_http.upload import discard, received, uploading
from sheepdog_frontend_http.xmltext import Value, document, parse

PARTS_MAX: Final = 10_000
PART_BYTES_MIN: Final = 5 * 1024 * 1024  # but for the last one


def head_name(upload_id: str) -> bytes:
    """Of the hidden onode of an upload.

    :raises S3Error: nobody gave out such an id.
    """
    if not re.fullmatch("[0-9a-f]{16}", upload_id):
        raise _no_upload()
    return MULTIPART + upload_id.encode()


def _no_upload() -> S3Error:
    return S3Error("NoSuchUpload", "The specified upload does not exist: it may have been completed or aborted")


async def head_of(container: Container, call: Call) -> tuple[Found, dict[str, Any]]:  # Any: what JSON carries
    """(hidden onode, what it says) of the upload that the request names.

    :raises S3Error: there is none for that object.
    """
    found = await container.find(head_name(call.query["uploadId"]))
    found = await container.whole(found) if found else None
    if found is None:
        raise _no_upload()
    upload: dict[str, Any] = json.loads(bytes(found.data[: found.onode.size]))
    if upload["key"].encode() != call.key:
        raise _no_upload()
    return found, upload


async def begin(call: Call) -> None:
    """POST ?uploads."""
    check_key(call.key)
    metadata = metadata_of(call.headers)
    async with call.accounts.bucket(call.account, call.bucket) as bucket:
        container = bucket.container
        upload_id = f"{container.new_number():016x}"
        data = json.dumps({"key": call.key.decode(), "metadata": metadata}).encode()
        now = container.now()
        made = Onode(head_name(upload_id), len(data), now // 10**9, now, complete=False)
        await container.change(made.name, lambda old: (made, data))
    result = [("Bucket", call.bucket), ("Key", call.key.decode()), ("UploadId", upload_id)]
    await call.answer.whole(200, document("InitiateMultipartUploadResult", result), content_type="application/xml")


def _number(call: Call) -> int:
    text = call.query.get("partNumber", "")
    if not re.fullmatch("[0-9]{1,5}", text) or not 1 <= int(text) <= PARTS_MAX:
        raise S3Error("InvalidArgument", f"A part has a number from 1 to {PARTS_MAX}")
    return int(text)


async def put_part(call: Call) -> None:
    """PUT ?partNumber&uploadId, also as a copy of a range of another object."""
    number = _number(call)
    async with call.accounts.bucket(call.account, call.bucket) as bucket:
        container = bucket.container
        head, _ = await head_of(container, call)
        name = part_name(head.onode.name, number)
        if "x-amz-copy-source" in call.headers:
            made = await _copy_part(call, container, head, name)
            result = [("LastModified", iso_date(made.modified)), ("ETag", f'"{made.etag}"')]
            await call.answer.whole(200, document("CopyPartResult", result), content_type="application/xml")
            return
        payload = Payload(call.request, call.signed)
        data = payload.data()
        async with received(container, data, payload.digests, inline=False, expected=payload.length) as content:
            sums = payload.verify()
            made = content.onode(container, name)
            await container.change(name, lambda old: (made, content.data), sources=content.sources, needs=[head])
    shown = [("ETag", f'"{made.etag}"'), *((f"x-amz-checksum-{kind}", value) for kind, value in sums.items())]
    await call.answer.whole(200, b"", shown)


async def _copy_part(call: Call, container: Container, head: Found, name: bytes) -> Onode:
    source_bucket, source_key = source_of(call)
    async with source(call, source_bucket) as other:
        found = await find(other.container, source_key)
        with other.container.reads(found.onode):
            check_read(call.headers, found.onode, "x-amz-copy-source-")
            start, length = 0, found.onode.size
            wanted = call.headers.get("x-amz-copy-source-range")
            if wanted:
                try:
                    part = parse_range(wanted, length)
                except Unsatisfiable:
                    part = None
                if part is None:
                    raise S3Error("InvalidArgument", "x-amz-copy-source-range is no range of the source")
                start, length = part
            async with uploading(container, inline=False, expected=length) as upload:
                await feed(other.container, found, start, length, upload.write)
                content = await upload.finish()
                made = content.onode(container, name)
                await container.change(name, lambda old: (made, content.data), sources=content.sources, needs=[head])
    return made


async def complete(call: Call) -> None:
    """POST ?uploadId: the parts are one object, and the upload is over."""
    root = parse(await call.request.document(), "CompleteMultipartUpload")
    wanted: list[tuple[int, str]] = []
    for part in root.iter("Part"):
        text, etag = part.findtext("PartNumber", "").strip(), part.findtext("ETag", "").strip().strip('"')
        if not re.fullmatch("[0-9]{1,5}", text):
            raise S3Error("MalformedXML", "A part has no number")
        wanted.append((int(text), etag))
    if not wanted:
        raise S3Error("MalformedXML", "An upload is completed with at least one part")
    if any(one[0] >= next_[0] for one, next_ in pairwise(wanted)):
        raise S3Error("InvalidPartOrder", "The parts must be listed in ascending order")
    async with call.accounts.bucket(call.account, call.bucket) as bucket:
        made = await _complete(call, bucket.container, wanted)
    scheme, host = call.request.scheme, call.headers.get("host", "")
    result = [
        ("Location", f"{scheme}://{host}{call.request.path.decode('latin-1')}"), ("Bucket", call.bucket),
        ("Key", call.key.decode()), ("ETag", f'"{made.etag}"'),
    ]  # fmt: skip
    await call.answer.whole(200, document("CompleteMultipartUploadResult", result), content_type="application/xml")


async def _complete(call: Call, container: Container, wanted: Sequence[tuple[int, str]]) -> Onode:
    try:
        head, upload = await head_of(container, call)
    except S3Error:
        # A client that heard no answer asks again.
        there = await container.find(call.key)
        if there is not None and there.onode.metadata.get("upload") == call.query["uploadId"]:
            with suppress(ValueError):
                if there.onode.md5 == md5(bytes.fromhex("".join(etag for _, etag in wanted))).digest():
                    return there.onode
        raise
    parts = await _parts(container, head, wanted)
    if any(part.onode.size < PART_BYTES_MIN for part in parts[:-1]):
        raise S3Error("EntityTooSmall", f"Every part but the last one has at least {PART_BYTES_MIN} bytes")
    extents = joined([part.onode for part in parts])
    if len(extents) > EXTENTS_MAX:
        raise S3Error("EntityTooLarge", "The object would lie in too many pieces")
    now = container.now()
    made = Onode(
        call.key, sum(part.onode.size for part in parts), now // 10**9, now, container.data.vid, extents,
        inline=not extents, md5=md5(b"".join(part.onode.md5 for part in parts), usedforsecurity=False).digest(),
        parts=len(parts), metadata={**upload["metadata"], "upload": call.query["uploadId"]},
    )  # fmt: skip

    def decide(old: Found | None) -> tuple[Onode, Buffer]:
        check_write(call.headers, old)
        return made, b""

    try:
        await container.change(call.key, decide, sources=[head, *parts])
    except Changed:
        raise _no_upload() from None
    return made


async def _parts(container: Container, head: Found, wanted: Sequence[tuple[int, str]]) -> list[Found]:
    """:raises S3Error: one of them did not come, or is another one."""
    found: dict[int, Found] = {}

    async def look(one: tuple[int, str]) -> None:
        part = await container.find(part_name(head.onode.name, one[0]))
        if part is not None and part.onode.etag == one[1]:
            found[one[0]] = part

    await for_each(wanted, look)
    if missing := [number for number, _ in wanted if number not in found]:
        raise S3Error("InvalidPart", f"Part {missing[0]} did not come, or has another ETag")
    return [found[number] for number, _ in wanted]


def joined(onodes: Sequence[Onode]) -> tuple[Extent, ...]:
    """The blocks of several, one behind the other."""
    made: list[Extent] = []
    for onode in onodes:
        for one in onode.extents:
            last = made[-1] if made else None
            if last and last.start + last.count == one.start and last.length == last.count * BLOCK_BYTES:
                made[-1] = Extent(last.start, last.count + one.count, last.length + one.length)
            else:
                made.append(one)
    return tuple(made)


async def abort(call: Call) -> None:
    """DELETE ?uploadId: the upload is over, and its space is free soon."""
    async with call.accounts.bucket(call.account, call.bucket) as bucket:
        head, _ = await head_of(bucket.container, call)
        if not await bucket.container.release(head):  # from now on the keeper takes its parts for orphans
            raise _no_upload()
        await bucket.index.refresh()
        for entry in await bucket.index.hidden(head.onode.name + b"/"):
            if (part := await bucket.container.find(entry.name)) is not None:
                await discard(bucket.container, part)
    await call.answer.whole(204)


async def list_parts(call: Call) -> None:
    """GET ?uploadId."""
    limit = limit_of(call, "max-parts")
    marker = limit_of(call, "part-number-marker", 0, PARTS_MAX)
    async with call.accounts.bucket(call.account, call.bucket) as bucket:
        head, _ = await head_of(bucket.container, call)
        await bucket.index.refresh()
        parts = [(int(part.name[-5:]), part) for part in await bucket.index.hidden(head.onode.name + b"/")]
    behind = [one for one in parts if one[0] > marker]
    shown = behind[:limit]
    rows: list[tuple[str, Value]] = [
        ("Part", [("PartNumber", number), ("LastModified", iso_date(part.modified)), ("ETag", f'"{part.etag}"'),
                  ("Size", part.size)])
        for number, part in shown
    ]  # fmt: skip
    result: list[tuple[str, Value]] = [
        ("Bucket", call.bucket), ("Key", call.key.decode()), ("UploadId", call.query["uploadId"]),
        ("StorageClass", "STANDARD"), ("PartNumberMarker", marker),
        ("NextPartNumberMarker", shown[-1][0] if shown else marker), ("MaxParts", limit),
        ("IsTruncated", len(behind) > len(shown)), *rows,
    ]  # fmt: skip
    await call.answer.whole(200, document("ListPartsResult", result), content_type="application/xml")


async def list_uploads(call: Call) -> None:
    """GET ?uploads of a bucket."""
    limit = limit_of(call, "max-uploads")
    prefix = call.query.get("prefix", "")
    marker = (call.query.get("key-marker", ""), call.query.get("upload-id-marker", ""))
    async with call.accounts.bucket(call.account, call.bucket) as bucket:
        uploads = [one for one in await _uploads(bucket) if one[0].startswith(prefix)]
    behind = [one for one in uploads if (one[0] > marker[0] if not marker[1] else one[:2] > marker)]
    shown = behind[:limit]
    rows: list[tuple[str, Value]] = [
        ("Upload", [("Key", key), ("UploadId", upload_id), ("StorageClass", "STANDARD"), ("Initiated", iso_date(when))])
        for key, upload_id, when in shown
    ]
    more = len(behind) > len(shown)
    following = [("NextKeyMarker", shown[-1][0]), ("NextUploadIdMarker", shown[-1][1])] if more and shown else []
    result: list[tuple[str, Value]] = [
        ("Bucket", call.bucket), ("KeyMarker", marker[0]), ("UploadIdMarker", marker[1]), ("Prefix", prefix),
        *following, ("MaxUploads", limit), ("IsTruncated", more), *rows,
    ]  # fmt: skip
    await call.answer.whole(200, document("ListMultipartUploadsResult", result), content_type="application/xml")


async def _uploads(bucket: Bucket) -> list[tuple[str, str, int]]:
    """(key, id, when it began) of all uploads in parts, in order."""
    await bucket.index.refresh()
    uploads = []
    for entry in await bucket.index.hidden(MULTIPART):
        if entry.name.count(b"/") == 1:
            found = await bucket.container.find(entry.name)
            found = await bucket.container.whole(found) if found else None
            if found is not None:
                about = json.loads(bytes(found.data[: found.onode.size]))
                uploads.append((str(about["key"]), entry.name.rpartition(b"/")[2].decode(), found.onode.modified))
    return sorted(uploads)


def limit_of(call: Call, name: str, default: int = 1000, most: int = 1000) -> int:
    """A number of the query.

    :raises S3Error: it is none.
    """
    text = call.query.get(name, "") or str(default)
    if not re.fullmatch("[0-9]{1,10}", text):
        raise S3Error("InvalidArgument", f"{name} must be a number from 0 to {most}")
    return min(int(text), most)
