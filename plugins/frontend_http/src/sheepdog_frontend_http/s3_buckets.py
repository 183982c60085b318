"""S3's requests that create, delete and describe a bucket."""

from __future__ import annotations

import re

from sheepdog_frontend_http.accounts import BadName, NoAccount, NotEmpty
from sheepdog_frontend_http.s3_call import XML, Call, present
from sheepdog_frontend_http.s3_errors import S3Error
from sheepdog_frontend_http.xmltext import document, element, only, parse


async def create(call: Call) -> None:
    """CreateBucket."""
    name = call.bucket
    if not re.fullmatch(r"[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]", name) or re.search(r"\.[.-]|-\.|^(\d+\.){3}\d+$", name):
        rule = (
            "A bucket name must have 3 to 63 lowercase letters, digits, dots and hyphens, like a host name, and "
            "must not be an IP address"
        )
        raise S3Error("InvalidBucketName", rule)
    if body := await call.payload().whole(64 * 1024):
        only(parse(body, "CreateBucketConfiguration"), "LocationConstraint")  # every region is this cluster
    try:
        try:
            made = await call.accounts.create_container(call.account, name)
        except NoAccount:
            await call.accounts.create_account(call.account)
            made = await call.accounts.create_container(call.account, name)
    except BadName as error:
        raise S3Error("InvalidBucketName", str(error)) from None
    if not made:
        raise S3Error("BucketAlreadyOwnedByYou", "The bucket exists already, and is yours")
    await call.answer.whole(200, b"", [("Location", f"/{name}")])


async def delete(call: Call) -> None:
    """DeleteBucket."""
    try:
        await call.accounts.delete_container(call.account, call.bucket)
    except NotEmpty:
        raise S3Error("BucketNotEmpty", "The bucket you tried to delete is not empty") from None
    await call.answer.whole(204)


async def _check(call: Call) -> None:
    """Checks that the bucket exists, and the object too if the request names one."""
    async with call.open() as bucket:
        if call.key:
            present(await bucket.container.find(call.key))
        else:
            await bucket.container.page()


async def head(call: Call) -> None:
    """HeadBucket."""
    await _check(call)
    await call.answer.whole(200, b"", [("x-amz-bucket-region", "us-east-1")])


async def empty(name: str, call: Call) -> None:
    """Answers with an empty document, which says that a feature is off."""
    await _check(call)
    await call.reply(name, [])


async def absent(code: str, what: str, call: Call) -> None:
    """Refuses the request for a configuration that no bucket has."""
    await _check(call)
    raise S3Error(code, f"The bucket has no {what}")


async def get_record(record: bytes, code: str, what: str, call: Call) -> None:
    """Answers with the configuration in a private record of the bucket."""
    async with call.open() as bucket:
        stored = await bucket.records.read(record)
    if stored is None:
        raise S3Error(code, f"The bucket has no {what} configuration")
    await call.answer.whole(200, stored, content_type=XML)


async def remove_record(record: bytes, call: Call) -> None:
    """Removes the configuration in a private record of the bucket."""
    async with call.open() as bucket:
        await bucket.records.set(record, None)
    await call.answer.whole(204)


async def acl(call: Call) -> None:
    """GetBucketAcl and GetObjectAcl: the account has full control, and there is no other grant."""
    await _check(call)
    text = document("AccessControlPolicy", [("Owner", call.owner), ("AccessControlList", [])])
    grant = (
        '<Grant><Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="CanonicalUser">'
        f"{''.join(element(*one) for one in call.owner)}</Grantee><Permission>FULL_CONTROL</Permission></Grant>"
    )
    text = text.replace(b"<AccessControlList></", f"<AccessControlList>{grant}</".encode())
    await call.answer.whole(200, text, content_type=XML)
