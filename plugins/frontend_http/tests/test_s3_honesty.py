"""S3 does what a request asks for, or refuses it: nothing is accepted and then ignored."""

from __future__ import annotations

import base64
import hashlib
import io
import zlib
from datetime import UTC, datetime
from urllib.parse import parse_qsl

import botocore.session
import pytest

from sheepdog_frontend_http import checksums
from sheepdog_frontend_http.s3_errors import S3Error
from sheepdog_frontend_http.s3_operations import HARMLESS, OPERATIONS, choose

from .served import Service
from .test_s3 import refusal, signed

MiB = 1024 * 1024
NOT_IMPLEMENTED = (501, "NotImplemented")


@pytest.fixture(scope="module")
def service():
    with Service("s3") as service:
        service.s3().create_bucket(Bucket="box")
        yield service


@pytest.fixture(scope="module")
def s3(service):
    return service.s3()


@pytest.fixture
def old(s3, request):
    """The arguments that name an object of this test, which holds ``old``."""
    about = {"Bucket": "box", "Key": request.node.name}
    s3.put_object(**about, Body=b"old", Tagging="t=old")
    return about


def content(s3, about, **more):
    return s3.get_object(**about, **more)["Body"].read()


PROMISES = {
    "object lock": {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": datetime(2099, 1, 1, tzinfo=UTC)},
    "legal hold": {"ObjectLockLegalHoldStatus": "ON"},
    "SSE-C": {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32},
    "SSE-S3": {"ServerSideEncryption": "AES256"},
    "KMS": {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": "key"},
    "canned ACL": {"ACL": "public-read"},
    "grant": {"GrantRead": "id=other"},
    "storage class": {"StorageClass": "GLACIER"},
    "redirect": {"WebsiteRedirectLocation": "/other"},
    "expected owner": {"ExpectedBucketOwner": "123456789012"},
}


@pytest.mark.parametrize("promise", PROMISES)
def test_promises_about_an_object(s3, old, promise):
    """Every way to make an object refuses what the object would not have, and leaves the old one."""
    more = PROMISES[promise]

    assert refusal(s3.put_object, **old, Body=b"new", **more) == NOT_IMPLEMENTED
    assert refusal(s3.copy_object, **old, CopySource=old, MetadataDirective="REPLACE", **more) == NOT_IMPLEMENTED
    assert refusal(s3.create_multipart_upload, **old, **more) == NOT_IMPLEMENTED
    assert content(s3, old) == b"old"


def test_append(s3, service, old):
    """A write at an offset, in S3's form or in HTTP's, does not replace the object."""
    assert refusal(s3.put_object, **old, Body=b"new", WriteOffsetBytes=3) == NOT_IMPLEMENTED
    assert signed(service, "PUT", f"/box/{old['Key']}", b"new", {"Content-Range": "bytes 3-5/6"})[0] == 501
    assert content(s3, old) == b"old"


def test_promises_about_a_bucket(s3):
    """A bucket is not created without the access, lock or tags that were asked for."""
    tags = {"CreateBucketConfiguration": {"Tags": [{"Key": "a", "Value": "b"}]}}
    for more in ({"ACL": "public-read"}, {"ObjectLockEnabledForBucket": True}, tags):
        assert refusal(s3.create_bucket, Bucket="promised", **more) == NOT_IMPLEMENTED
    assert refusal(s3.head_bucket, Bucket="promised")[0] == 404
    assert refusal(s3.get_bucket_policy_status, Bucket="box") == NOT_IMPLEMENTED


def test_harmless_defaults(s3, service, old):
    """What clients send by default, and what S3 gives no meaning, is accepted."""
    s3.create_bucket(Bucket="private", ACL="private", ObjectLockEnabledForBucket=False)
    s3.put_object(**old, Body=b"new", ACL="private", StorageClass="STANDARD", ObjectLockLegalHoldStatus="OFF")

    assert signed(service, "GET", f"/box/{old['Key']}?x-id=GetObject&nocache=7")[::2] == (200, b"new")
    assert signed(service, "DELETE", "/private?a-future-subresource")[0] == 501
    s3.delete_bucket(Bucket="private")


def test_everything_in_the_sdk_is_declared_or_refused():
    """Each operation of the SDK's model is recognised or refused, and so is each of its headers and parameters."""
    model = botocore.session.get_session().get_service_model("s3")
    aliases = {"GetBucketLifecycle", "PutBucketLifecycle", "ListDirectoryBuckets"}  # the same requests as others
    taken = set()
    for name in sorted(set(model.operation_names) - aliases - {"WriteGetObjectResponse"}):
        described = model.operation_model(name)
        path, _, text = described.http["requestUri"].partition("?")
        target = "object" if "Key" in path else "bucket" if "Bucket" in path else "service"
        members = {key: shape.serialization for key, shape in described.input_shape.members.items()}
        fields = {"querystring": dict(parse_qsl(text, keep_blank_values=True)), "header": {}}

        def chosen(*keys, described=described, members=members, fields=fields, target=target):
            given = {place: dict(values) for place, values in fields.items()}
            for one in (members[key] for key in (*described.input_shape.required_members, *keys)):
                if one.get("location") in given:
                    given[one["location"]][one["name"].lower() if one["location"] == "header" else one["name"]] = "?"
            try:
                return choose(described.http["method"], target, given["querystring"], given["header"])
            except S3Error as error:
                if error.status != 501:
                    raise
                return None

        operation = chosen()
        if operation is None:
            continue
        assert operation.name == name
        taken.add(name)
        declared = {operation.chosen_by, *operation.parameters, *operation.headers, *HARMLESS}
        for key, one in members.items():
            word = one.get("name", "") if one.get("location") == "querystring" else one.get("name", "").lower()
            if one.get("location") == "querystring" or (
                one.get("location") == "header" and word.startswith(("x-amz", "if-"))
            ):
                assert word in declared or chosen(key) is None, (name, word)
    assert taken == {operation.name for operation in OPERATIONS}


def test_deletions_with_conditions(s3, service, old):
    """DeleteObjects deletes nothing with a wrong Content-MD5, and no object that has another ETag, size or time."""
    body = f"<Delete><Object><Key>{old['Key']}</Key></Object></Delete>".encode()
    for header in ({"Content-MD5": "A" * 22 + "=="}, {"x-amz-checksum-crc32": "AAAAAQ=="}):
        status, _, text = signed(service, "POST", "/box?delete", body, header)
        assert (status, b"BadDigest" in text) == (400, True)
    for wrong in ({"ETag": '"0"'}, {"Size": 4}, {"LastModifiedTime": datetime(2001, 1, 1, tzinfo=UTC)}):
        answer = s3.delete_objects(Bucket="box", Delete={"Objects": [{"Key": old["Key"], **wrong}]})
        assert [one["Code"] for one in answer["Errors"]] == ["PreconditionFailed"]
    assert refusal(s3.delete_object, **old, IfMatchSize=4) == (412, "PreconditionFailed")
    head = s3.head_object(**old)

    right = {"Key": old["Key"], "ETag": head["ETag"], "Size": 3, "LastModifiedTime": head["LastModified"]}
    assert s3.delete_objects(Bucket="box", Delete={"Objects": [right]})["Deleted"] == [{"Key": old["Key"]}]
    assert refusal(s3.head_object, **old)[0] == 404


def test_tagging_directive(s3, old):
    """The tags of a copy are replaced or kept as the directive says, whatever becomes of its metadata."""
    copy = {"Bucket": "box", "Key": "tagged copy"}
    for target, more, value in (
        (copy, {"TaggingDirective": "REPLACE", "Tagging": "t=new"}, "new"),
        (copy, {"MetadataDirective": "REPLACE"}, "old"),
        (old, {"MetadataDirective": "REPLACE"}, "old"),
        (old, {"MetadataDirective": "REPLACE", "TaggingDirective": "REPLACE", "Tagging": "t=own"}, "own"),
    ):
        s3.copy_object(**target, CopySource=old, **more)
        assert s3.get_object_tagging(**target)["TagSet"] == [{"Key": "t", "Value": value}]
    assert refusal(s3.copy_object, **old, CopySource=old, MetadataDirective="REPLACE", IfNoneMatch="*")[0] == 412


def test_pages_of_buckets(s3):
    """MaxBuckets, Prefix and the continuation token are obeyed."""
    names = [f"page-{number}" for number in range(5)]
    for name in names:
        s3.create_bucket(Bucket=name)

    pages = s3.get_paginator("list_buckets").paginate(Prefix="page-", PaginationConfig={"PageSize": 2})

    assert [[one["Name"] for one in page["Buckets"]] for page in pages] == [names[:2], names[2:4], names[4:]]


def test_pages_of_uploads(s3):
    """Multipart uploads are listed by prefix and delimiter, each once."""
    s3.create_bucket(Bucket="uploads")
    for key in ("a", "a", "d/1", "d/2", "e"):
        s3.create_multipart_upload(Bucket="uploads", Key=key)

    paginator = s3.get_paginator("list_multipart_uploads")
    pages = paginator.paginate(Bucket="uploads", Delimiter="/", PaginationConfig={"PageSize": 1})

    rows = [one for page in pages for one in (*page.get("Uploads", ()), *page.get("CommonPrefixes", ()))]
    assert [one.get("Key") or one["Prefix"] for one in rows] == ["a", "a", "d/", "e"]


# ---- multipart uploads

PARTS = (b"1" * 5 * MiB, b"2" * (5 * MiB + 1), b"333")


def value(kind, data):
    one = checksums.checksum(kind.lower())
    one.update(data)
    return base64.b64encode(one.digest()).decode()


def in_parts(s3, key, kind="", **more):
    """(the arguments that name the upload, its parts as a client lists them)"""
    begun = s3.create_multipart_upload(Bucket="box", Key=key, **({"ChecksumAlgorithm": kind} if kind else {}), **more)
    about = {"Bucket": "box", "Key": key, "UploadId": begun["UploadId"]}
    parts = []
    for number, data in enumerate(PARTS, 1):
        sums = {f"Checksum{kind}": value(kind, data)} if kind else {}
        etag = s3.upload_part(**about, PartNumber=number, Body=data, **sums)["ETag"]
        parts.append({"PartNumber": number, "ETag": etag, **sums})
    return about, parts


@pytest.mark.parametrize(
    ("kind", "type_"),
    [("CRC64NVME", "FULL_OBJECT"), ("CRC32", "FULL_OBJECT"), ("CRC32C", "COMPOSITE"), ("SHA256", "COMPOSITE")],
)
def test_checksums_of_multipart_uploads(s3, kind, type_):
    """A wrong checksum of the whole or of a part, and a wrong size, are refused; the right checksum is kept."""
    about, parts = in_parts(s3, kind, kind, ChecksumType=type_)
    field, wrong = f"Checksum{kind}", value(kind, b"other")
    composite = value(kind, b"".join(base64.b64decode(part[field]) for part in parts)) + "-3"
    whole = composite if type_ == "COMPOSITE" else value(kind, b"".join(PARTS))
    complete, listed = s3.complete_multipart_upload, {"MultipartUpload": {"Parts": parts}}

    assert [part[field] for part in s3.list_parts(**about)["Parts"]] == [part[field] for part in parts]
    assert refusal(complete, **about, **listed, **{field: wrong}) == (400, "BadDigest")
    assert refusal(complete, **about, **listed, MpuObjectSize=7) == (400, "InvalidRequest")
    assert refusal(complete, **about, MultipartUpload={"Parts": [{**parts[0], field: wrong}]}) == (400, "InvalidPart")
    assert refusal(s3.head_object, Bucket="box", Key=kind)[0] == 404
    assert complete(**about, **listed, **{field: whole}, MpuObjectSize=sum(map(len, PARTS)))[field] == whole
    head = s3.head_object(Bucket="box", Key=kind, ChecksumMode="ENABLED")
    assert (head[field], head["ChecksumType"]) == (whole, type_)
    assert refusal(complete, **about, **listed, **{field: wrong}) == (400, "BadDigest")  # also when it is repeated
    copied = s3.copy_object(Bucket="box", Key="copy", CopySource=f"box/{kind}")["CopyObjectResult"]
    assert copied[field] == value(kind, b"".join(PARTS))


def test_a_checksum_that_was_not_announced(s3):
    """The checksum is computed from the stored parts and compared anyway."""
    about, parts = in_parts(s3, "late")
    listed = {"MultipartUpload": {"Parts": parts}}

    assert refusal(s3.complete_multipart_upload, **about, **listed, ChecksumCRC64NVME="A" * 11 + "=")[1] == "BadDigest"
    whole = value("CRC64NVME", b"".join(PARTS))
    assert s3.complete_multipart_upload(**about, **listed, ChecksumCRC64NVME=whole)["ChecksumCRC64NVME"] == whole


def test_the_sdk_verifies_its_own_transfer(s3):
    """The transfer manager's upload gets the composite CRC32 that zlib gives, and is downloaded again."""
    data = b"ab" * 4 * MiB + b"c"
    s3.upload_fileobj(io.BytesIO(data), "box", "managed")

    got = s3.get_object(Bucket="box", Key="managed", ChecksumMode="ENABLED")
    crcs = b"".join(zlib.crc32(part).to_bytes(4, "big") for part in (data[:-1], b"c"))
    assert got["ChecksumCRC32"] == base64.b64encode(zlib.crc32(crcs).to_bytes(4, "big")).decode() + "-2"
    assert hashlib.md5(got["Body"].read()).digest() == hashlib.md5(data).digest()


def test_parts_by_number(s3, old):
    """partNumber gives that part alone, and a range of a copy must lie within its source."""
    about, parts = in_parts(s3, "numbered")
    beyond = {"PartNumber": 4, "CopySource": old, "CopySourceRange": "bytes=0-3"}
    assert refusal(s3.upload_part_copy, **about, **beyond) == (416, "InvalidRange")
    s3.complete_multipart_upload(**about, MultipartUpload={"Parts": parts})
    named = {"Bucket": "box", "Key": "numbered"}

    assert [content(s3, named, PartNumber=number) == PARTS[number - 1] for number in (1, 2, 3)] == [True] * 3
    assert s3.head_object(**named, PartNumber=2)["PartsCount"] == 3
    assert refusal(s3.get_object, **named, PartNumber=4) == (416, "InvalidPartNumber")
    assert content(s3, old, PartNumber=1) == b"old"
    assert refusal(s3.get_object, **old, PartNumber=2) == (416, "InvalidPartNumber")
