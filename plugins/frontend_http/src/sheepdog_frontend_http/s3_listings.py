"""S3's listings: of buckets, of objects in three forms, and of multipart uploads."""

from __future__ import annotations

from base64 import b64decode, urlsafe_b64encode
from urllib.parse import quote

from sheepdog_frontend_http.accounts import NoAccount
from sheepdog_frontend_http.index import listing
from sheepdog_frontend_http.s3_call import Call, check_version, iso_date
from sheepdog_frontend_http.s3_errors import S3Error
from sheepdog_frontend_http.s3_multipart import Multipart, uploads_of
from sheepdog_frontend_http.stored_index import Entry
from sheepdog_frontend_http.xmltext import Value

BUCKETS_MAX = 10_000  # in one page

Elements = list[tuple[str, Value]]


async def buckets(call: Call) -> None:
    """ListBuckets."""
    limit = call.number("max-buckets", BUCKETS_MAX, BUCKETS_MAX)
    if not limit:
        raise S3Error("InvalidArgument", f"max-buckets must be a number from 1 to {BUCKETS_MAX}")
    prefix, start = _name(call, "prefix"), _token(call)
    try:
        pages = await call.accounts.containers(call.account)
    except NoAccount:
        pages = []
    pages = [page for page in pages if page.name > start and page.name.startswith(prefix)]
    rows = [
        ("Bucket", [("Name", page.name.decode("utf-8", "replace")), ("CreationDate", iso_date(page.created * 10**9))])
        for page in pages[:limit]
    ]
    result: Elements = [("Owner", [("ID", call.account), ("DisplayName", call.identity.name)]), ("Buckets", rows)]
    if len(pages) > limit:
        result.append(("ContinuationToken", urlsafe_b64encode(pages[limit - 1].name).decode()))
    await call.reply("ListAllMyBucketsResult", [*result, *_echo(call, prefix="Prefix")])


async def objects(call: Call) -> None:
    """ListObjects."""
    start = _name(call, "marker")
    about, entries, prefixes, last = await _page(call, start)
    about += [("Marker", _shown(call, start)), *([("NextMarker", _shown(call, last))] if last else [])]
    rows: Elements = [("Contents", [*_described(call, entry), ("Owner", call.owner)]) for entry in entries]
    await call.reply("ListBucketResult", [*about, *rows, *prefixes])


async def objects_v2(call: Call) -> None:
    """ListObjectsV2."""
    if call.query["list-type"] != "2":
        raise S3Error("InvalidArgument", "list-type must be 2")
    about, entries, prefixes, last = await _page(call, _token(call) or _name(call, "start-after"))
    about += [("KeyCount", len(entries) + len(prefixes)), *_echo(call, start_after="StartAfter")]
    if "continuation-token" in call.query:
        about.append(("ContinuationToken", call.query["continuation-token"]))
    if last:
        about.append(("NextContinuationToken", urlsafe_b64encode(last).decode()))
    owner: Elements = [("Owner", call.owner)] if call.query.get("fetch-owner", "").lower() == "true" else []
    rows: Elements = [("Contents", [*_described(call, entry), *owner]) for entry in entries]
    await call.reply("ListBucketResult", [*about, *rows, *prefixes])


async def versions(call: Call) -> None:
    """ListObjectVersions: each object has one version, which is the latest."""
    check_version(call.query.get("version-id-marker"))
    start = _name(call, "key-marker")
    about, entries, prefixes, last = await _page(call, start)
    about.append(("KeyMarker", _shown(call, start)))
    if last:
        about += [("NextKeyMarker", _shown(call, last)), ("NextVersionIdMarker", "null")]
    latest: Elements = [("VersionId", "null"), ("IsLatest", True), ("Owner", call.owner)]
    rows: Elements = [("Version", [*_described(call, entry), *latest]) for entry in entries]
    await call.reply("ListVersionsResult", [*about, *rows, *prefixes])


