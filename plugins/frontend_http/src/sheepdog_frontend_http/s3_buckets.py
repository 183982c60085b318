"""S3's requests for buckets, and for many objects at once."""

from __future__ import annotations

import re
from base64 import b64decode, urlsafe_b64encode
from typing import Final
from urllib.parse import quote

from sheepdog.api import SheepdogError
from sheepdog_frontend_http.accounts import BadName, NoAccount, NotEmpty
from sheepdog_frontend_http.index import listing
from sheepdog_frontend_http.s3_errors import S3Error
from sheepdog_frontend_http.s3_multipart import limit_of
from sheepdog_frontend_http.s3_objects import Call, iso_date, remove
from sheepdog_frontend_http.xmltext import Value, document, parse

XML: Final = "application/xml"
DELETES_MAX: Final = 1000

# What can be asked of a bucket or an object that has none of it. The rest is NotImplemented.
ABSENT: Final = {
    "policy": "NoSuchBucketPolicy",
    "lifecycle": "NoSuchLifecycleConfiguration",
    "cors": "NoSuchCORSConfiguration",
    "website": "NoSuchWebsiteConfiguration",
    "tagging": "NoSuchTagSet",
    "encryption": "ServerSideEncryptionConfigurationNotFoundError",
    "object-lock": "ObjectLockConfigurationNotFoundError",
}

MISSING: Final = (
    "logging", "notification", "replication", "requestPayment", "accelerate", "ownershipControls", "publicAccessBlock",
    "analytics", "inventory", "metrics",
)  # fmt: skip


async def list_all(call: Call) -> None:
    """GET /: the buckets of the user."""
    try:
        pages = await call.accounts.containers(call.account)
    except NoAccount:
        pages = []
    rows = [
        ("Bucket", [("Name", page.name.decode("utf-8", "replace")), ("CreationDate", iso_date(page.created * 10**9))])
        for page in pages
    ]
    owner = [("ID", call.account), ("DisplayName", call.identity.name)]
    result: list[tuple[str, Value]] = [("Owner", owner), ("Buckets", rows)]
    await call.answer.whole(200, document("ListAllMyBucketsResult", result), content_type=XML)


async def create(call: Call) -> None:
    """PUT of a bucket."""
    if not re.fullmatch(r"[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]", call.bucket) or ".." in call.bucket:
        raise S3Error("InvalidBucketName", "A bucket has 3 to 63 small letters, digits, dots and hyphens")
    if body := await call.request.document(64 * 1024):
        parse(body, "CreateBucketConfiguration")  # every place is as good as another
    if call.headers.get("x-amz-bucket-object-lock-enabled", "").lower() == "true":
        raise S3Error("NotImplemented", "Objects cannot be locked")
    try:
        made = await call.accounts.create_container(call.account, call.bucket)
    except NoAccount:
        await call.accounts.create_account(call.account)
        made = await call.accounts.create_container(call.account, call.bucket)
    except BadName as error:
        raise S3Error("InvalidBucketName", str(error)) from None
    if not made:
        raise S3Error("BucketAlreadyOwnedByYou", "The bucket exists already, and is yours")
    await call.answer.whole(200, b"", [("Location", f"/{call.bucket}")])


async def head(call: Call) -> None:
    """HEAD of a bucket."""
    async with call.accounts.bucket(call.account, call.bucket) as bucket:
        await bucket.container.page()
    await call.answer.whole(200, b"", [("x-amz-bucket-region", "us-east-1")])


async def delete(call: Call) -> None:
    """DELETE of a bucket."""
    try:
        await call.accounts.delete_container(call.account, call.bucket)
    except NotEmpty:
        raise S3Error("BucketNotEmpty", "The bucket you tried to delete is not empty") from None
    await call.answer.whole(204)


async def get(call: Call) -> None:
    """GET of a bucket: its objects, or something about it."""
    query = call.query
    for name, code in ABSENT.items():
        if name in query:
            await head_quietly(call)
            raise S3Error(code, f"The bucket has no {name}")
    if "location" in query:
        await head_quietly(call)
        await call.answer.whole(200, document("LocationConstraint", []), content_type=XML)
    elif "versioning" in query:
        await head_quietly(call)
        await call.answer.whole(200, document("VersioningConfiguration", []), content_type=XML)
    elif "acl" in query:
        await head_quietly(call)
        await acl(call)
    elif "versions" in query:
        await _list_versions(call)
    elif query.get("list-type") == "2":
        await _list(call, second=True)
    else:
        unknown = next((name for name in query if name in MISSING), None)
        if unknown:
            raise S3Error("NotImplemented", f"Buckets have no {unknown}")
        await _list(call, second=False)


async def head_quietly(call: Call) -> None:
    """The bucket is there."""
    async with call.accounts.bucket(call.account, call.bucket) as bucket:
        await bucket.container.page()


async def acl(call: Call) -> None:
    """Everything is the account's, and nobody else's."""
    owner = [("ID", call.account), ("DisplayName", call.identity.name)]
    text = document("AccessControlPolicy", [("Owner", owner), ("AccessControlList", [])])
    grant = (
        '<Grant><Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="CanonicalUser">'
        "<ID>owner</ID><DisplayName>owner</DisplayName></Grantee><Permission>FULL_CONTROL</Permission></Grant>"
    )
    text = text.replace(b"<AccessControlList></", f"<AccessControlList>{grant}</".encode())
    await call.answer.whole(200, text, content_type=XML)


