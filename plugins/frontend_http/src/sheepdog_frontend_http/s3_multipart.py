"""S3's multipart uploads. Each part is stored as it arrives, and the object takes over their blocks without a copy.

An upload is a hidden onode (``hidden.MULTIPART``) whose data names its object. Its parts are hidden onodes whose names
begin with the upload's. They can arrive through any sheep, in any order, and more than once.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from hashlib import md5
from itertools import groupby, pairwise
from typing import Final
from xml.etree.ElementTree import Element

from anyio.lowlevel import checkpoint

from sheepdog.api import Buffer
from sheepdog_frontend_http import checksums, s3_copy
from sheepdog_frontend_http.accounts import Bucket
from sheepdog_frontend_http.conditions import check_write
from sheepdog_frontend_http.container import Changed, Container, Found
from sheepdog_frontend_http.hidden import MULTIPART, part_name, upload_of
from sheepdog_frontend_http.layout import BLOCK_BYTES, EXTENTS_MAX, Extent, Onode
from sheepdog_frontend_http.reader import Vanished, feed
from sheepdog_frontend_http.s3_call import Call, iso_date
from sheepdog_frontend_http.s3_errors import S3Error
from sheepdog_frontend_http.s3_metadata import Metadata, metadata_of, updated
from sheepdog_frontend_http.s3_objects import PARTS_MAX, part_number
from sheepdog_frontend_http.tasks import for_each
from sheepdog_frontend_http.upload import Content, discard, received
from sheepdog_frontend_http.xmltext import Value, only

PART_BYTES_MIN: Final = 5 * 1024 * 1024  # except for the last part
ATTEMPTS_MAX: Final = 3  # to complete an upload whose parts are being replaced
CHECKSUM_ELEMENTS: Final = {f"Checksum{kind.upper()}": kind for kind in checksums.KINDS}


@dataclass(frozen=True, slots=True)
class Multipart:
    """An upload that has begun.

    :param kind: of the checksum that the object will have, empty for none; ``type_`` says how it is computed.
    """

    head: Found
    key: str
    metadata: Metadata
    kind: str
    type_: str

    @property
    def id(self) -> str:
        """The upload id that clients use."""
        return self.head.onode.name.removeprefix(MULTIPART).decode()

    @property
    def checksum_elements(self) -> list[tuple[str, Value]]:
        """What listings say of its checksum."""
        return [("ChecksumAlgorithm", self.kind.upper()), ("ChecksumType", self.type_)] if self.kind else []

    @classmethod
    async def load(cls, container: Container, name: bytes) -> Multipart | None:
        """The upload with that hidden onode, if it still exists."""
        head = await container.load(name)
        if head is None:
            return None
        about = json.loads(bytes(head.data[: head.onode.size]))
        return cls(head, about["key"], about["metadata"], *about.get("checksum", ("", "")))


@dataclass(frozen=True, slots=True)
class Listed:
    """A part as CompleteMultipartUpload lists it."""

    number: int
    etag: str
    sums: Mapping[str, str] = field(default_factory=dict)


def _no_upload() -> S3Error:
    return S3Error("NoSuchUpload", "The specified upload does not exist: it may have been completed or aborted")


async def _upload(container: Container, call: Call) -> Multipart:
    """The upload that the request names.

    :raises S3Error: there is none for that object.
    """
    upload_id = call.query["uploadId"]
    valid = re.fullmatch("[0-9a-f]{16}", upload_id)
    upload = await Multipart.load(container, MULTIPART + upload_id.encode()) if valid else None
    if upload is None or upload.key.encode() != call.key:
        raise _no_upload()
    return upload


async def uploads_of(bucket: Bucket) -> list[Multipart]:
    """All uploads of the bucket, by key and id."""
    await bucket.index.refresh()
    uploads: list[Multipart] = []

    async def load(name: bytes) -> None:
        if (upload := await Multipart.load(bucket.container, name)) is not None:
            uploads.append(upload)

    await for_each(
        [entry.name for entry in await bucket.index.hidden(MULTIPART) if upload_of(entry.name) == entry.name], load
    )
    return sorted(uploads, key=lambda upload: (upload.key, upload.id))


async def begin(call: Call) -> None:
    """CreateMultipartUpload."""
    metadata = metadata_of(call.headers)
    about: dict[str, object] = {"key": call.key.decode(), "metadata": metadata}
    shown, sums = [], {}
    type_ = call.headers.get("x-amz-checksum-type", "")
    if algorithm := call.headers.get("x-amz-checksum-algorithm"):
        kind = checksums.kind_of(algorithm)
        type_ = checksums.type_for(kind, type_)
        about["checksum"] = (kind, type_)
        shown = [("x-amz-checksum-algorithm", kind.upper()), ("x-amz-checksum-type", type_)]
        sums = {kind: "=" * 50}
    elif type_:
        raise S3Error("InvalidRequest", "x-amz-checksum-type needs x-amz-checksum-algorithm")
    updated(metadata, upload="0" * 16, sums=sums)  # refused now rather than after all parts
    async with call.open() as bucket:
        container = bucket.container
        upload_id = f"{container.new_number():016x}"
        data = json.dumps(about).encode()
        now = container.now()
        made = Onode(MULTIPART + upload_id.encode(), len(data), now // 10**9, now, complete=False)
        await container.change(made.name, lambda old: (made, data))
    result = [("Bucket", call.bucket), ("Key", call.key.decode()), ("UploadId", upload_id)]
    await call.reply("InitiateMultipartUploadResult", result, shown)


async def put_part(call: Call) -> None:
    """UploadPart."""
    number = part_number(call)
    payload = call.payload()
    async with call.open() as bucket:
        container = bucket.container
        upload = await _upload(container, call)
        if upload.kind:
            payload.compute(upload.kind)
        data = payload.data()
        async with received(container, data, payload.digests, inline=False, expected=payload.length) as content:
            sums = payload.verify()
            made = await _commit_part(container, upload, number, content, sums)
    await call.answer.whole(200, b"", [("ETag", f'"{made.etag}"'), *checksums.as_headers(sums, typed=False)])


async def copy_part(call: Call) -> None:
    """UploadPartCopy."""
    number = part_number(call)
    async with call.open() as bucket:
        container = bucket.container
        upload = await _upload(container, call)
        async with s3_copy.source(call) as (other, found):
            span, kinds = s3_copy.source_range(call, found.onode.size), [upload.kind] if upload.kind else []
            async with s3_copy.copied(other, found, span, container, kinds, inline=False) as (content, sums):
                made = await _commit_part(container, upload, number, content, sums)
    result = [("LastModified", iso_date(made.modified)), ("ETag", f'"{made.etag}"')]
    await call.reply("CopyPartResult", [*result, *checksums.as_elements(sums, typed=False)])


async def _commit_part(
    container: Container, upload: Multipart, number: int, content: Content, sums: Mapping[str, str]
) -> Onode:
    made = content.onode(container, part_name(upload.head.onode.name, number), metadata=updated({}, sums=sums))
    try:
        await container.change(made.name, lambda old: (made, b""), sources=content.sources, needs=[upload.head])
    except Changed:
        if await container.find(upload.head.onode.name) is None:
            raise _no_upload() from None
        raise
    return made


# ---- completing


async def complete(call: Call) -> None:
    """CompleteMultipartUpload: joins the parts into one object, and ends the upload."""
    root = only(await call.document("CompleteMultipartUpload", own_checksums=False), "Part")
    if not 0 < len(root) <= PARTS_MAX:
        raise S3Error("MalformedXML", f"An upload must be completed with 1 to {PARTS_MAX} parts")
    wanted: list[Listed] = []
    for at in range(0, len(root), 1000):
        wanted += map(_listed, root[at : at + 1000])
        await checkpoint()
    if any(one.number >= following.number for one, following in pairwise(wanted)):
        raise S3Error("InvalidPartOrder", "The parts must be listed in ascending order")
    made = None
    async with call.open() as bucket:
        for _ in range(ATTEMPTS_MAX - 1):
            with suppress(Changed, Vanished):  # the next attempt reports what happened to the upload or the part
                made = await _complete(call, bucket.container, wanted)
                break
        made = made or await _complete(call, bucket.container, wanted)
    scheme, host = call.request.scheme, call.headers.get("host", "")
    result = [
        ("Location", f"{scheme}://{host}{call.request.path.decode('latin-1')}"), ("Bucket", call.bucket),
        ("Key", call.key.decode()), ("ETag", f'"{made.etag}"'), *checksums.as_elements(made.metadata.get("sums", {})),
    ]  # fmt: skip
    await call.reply("CompleteMultipartUploadResult", result)


def _listed(part: Element) -> Listed:
    number = only(part, "PartNumber", "ETag", *CHECKSUM_ELEMENTS).findtext("PartNumber", "").strip()
    if not re.fullmatch("[0-9]{1,5}", number):
        raise S3Error("MalformedXML", "A part has no number")
    sums = {kind: text for name, kind in CHECKSUM_ELEMENTS.items() if (text := part.findtext(name, "").strip())}
    return Listed(int(number), part.findtext("ETag", "").strip().strip('"'), sums)


async def _complete(call: Call, container: Container, wanted: Sequence[Listed]) -> Onode:
    try:
        upload = await _upload(container, call)
    except S3Error:
        # A client that got no response repeats its request.
        there = await container.find(call.key)
        if there is None or there.onode.metadata.get("upload") != call.query["uploadId"]:
            raise
        if there.onode.md5 != _md5_of([one.etag for one in wanted]):
            raise
        _check_whole(call, there.onode)
        return there.onode
    parts = await _parts(container, upload, wanted)
    if any(part.onode.size < PART_BYTES_MIN for part in parts[:-1]):
        raise S3Error("EntityTooSmall", f"Every part but the last one must have at least {PART_BYTES_MIN} bytes")
    extents = joined([part.onode for part in parts])
    if len(extents) > EXTENTS_MAX:
        raise S3Error("EntityTooLarge", "The object would have too many extents")
    sizes = [part.onode.size for part in parts]
    runs = [(size, len(list(same))) for size, same in groupby(sizes)]
    sums = await _whole_sums(call, container, upload, parts)
    now = container.now()
    made = Onode(
        call.key, sum(sizes), now // 10**9, now, container.data.vid, extents, inline=not extents,
        md5=_md5_of([one.etag for one in wanted]), parts=len(parts),
        metadata=updated(upload.metadata, upload=upload.id, sums=sums, parts=runs),
    )  # fmt: skip
    _check_whole(call, made)

    def decide(old: Found | None) -> tuple[Onode, Buffer]:
        check_write(call.headers, old)
        return made, b""

    await container.change(call.key, decide, sources=[upload.head, *parts])
    return made


def _md5_of(etags: Sequence[str]) -> bytes:
    """The MD5 of an object whose parts have these ETags; empty if they are not hexadecimal."""
    try:
        return md5(bytes.fromhex("".join(etags)), usedforsecurity=False).digest()
    except ValueError:
        return b""


async def _parts(container: Container, upload: Multipart, wanted: Sequence[Listed]) -> list[Found]:
    """:raises S3Error: a listed part is missing, or has another ETag or checksum."""
    found: dict[int, Found] = {}

    async def inspect(listed: Listed) -> None:
        part = await container.find(part_name(upload.head.onode.name, listed.number))
        if part is None or part.onode.etag != listed.etag:
            if await container.find(upload.head.onode.name) is None:
                raise Changed("the upload has ended meanwhile")
            raise S3Error("InvalidPart", f"Part {listed.number} was not uploaded, or has another ETag")
        for kind, value in listed.sums.items():
            if await _sum_of(container, part, kind) != value:
                raise S3Error("InvalidPart", f"Part {listed.number} has another {kind.upper()}")
        found[listed.number] = part

    await for_each(wanted, inspect)
    return [found[listed.number] for listed in wanted]


async def _sum_of(container: Container, part: Found, kind: str) -> str:
    """A checksum of a part. One that was not computed when the part came is computed from its blocks, once."""
    sums: dict[str, str] = part.onode.metadata.setdefault("sums", {})
    if kind not in sums:
        one = checksums.checksum(kind)

        async def update(data: Buffer) -> None:
            await container.services.executor.run(partial(one.update, data))

        await feed(container, part, 0, part.onode.size, update)
        sums |= checksums.encoded({kind: one})
    return sums[kind]


async def _whole_sums(call: Call, container: Container, upload: Multipart, parts: Sequence[Found]) -> dict[str, str]:
    """The checksums of the object: the one that the upload began with, and those that the request states."""
    type_ = call.headers.get("x-amz-checksum-type", "").upper()
    if type_ and upload.type_ and type_ != upload.type_:
        raise S3Error("BadDigest", f"The upload was created with the checksum type {upload.type_}")
    types = {upload.kind: upload.type_} if upload.kind else {}
    for kind in checksums.KINDS:
        if (stated := call.headers.get(checksums.PREFIX + kind)) is not None and kind not in types:
            guess = checksums.FULL_OBJECT if kind in checksums.CRCS and "-" not in stated else ""
            types[kind] = checksums.type_for(kind, type_ or guess)
    sums = {}
    for kind, how in types.items():
        values = [(await _sum_of(container, part, kind), part.onode.size) for part in parts]
        sums[kind] = checksums.of_parts(kind, how, values)
    return sums


def _check_whole(call: Call, onode: Onode) -> None:
    """:raises S3Error: the object does not have the size or a checksum that the request states."""
    size = call.headers.get("x-amz-mp-object-size")
    if size is not None and size != str(onode.size):
        raise S3Error("InvalidRequest", f"x-amz-mp-object-size is {size}, and the parts have {onode.size} bytes")
    for kind in checksums.KINDS:
        stated, value = call.headers.get(checksums.PREFIX + kind), onode.metadata.get("sums", {}).get(kind, "")
        if stated is not None and stated not in (value, value.partition("-")[0]):
            raise S3Error("BadDigest", f"The parts do not have the {kind.upper()} that the request states")


def joined(onodes: Sequence[Onode]) -> tuple[Extent, ...]:
    """Concatenates the extents of several onodes."""
    made: list[Extent] = []
    for onode in onodes:
        for one in onode.extents:
            last = made[-1] if made else None
            if last and last.start + last.count == one.start and last.length == last.count * BLOCK_BYTES:
                made[-1] = Extent(last.start, last.count + one.count, last.length + one.length)
            else:
                made.append(one)
    return tuple(made)


# ---- aborting and listing


async def abort(call: Call) -> None:
    """AbortMultipartUpload: ends the upload and frees its parts."""
    async with call.open() as bucket:
        upload = await _upload(bucket.container, call)
        if not await bucket.container.release(upload.head):  # the collector now treats its parts as orphans
            raise _no_upload()
        await bucket.index.refresh()
        for entry in await bucket.index.hidden(upload.head.onode.name + b"/"):
            if (part := await bucket.container.find(entry.name)) is not None:
                await discard(bucket.container, part)
    await call.answer.whole(204)


async def list_parts(call: Call) -> None:
    """ListParts."""
    limit, marker = call.number("max-parts"), call.number("part-number-marker", 0, PARTS_MAX)
    parts: dict[int, Onode] = {}

    async def read(name: bytes) -> None:
        if (part := await bucket.container.find(name)) is not None:
            parts[int(name[-5:])] = part.onode

    async with call.open() as bucket:
        upload = await _upload(bucket.container, call)
        await bucket.index.refresh()
        entries = await bucket.index.hidden(upload.head.onode.name + b"/")
        names = [entry.name for entry in entries if int(entry.name[-5:]) > marker]
        await for_each(names[:limit], read)
    rows: list[tuple[str, Value]] = [
        ("Part", [("PartNumber", number), ("LastModified", iso_date(part.modified)), ("ETag", f'"{part.etag}"'),
                  ("Size", part.size), *checksums.as_elements(part.metadata.get("sums", {}), typed=False)])
        for number, part in sorted(parts.items())
    ]  # fmt: skip
    result: list[tuple[str, Value]] = [
        ("Bucket", call.bucket), ("Key", upload.key), ("UploadId", upload.id), ("Initiator", call.owner),
        ("Owner", call.owner), ("StorageClass", "STANDARD"), ("PartNumberMarker", marker),
        ("NextPartNumberMarker", max(parts, default=marker)), ("MaxParts", limit),
        ("IsTruncated", len(names) > limit > 0), *upload.checksum_elements, *rows,
    ]  # fmt: skip
    await call.reply("ListPartsResult", result)