async def _page(call: Call, start: bytes) -> tuple[Elements, list[Entry], Elements, bytes]:
    """The elements that all listings share, the objects, the common prefixes, and the last name if more follow."""
    limit, prefix, encoding = call.number("max-keys"), _name(call, "prefix"), _encoding(call)
    async with call.open() as bucket:
        await bucket.index.refresh()
        rows, more = await listing(
            bucket.index, prefix=prefix, delimiter=_name(call, "delimiter"), start=start, limit=limit
        )
    last = rows[-1].name if more and rows else b""
    about: Elements = [
        ("Name", call.bucket), ("Prefix", _shown(call, prefix)), ("MaxKeys", limit), ("IsTruncated", bool(last)),
        *(_echo(call, delimiter="Delimiter") if call.query.get("delimiter") else []), *encoding,
    ]  # fmt: skip
    prefixes: Elements = [("CommonPrefixes", [("Prefix", _shown(call, row.name))]) for row in rows if not row.entry]
    return about, [row.entry for row in rows if row.entry and row.entry.complete], prefixes, last


def _described(call: Call, entry: Entry) -> Elements:
    return [
        ("Key", _shown(call, entry.name)), ("LastModified", iso_date(entry.modified)), ("ETag", f'"{entry.etag}"'),
        ("Size", entry.size), ("StorageClass", "STANDARD"),
    ]  # fmt: skip


async def uploads(call: Call) -> None:
    """ListMultipartUploads."""
    limit, encoding = call.number("max-uploads"), _encoding(call)
    prefix, delimiter, key, upload_id = (
        call.query.get(name, "") for name in ("prefix", "delimiter", "key-marker", "upload-id-marker")
    )
    found: dict[tuple[str, str], Multipart | None] = {}  # None for a common prefix
    async with call.open() as bucket:
        for upload in await uploads_of(bucket):
            cut = upload.key.find(delimiter, len(prefix)) if delimiter else -1
            position = (upload.key, upload.id) if cut < 0 else (upload.key[: cut + len(delimiter)], "")
            if upload.key.startswith(prefix) and (
                position > (key, upload_id) if key and upload_id else position[0] > key
            ):
                found[position] = upload if cut < 0 else None
    shown = list(found.items())[:limit]
    result: Elements = [
        ("Bucket", call.bucket), ("KeyMarker", _shown(call, key.encode())), ("UploadIdMarker", upload_id),
        ("Prefix", _shown(call, prefix.encode())), *_echo(call, delimiter="Delimiter"), *encoding,
        ("MaxUploads", limit), ("IsTruncated", len(found) > limit > 0),
    ]  # fmt: skip
    if len(found) > limit > 0:
        last_key, last_id = shown[-1][0]
        result += [("NextKeyMarker", _shown(call, last_key.encode())), ("NextUploadIdMarker", last_id)]
    for (name, _), one in shown:
        if one is None:
            result.append(("CommonPrefixes", [("Prefix", _shown(call, name.encode()))]))
        else:
            result.append(("Upload", [
                ("Key", _shown(call, name.encode())), ("UploadId", one.id), ("Initiator", call.owner),
                ("Owner", call.owner), ("StorageClass", "STANDARD"), ("Initiated", iso_date(one.head.onode.modified)),
                *one.checksum_elements,
            ]))  # fmt: skip
    await call.reply("ListMultipartUploadsResult", result)


def _name(call: Call, parameter: str) -> bytes:
    return call.query.get(parameter, "").encode("utf-8", "surrogatepass")


def _shown(call: Call, name: bytes) -> str:
    """A name in the encoding that the client has asked for."""
    return quote(name, safe="/") if call.query.get("encoding-type") else name.decode("utf-8", "replace")


def _echo(call: Call, **elements: str) -> Elements:
    """Parameters that the answer repeats if they were given."""
    names = {parameter.replace("_", "-"): element for parameter, element in elements.items()}
    return [(element, _shown(call, _name(call, name))) for name, element in names.items() if name in call.query]


def _encoding(call: Call) -> Elements:
    kind = call.query.get("encoding-type", "")
    if kind not in ("", "url"):
        raise S3Error("InvalidArgument", "The only encoding-type is url")
    return [("EncodingType", kind)] if kind else []


def _token(call: Call) -> bytes:
    try:
        return b64decode(call.query.get("continuation-token", "").encode(), altchars=b"-_", validate=True)
    except ValueError:
        raise S3Error("InvalidArgument", "The continuation token is not valid") from None
