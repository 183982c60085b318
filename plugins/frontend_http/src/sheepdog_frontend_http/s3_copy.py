"""S3's copies: of a whole object, of its data under other metadata, and of a range as a part."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from dataclasses import replace
from urllib.parse import parse_qsl, unquote_to_bytes

from sheepdog.api import Buffer
from sheepdog_frontend_http import checksums
from sheepdog_frontend_http.conditions import check_read, check_write
from sheepdog_frontend_http.container import Container, Found
from sheepdog_frontend_http.layout import Onode
from sheepdog_frontend_http.reader import feed
from sheepdog_frontend_http.s3_call import Call, check_key, check_version, iso_date, present
from sheepdog_frontend_http.s3_errors import S3Error
from sheepdog_frontend_http.s3_metadata import Metadata, metadata_of, updated
from sheepdog_frontend_http.s3_objects import commit
from sheepdog_frontend_http.upload import Content, uploading


async def copy(call: Call) -> None:
    """CopyObject."""
    algorithm = call.headers.get("x-amz-checksum-algorithm")
    itself = _source_name(call) == (call.bucket, call.key)
    if itself and not (_replaces(call, "metadata") or algorithm or "x-amz-storage-class" in call.headers):
        raise S3Error("InvalidRequest", "An object can be copied onto itself only with other metadata (REPLACE)")
    async with call.open() as bucket:
        container = bucket.container
        if itself and not algorithm:
            made = await _amend(call, container)
        else:
            async with source(call) as (other, found):
                metadata = _metadata(call, found.onode)
                kinds = [checksums.kind_of(algorithm)] if algorithm else found.onode.metadata.get("sums", {})
                async with copied(other, found, (0, found.onode.size), container, kinds) as (content, sums):
                    metadata = updated(metadata, sums=sums, upload=None, parts=None)
                    made = await commit(call, container, content, metadata)
    result = [("LastModified", iso_date(made.modified)), ("ETag", f'"{made.etag}"')]
    await call.reply("CopyObjectResult", [*result, *checksums.as_elements(made.metadata.get("sums", {}))])


async def _amend(call: Call, container: Container) -> Onode:
    """Replaces the metadata of the object, and keeps its blocks."""

    def decide(old: Found | None) -> tuple[Onode, Buffer]:
        old = present(old)
        check_read(call.headers, old.onode, "x-amz-copy-source-")
        check_write(call.headers, old)
        made = replace(old.onode, modified=container.now(), metadata=_metadata(call, old.onode))
        return made, old.data[: old.onode.size]

    return present(await container.change(call.key, decide, whole=True)).onode


def _metadata(call: Call, original: Onode) -> Metadata:
    """The metadata of a copy that has the very blocks of its original."""
    given, kept = metadata_of(call.headers), original.metadata
    tags = (given if _replaces(call, "tagging") else kept).get("tags")
    chosen = given if _replaces(call, "metadata") else kept
    return updated(chosen, tags=tags, sums=kept.get("sums"), parts=kept.get("parts"))


def _replaces(call: Call, what: str) -> bool:
    directive = call.headers.get(f"x-amz-{what}-directive", "COPY").upper()
    if directive not in ("COPY", "REPLACE"):
        raise S3Error("InvalidArgument", f"x-amz-{what}-directive must be COPY or REPLACE")
    return directive == "REPLACE"


def _source_name(call: Call) -> tuple[str, bytes]:
    """(bucket, key) that x-amz-copy-source names."""
    path, _, query = call.headers["x-amz-copy-source"].partition("?")
    check_version(dict(parse_qsl(query)).get("versionId"))
    bucket, _, key = unquote_to_bytes(path).lstrip(b"/").partition(b"/")
    if not bucket or not key:
        raise S3Error("InvalidArgument", "x-amz-copy-source must be BUCKET/KEY")
    check_key(key)
    return bucket.decode("utf-8", "replace"), key


@asynccontextmanager
async def source(call: Call) -> AsyncIterator[tuple[Container, Found]]:
    """Yields the source of a copy after checking the request's conditions. Its data stays during the block."""
    name, key = _source_name(call)
    async with call.accounts.bucket(call.account, name) as bucket:
        found = present(await bucket.container.load(key))
        with bucket.container.reads(found.onode):
            check_read(call.headers, found.onode, "x-amz-copy-source-")
            yield bucket.container, found


def source_range(call: Call, size: int) -> tuple[int, int]:
    """(first byte, length) of what is copied from a source of that size."""
    text = call.headers.get("x-amz-copy-source-range")
    if text is None:
        return 0, size
    match = re.fullmatch("bytes=([0-9]{1,19})-([0-9]{1,19})", text)
    if match is None or int(match[1]) > int(match[2]):
        raise S3Error("InvalidArgument", "x-amz-copy-source-range must be bytes=FIRST-LAST")
    if int(match[2]) >= size:
        raise S3Error("InvalidRange", f"x-amz-copy-source-range ends beyond the source, which has {size} bytes")
    return int(match[1]), int(match[2]) - int(match[1]) + 1


@asynccontextmanager
async def copied(
    other: Container,
    found: Found,
    span: tuple[int, int],
    container: Container,
    kinds: Iterable[str],
    *,
    inline: bool = True,
) -> AsyncIterator[tuple[Content, dict[str, str]]]:
    """A range of an object of ``other`` as content for ``container``, with its checksums of these kinds."""
    sums = {kind: checksums.checksum(kind) for kind in kinds}
    async with uploading(container, list(sums.values()), inline=inline, expected=span[1]) as upload:
        await feed(other, found, *span, upload.write)
        content = await upload.finish()
        yield content, checksums.encoded(sums)