async def _list(call: Call, *, second: bool) -> None:
    query = call.query
    limit = limit_of(call, "max-keys")
    prefix, delimiter = _bytes(query.get("prefix")), _bytes(query.get("delimiter"))
    if second:
        token = query.get("continuation-token")
        start = _bytes(query.get("start-after")) if token is None else _token(token)
    else:
        start = _bytes(query.get("marker"))
    encoded = _encoding(call)

    def shown(name: bytes) -> str:
        return quote(name, safe="/") if encoded else name.decode("utf-8", "replace")

    async with call.accounts.bucket(call.account, call.bucket) as bucket:
        await bucket.index.refresh()
        rows, more = await listing(bucket.index, prefix=prefix, delimiter=delimiter, start=start, limit=limit)
    contents: list[tuple[str, Value]] = []
    for row in rows:
        if row.entry is None:
            contents.append(("CommonPrefixes", [("Prefix", shown(row.name))]))
        elif row.entry.complete:
            entry = row.entry
            one: list[tuple[str, Value]] = [
                ("Key", shown(entry.name)), ("LastModified", iso_date(entry.modified)), ("ETag", f'"{entry.etag}"'),
                ("Size", entry.size), ("StorageClass", "STANDARD"),
            ]  # fmt: skip
            if not second or query.get("fetch-owner") == "true":
                one.append(("Owner", [("ID", call.account), ("DisplayName", call.account)]))
            contents.append(("Contents", one))
    result: list[tuple[str, Value]] = [
        ("Name", call.bucket), ("Prefix", shown(prefix)), ("MaxKeys", limit), ("IsTruncated", more and limit > 0),
    ]  # fmt: skip
    if delimiter:
        result.append(("Delimiter", shown(delimiter)))
    if encoded:
        result.append(("EncodingType", "url"))
    if second:
        result.append(("KeyCount", len(contents)))
        result += [("StartAfter", shown(_bytes(query["start-after"])))] if "start-after" in query else []
        result += [("ContinuationToken", query["continuation-token"])] if "continuation-token" in query else []
        if more and rows:
            result.append(("NextContinuationToken", urlsafe_b64encode(rows[-1].name).decode()))
    else:
        result.append(("Marker", shown(start)))
        if more and rows:
            result.append(("NextMarker", shown(rows[-1].name)))
    await call.answer.whole(200, document("ListBucketResult", [*result, *contents]), content_type=XML)


async def _list_versions(call: Call) -> None:
    """Each object has one version, which is the latest."""
    limit = limit_of(call, "max-keys")
    prefix, delimiter = _bytes(call.query.get("prefix")), _bytes(call.query.get("delimiter"))
    start = _bytes(call.query.get("key-marker"))
    encoded = _encoding(call)

    def shown(name: bytes) -> str:
        return quote(name, safe="/") if encoded else name.decode("utf-8", "replace")

    async with call.accounts.bucket(call.account, call.bucket) as bucket:
        await bucket.index.refresh()
        rows, more = await listing(bucket.index, prefix=prefix, delimiter=delimiter, start=start, limit=limit)
    result: list[tuple[str, Value]] = [
        ("Name", call.bucket), ("Prefix", shown(prefix)), ("KeyMarker", shown(start)), ("MaxKeys", limit),
        ("IsTruncated", more and limit > 0),
    ]  # fmt: skip
    if encoded:
        result.append(("EncodingType", "url"))
    if more and rows:
        result += [("NextKeyMarker", shown(rows[-1].name)), ("NextVersionIdMarker", "null")]
    for row in rows:
        if row.entry is None:
            result.append(("CommonPrefixes", [("Prefix", shown(row.name))]))
        elif row.entry.complete:
            entry = row.entry
            result.append(("Version", [
                ("Key", shown(entry.name)), ("VersionId", "null"), ("IsLatest", True),
                ("LastModified", iso_date(entry.modified)), ("ETag", f'"{entry.etag}"'), ("Size", entry.size),
                ("StorageClass", "STANDARD"), ("Owner", [("ID", call.account), ("DisplayName", call.account)]),
            ]))  # fmt: skip
    await call.answer.whole(200, document("ListVersionsResult", result), content_type=XML)


def _encoding(call: Call) -> bool:
    kind = call.query.get("encoding-type", "")
    if kind not in ("", "url"):
        raise S3Error("InvalidArgument", "The only encoding-type is url")
    return bool(kind)


def _bytes(text: str | None) -> bytes:
    return (text or "").encode("utf-8", "surrogatepass")


def _token(text: str) -> bytes:
    try:
        return b64decode(text.encode(), altchars=b"-_", validate=True)
    except ValueError:
        raise S3Error("InvalidArgument", "The continuation token is not one of ours") from None


async def delete_many(call: Call) -> None:
    """POST ?delete."""
    root = parse(await call.request.document(), "Delete")
    objects = [(one.findtext("Key"), one.findtext("VersionId", "null")) for one in root.iter("Object")]
    if not 0 < len(objects) <= DELETES_MAX:
        raise S3Error("MalformedXML", f"1 to {DELETES_MAX} objects can be deleted at once")
    quiet = root.findtext("Quiet", "").strip().lower() == "true"
    rows: list[tuple[str, Value]] = []
    async with call.accounts.bucket(call.account, call.bucket) as bucket:
        for key, version in objects:
            name = key or ""
            try:
                if version not in ("null", ""):
                    raise S3Error("NoSuchVersion", "Buckets keep no versions")
                await remove(bucket, name.encode(), {})
            except S3Error as error:
                rows.append(("Error", [("Key", name), ("Code", error.code), ("Message", str(error))]))
            except (SheepdogError, TimeoutError):
                rows.append(("Error", [("Key", name), ("Code", "InternalError"), ("Message", "Try again")]))
            else:
                if not quiet:
                    rows.append(("Deleted", [("Key", name)]))
    await call.answer.whole(200, document("DeleteResult", rows), content_type=XML)
