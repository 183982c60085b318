"""S3 to the letter: what clients can ask, and what they get when they ask wrongly."""

from __future__ import annotations

import http.client
import io
import random
import socket
import threading

import boto3
import pytest
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.exceptions import ClientError

from sheepdog.testing.processes.cluster import wait_until
from sheepdog_frontend_http.layout import HIDDEN

from .conftest import check_whole
from .served import ALICE, READER, Service

MiB = 1024 * 1024


@pytest.fixture(scope="module")
def service():
    with Service("s3,swift") as service:
        service.s3().create_bucket(Bucket="box")
        yield service


@pytest.fixture(scope="module")
def s3(service):
    return service.s3()


def refusal(call, **arguments):
    """(status, code) of what must be refused."""
    with pytest.raises(ClientError) as caught:
        call(**arguments)
    response = caught.value.response
    return response["ResponseMetadata"]["HTTPStatusCode"], response["Error"]["Code"]


def wait_for_cleanup(service):
    """Waits until the bucket has no upload and no garbage, and checks that objects own all its blocks."""

    def clean():
        return not any(name.startswith(HIDDEN) for name in check_whole(service.hypervolumes, "s3/box", strict=False))

    wait_until(lambda: service.call(clean), "the hidden onodes to be removed")
    service.call(lambda: check_whole(service.hypervolumes, "s3/box"))


def signed(service, method, path, body=b"", headers=None, user=ALICE):
    """A request that is signed by the SDK, and sent as it is. Returns (status, headers, body)."""
    request = AWSRequest(method, service.url + path, data=body, headers=dict(headers or {}))
    S3SigV4Auth(Credentials(user.access_key, user.secret), "s3", "us-east-1").add_auth(request)
    return plain(service, method, path, body, dict(request.headers.items()))


def plain(service, method, path, body=b"", headers=None):
    """The status, headers and body of the response to an unsigned request."""
    connection = http.client.HTTPConnection(service.addresses[0], timeout=20)
    try:
        connection.request(method, path, body=body, headers=headers or {})
        answer = connection.getresponse()
        return answer.status, dict(answer.getheaders()), answer.read()
    finally:
        connection.close()


NAMES = [
    "plain", "a b", "a+b", "a%20b", "100 % <&>\"'", "Übung/日本語/🐑", "//double//", "a/../b", "./x", "?query=1&x#y",
    "tab\there", "bell\x07", "new\nline", "ends/", "x" * 1024, "\u00e9", "e\u0301", "~tilde_-.!*'()",
]  # fmt: skip


def test_names_stay_text(s3):
    """Names of any characters come back as they are, in listings, headers and documents."""
    s3.create_bucket(Bucket="names")
    for name in NAMES:
        s3.put_object(Bucket="names", Key=name, Body=name.encode())

    for name in NAMES:
        assert s3.get_object(Bucket="names", Key=name)["Body"].read() == name.encode()
    listed = [one["Key"] for one in s3.list_objects_v2(Bucket="names")["Contents"]]
    assert listed == sorted(NAMES, key=str.encode)
    parseable = [name for name in NAMES if "\x07" not in name]  # a request's XML has no form for it
    deleted = s3.delete_objects(Bucket="names", Delete={"Objects": [{"Key": name} for name in parseable]})
    assert {one["Key"] for one in deleted["Deleted"]} == {name.replace("\r", "\n") for name in parseable}
    s3.delete_object(Bucket="names", Key="bell\x07")
    s3.delete_bucket(Bucket="names")


@pytest.mark.parametrize("version", ["v1", "v2"])
def test_listings(s3, version):
    """Prefix, delimiter and pages of any size give every name once, as computed from the names alone."""
    rng = random.Random(version)
    names = sorted({"".join(rng.choice("ab/é") for _ in range(rng.randrange(1, 7))) for _ in range(40)}, key=str.encode)
    bucket = f"list-{version}"
    s3.create_bucket(Bucket=bucket)
    for name in names:
        s3.put_object(Bucket=bucket, Key=name, Body=b"")

    for prefix, delimiter, size in (
        ("", "", 7),
        ("", "/", 3),
        ("a", "/", 1),
        ("a/", "/", 2),
        ("", "b/", 5),
        ("é", "", 1000),
    ):
        want_keys, want_prefixes = [], []
        for name in names:
            if name.startswith(prefix):
                cut = name.find(delimiter, len(prefix)) if delimiter else -1
                if cut < 0:
                    want_keys.append(name)
                elif name[: cut + len(delimiter)] not in want_prefixes:
                    want_prefixes.append(name[: cut + len(delimiter)])
        paginator = s3.get_paginator("list_objects" if version == "v1" else "list_objects_v2")
        keys, prefixes = [], []
        for page in paginator.paginate(
            Bucket=bucket, Prefix=prefix, Delimiter=delimiter, PaginationConfig={"PageSize": size}
        ):
            keys += [one["Key"] for one in page.get("Contents", [])]
            prefixes += [one["Prefix"] for one in page.get("CommonPrefixes", [])]
            assert len(page.get("Contents", [])) + len(page.get("CommonPrefixes", [])) <= size
        assert (keys, prefixes) == (want_keys, want_prefixes), (prefix, delimiter, size)


def test_conditions(s3):
    """Reading and writing depend on the version that the client names."""
    etag = s3.put_object(Bucket="box", Key="c", Body=b"one")["ETag"]
    assert s3.get_object(Bucket="box", Key="c", IfMatch=etag)["Body"].read() == b"one"
    assert refusal(s3.get_object, Bucket="box", Key="c", IfMatch='"0"') == (412, "PreconditionFailed")
    assert refusal(s3.get_object, Bucket="box", Key="c", IfNoneMatch=etag)[0] == 304
    assert refusal(s3.put_object, Bucket="box", Key="c", Body=b"x", IfNoneMatch="*") == (412, "PreconditionFailed")
    assert refusal(s3.put_object, Bucket="box", Key="c", Body=b"x", IfMatch='"0"') == (412, "PreconditionFailed")
    assert refusal(s3.put_object, Bucket="box", Key="none", Body=b"x", IfMatch=etag) == (404, "NoSuchKey")
    s3.put_object(Bucket="box", Key="c", Body=b"two", IfMatch=etag)
    assert s3.get_object(Bucket="box", Key="c")["Body"].read() == b"two"


def test_one_of_many_creates(s3):
    """Of several who create an object only if there is none, one succeeds, and his version stays."""
    results = {}

    def create(number):
        try:
            s3.put_object(Bucket="box", Key="race", Body=b"%d" % number, IfNoneMatch="*")
            results[number] = True
        except ClientError:
            results[number] = False

    threads = [threading.Thread(target=create, args=(number,)) for number in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    winners = [number for number, won in results.items() if won]
    assert len(results) == 6 and len(winners) == 1
    assert s3.get_object(Bucket="box", Key="race")["Body"].read() == b"%d" % winners[0]


def test_ranges(s3):
    """Every form of a range gives these bytes, and one behind the end is refused."""
    data = random.Random(3).randbytes(9 * MiB)
    s3.put_object(Bucket="box", Key="r", Body=data)
    for text, start, end in (
        ("0-0", 0, 1), ("4194300-4194310", 4194300, 4194311), ("9437180-", 9437180, len(data)),
        ("-7", len(data) - 7, len(data)), ("5-99999999", 5, len(data)),
    ):  # fmt: skip
        got = s3.get_object(Bucket="box", Key="r", Range=f"bytes={text}")
        assert got["ContentRange"] == f"bytes {start}-{end - 1}/{len(data)}"
        assert got["Body"].read() == data[start:end]
    assert refusal(s3.get_object, Bucket="box", Key="r", Range=f"bytes={len(data)}-") == (416, "InvalidRange")
    assert s3.get_object(Bucket="box", Key="r", Range="apples=1")["ContentLength"] == len(data)


def test_metadata_tags_and_copies(s3):
    """Headers and tags stay with an object and its copies, until they are replaced."""
    s3.put_object(
        Bucket="box", Key="m", Body=b"m", Metadata={"a": "1"}, ContentType="text/x", CacheControl="no-store",
        Tagging="t=1&u=a%20b",
    )  # fmt: skip
    s3.copy_object(Bucket="box", Key="m2", CopySource="box/m")
    head = s3.head_object(Bucket="box", Key="m2")
    assert (head["Metadata"], head["ContentType"], head["CacheControl"]) == ({"a": "1"}, "text/x", "no-store")
    tags = s3.get_object_tagging(Bucket="box", Key="m2")["TagSet"]
    assert tags == [{"Key": "t", "Value": "1"}, {"Key": "u", "Value": "a b"}]
    s3.copy_object(Bucket="box", Key="m2", CopySource="box/m2", MetadataDirective="REPLACE", Metadata={"b": "2"})
    assert s3.head_object(Bucket="box", Key="m2")["Metadata"] == {"b": "2"}
    assert s3.get_object(Bucket="box", Key="m2")["Body"].read() == b"m"
    s3.put_object_tagging(Bucket="box", Key="m", Tagging={"TagSet": [{"Key": "new", "Value": "<&>"}]})
    assert s3.get_object_tagging(Bucket="box", Key="m")["TagSet"] == [{"Key": "new", "Value": "<&>"}]
    s3.delete_object_tagging(Bucket="box", Key="m")
    assert s3.get_object_tagging(Bucket="box", Key="m")["TagSet"] == []
    huge = {"x": "y" * 3000}
    assert refusal(s3.put_object, Bucket="box", Key="m", Body=b"x", Metadata=huge) == (400, "MetadataTooLarge")
    assert s3.get_object(Bucket="box", Key="m")["Body"].read() == b"m"


def test_parts(service, s3):
    """Parts in any order and again, listed, completed once; aborted ones leave nothing."""
    data = [random.Random(number).randbytes(size) for number, size in ((1, 5 * MiB), (2, 6 * MiB + 1), (3, 7))]
    begun = s3.create_multipart_upload(Bucket="box", Key="parts/é", Metadata={"k": "v"})
    about = {"Bucket": "box", "Key": "parts/é", "UploadId": begun["UploadId"]}
    s3.upload_part(**about, PartNumber=2, Body=b"to be replaced")
    etags = {number: s3.upload_part(**about, PartNumber=number, Body=data[number - 1])["ETag"] for number in (3, 1, 2)}
    s3.upload_part(**about, PartNumber=9, Body=b"not used")
    parts = [{"PartNumber": number, "ETag": etags[number]} for number in (1, 2, 3)]

    assert [one["PartNumber"] for one in s3.list_parts(**about)["Parts"]] == [1, 2, 3, 9]
    assert [one["Key"] for one in s3.list_multipart_uploads(Bucket="box")["Uploads"]] == ["parts/é"]
    wrong = [parts[0], {"PartNumber": 2, "ETag": '"0"'}]
    assert refusal(s3.complete_multipart_upload, **about, MultipartUpload={"Parts": wrong})[1] == "InvalidPart"
    wrong = [parts[1], parts[0]]
    assert refusal(s3.complete_multipart_upload, **about, MultipartUpload={"Parts": wrong})[1] == "InvalidPartOrder"
    wrong = [parts[2], {"PartNumber": 9, "ETag": parts[2]["ETag"]}]
    assert refusal(s3.complete_multipart_upload, **about, MultipartUpload={"Parts": wrong})[1] == "InvalidPart"
    done = s3.complete_multipart_upload(**about, MultipartUpload={"Parts": parts})
    again = s3.complete_multipart_upload(**about, MultipartUpload={"Parts": parts})  # the answer was lost
    assert done["ETag"] == again["ETag"] and done["ETag"].endswith('-3"')
    got = s3.get_object(Bucket="box", Key="parts/é")
    assert (got["Metadata"], got["Body"].read()) == ({"k": "v"}, b"".join(data))

    other = s3.create_multipart_upload(Bucket="box", Key="gone")["UploadId"]
    s3.upload_part(Bucket="box", Key="gone", UploadId=other, PartNumber=1, Body=data[0])
    s3.abort_multipart_upload(Bucket="box", Key="gone", UploadId=other)
    assert refusal(s3.list_parts, Bucket="box", Key="gone", UploadId=other) == (404, "NoSuchUpload")
    s3.delete_object(Bucket="box", Key="parts/é")
    wait_for_cleanup(service)


def test_who_may_do_what(service, s3):
    """Wrong keys, old signatures and unsigned requests are refused, and a read-only user changes nothing."""
    s3.put_object(Bucket="box", Key="w", Body=b"w")
    reader = service.s3(READER)
    assert reader.get_object(Bucket="box", Key="w")["Body"].read() == b"w"
    assert refusal(reader.put_object, Bucket="box", Key="w", Body=b"x") == (403, "AccessDenied")
    assert refusal(reader.delete_object, Bucket="box", Key="w") == (403, "AccessDenied")
    wrong = type(ALICE)("alice", ALICE.access_key, "another secret")
    assert refusal(service.s3(wrong).list_buckets) == (403, "SignatureDoesNotMatch")
    unknown = type(ALICE)("x", "NOKEY", "another secret")
    assert refusal(service.s3(unknown).list_buckets) == (403, "InvalidAccessKeyId")
    status, _, body = plain(service, "GET", "/box/w")
    assert status == 403 and b"<Code>AccessDenied</Code>" in body
    url = s3.generate_presigned_url("get_object", Params={"Bucket": "box", "Key": "w"}, ExpiresIn=-5)
    assert plain(service, "GET", url.removeprefix(service.url))[0] == 403
    for config in ({}, {"signature_version": "s3v4"}):
        url = service.s3(**config).generate_presigned_url(
            "put_object", Params={"Bucket": "box", "Key": "pre"}, ExpiresIn=9
        )
        assert plain(service, "PUT", url.removeprefix(service.url), b"signed before")[0] == 200
        assert plain(service, "PUT", url.removeprefix(service.url).replace("pre", "prx", 1), b"x")[0] == 403
    assert s3.get_object(Bucket="box", Key="pre")["Body"].read() == b"signed before"


def chunked(service, key, chunks, *, spoil="", trailer=None):
    """A body in signed chunks, as the SDKs for Java and JavaScript send it; ``spoil`` names what is wrong."""
    import hashlib

    from sheepdog_frontend_http.signature import Signed, signing_key

    length = sum(map(len, chunks))
    kind = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD" + ("-TRAILER" if trailer else "")
    headers = {
        "X-Amz-Content-SHA256": kind,
        "X-Amz-Decoded-Content-Length": str(length),
        "Content-Encoding": "aws-chunked",
    }
    if trailer:
        headers["X-Amz-Trailer"] = trailer[0]
    request = AWSRequest("PUT", f"{service.url}/box/{key}", headers=headers)
    auth = S3SigV4Auth(Credentials(ALICE.access_key, ALICE.secret), "s3", "us-east-1")
    auth.payload = lambda _: kind
    auth.add_auth(request)
    seed = request.headers["Authorization"].rpartition("Signature=")[2]
    date = request.headers["X-Amz-Date"]
    scope = [date[:8], "us-east-1", "s3", "aws4_request"]
    signer = Signed(ALICE, date, "/".join(scope), signing_key(ALICE.secret, scope), seed)
    body = b""
    before = seed
    for chunk in [*chunks, b""]:
        before = signer.chunk(before, hashlib.sha256(chunk).hexdigest())
        shown = before if spoil != "signature" else "0" * 64
        body += b"%x;chunk-signature=%s\r\n" % (len(chunk), shown.encode()) + chunk
        body += b"\r\n" if chunk or not trailer else b""
    if trailer:
        line = f"{trailer[0]}:{trailer[1]}\n".encode()
        body += (
            line.replace(b"\n", b"\r\n") + f"x-amz-trailer-signature:{signer.trailer(before, line)}\r\n\r\n".encode()
        )
    if spoil in ("unsigned trailer", "no trailer"):
        body = body[: body.rindex(b"x-amz-checksum" if spoil == "no trailer" else b"x-amz-trailer-signature")] + b"\r\n"
    if spoil == "cut":
        body = body[: len(body) // 2]
    sent = dict(request.headers.items())
    sent["Content-Length"] = str(len(body))
    return plain(service, "PUT", f"/box/{key}", body, sent)


def test_signed_chunks(service, s3):
    """Chunks with signatures and checksums are unpacked; what does not fit is refused and stores nothing."""
    import base64
    import zlib

    chunks = [random.Random(1).randbytes(65536), b"x" * 70_000, b"end"]
    data = b"".join(chunks)
    crc = base64.b64encode(zlib.crc32(data).to_bytes(4, "big")).decode()
    assert chunked(service, "chunks", chunks)[0] == 200
    assert s3.get_object(Bucket="box", Key="chunks")["Body"].read() == data
    assert chunked(service, "chunks2", chunks, trailer=("x-amz-checksum-crc32", crc))[0] == 200
    assert s3.get_object(Bucket="box", Key="chunks2", ChecksumMode="ENABLED")["ChecksumCRC32"] == crc
    for options, code in (
        ({"spoil": "signature"}, b"SignatureDoesNotMatch"), ({"spoil": "cut"}, b"IncompleteBody"),
        ({"trailer": ("x-amz-checksum-crc32", "AAAAAA==")}, b"BadDigest"),
        ({"trailer": ("x-amz-checksum-crc64nvme", "AAAAAAAAAAA=")}, b"BadDigest"),
        ({"trailer": ("x-amz-checksum-xxhash64", "AAAAAAAAAAA=")}, b"NotImplemented"),
        ({"trailer": ("x-amz-checksum-crc32", crc), "spoil": "unsigned trailer"}, b"SignatureDoesNotMatch"),
        ({"trailer": ("x-amz-checksum-crc32", crc), "spoil": "no trailer"}, b"MalformedTrailerError"),
    ):  # fmt: skip
        status, _, body = chunked(service, "bad", chunks, **options)
        assert status >= 400 and code in body, body
    assert refusal(s3.head_object, Bucket="box", Key="bad")[0] == 404


def test_checksums(service, s3):
    """Each kind of checksum is compared and remembered."""
    for kind in ("CRC32", "CRC32C", "SHA1", "SHA256"):
        put = (
            s3.put_object(Bucket="box", Key=kind, Body=b"123456789", ChecksumAlgorithm=kind)
            if kind != "CRC32C"
            else None
        )
        if put is None:  # the SDK needs a library for it
            status, headers, _ = signed(
                service, "PUT", "/box/CRC32C", b"123456789", {"x-amz-checksum-crc32c": "4waSgw=="}
            )
            assert status == 200 and headers["x-amz-checksum-crc32c"] == "4waSgw=="
        else:
            got = s3.get_object(Bucket="box", Key=kind, ChecksumMode="ENABLED")
            assert got[f"Checksum{kind}"] == put[f"Checksum{kind}"]
            assert got["Body"].read() == b"123456789"
    status, _, body = signed(service, "PUT", "/box/md5", b"x", {"Content-MD5": "AAAAAAAAAAAAAAAAAAAAAA=="})
    assert status == 400 and b"BadDigest" in body


BAD = [
    ("GET", "/nobucket", b"", 404, b"NoSuchBucket"),
    ("GET", "/box/nokey", b"", 404, b"NoSuchKey"),
    ("PUT", "/No_Bucket", b"", 400, b"InvalidBucketName"),
    ("PUT", "/box", b"", 409, b"BucketAlreadyOwnedByYou"),
    ("PUT", "/newbox", b"<a", 400, b"MalformedXML"),
    ("PUT", "/box?versioning", b"<VersioningConfiguration/>", 501, b"NotImplemented"),
    ("GET", "/box?policy", b"", 404, b"NoSuchBucketPolicy"),
    ("GET", "/box?max-keys=x", b"", 400, b"InvalidArgument"),
    ("GET", "/box?list-type=2&continuation-token=%C3%A9", b"", 400, b"InvalidArgument"),
    ("POST", "/box?delete", b"<Delete><Object><Key>x</Key></Object>", 400, b"MalformedXML"),
    ("POST", "/box?delete", b'<!DOCTYPE a [<!ENTITY b "c">]><Delete>&b;</Delete>', 400, b"MalformedXML"),
    ("POST", "/box?delete", b"\xff\xfe\x00", 400, b"MalformedXML"),
    ("POST", "/box/x?uploadId=zz", b"<CompleteMultipartUpload/>", 400, b"MalformedXML"),
    ("PUT", "/box/x?uploadId=0123456789abcdef&partNumber=0", b"", 400, b"InvalidArgument"),
    ("PUT", "/box/x?uploadId=0123456789abcdef&partNumber=1", b"", 404, b"NoSuchUpload"),
    ("PUT", "/box/" + "x" * 1025, b"", 400, b"KeyTooLongError"),
    ("PUT", "/box/%FF%FE", b"", 400, b"InvalidArgument"),
    ("PUT", "/box/a%00b", b"", 400, b"InvalidArgument"),
    ("GET", "/box/c%00", b"", 400, b"InvalidArgument"),
    ("DELETE", "/box/%FFgarbage/1", b"", 400, b"InvalidArgument"),
    ("PUT", "/10.0.0.1", b"", 400, b"InvalidBucketName"),
    ("PUT", "/box/x?tagging", b"<Tagging><TagSet><Tag><Key/></Tag></TagSet></Tagging>", 400, b"InvalidTag"),
    ("PUT", "/box/x?tagging", b"<Tagging>" + b"<a>" * 5000, 400, b"MalformedXML"),
    ("PUT", "/box?cors", bytes(70_000), 400, b"MaxMessageLengthExceeded"),
    ("GET", "/box/x?versionId=7", b"", 404, b"NoSuchVersion"),
    ("PATCH", "/box/x", b"", 405, b"MethodNotAllowed"),
    ("DELETE", "/", b"", 405, b"MethodNotAllowed"),
]


@pytest.mark.parametrize(("method", "path", "body", "status", "code"), BAD, ids=lambda value: str(value)[:30])
def test_what_is_refused(service, caplog, method, path, body, status, code):
    """Bad requests get the status and the document of S3, and the log has no traceback."""
    got, headers, text = signed(service, method, path, body)

    assert (got, b"<Code>" + code + b"</Code>" in text) == (status, True), text
    assert headers["content-type"] == "application/xml"
    assert not [record for record in caplog.records if record.exc_info]


def test_uploads_that_are_cut(service, s3):
    """A client that vanishes in the middle leaves the old version, and nothing else."""
    s3.put_object(Bucket="box", Key="cut", Body=b"old")
    wait_for_cleanup(service)
    blocks = service.hypervolumes.blocks("s3/box/allocator")
    before = len(blocks)
    request = AWSRequest("PUT", f"{service.url}/box/cut", headers={"X-Amz-Content-SHA256": "UNSIGNED-PAYLOAD"})
    auth = S3SigV4Auth(Credentials(ALICE.access_key, ALICE.secret), "s3", "us-east-1")
    auth.payload = lambda _: "UNSIGNED-PAYLOAD"
    auth.add_auth(request)
    host, port = service.addresses[0].split(":")
    with socket.create_connection((host, int(port)), timeout=20) as connection:
        lines = "".join(f"{name}: {value}\r\n" for name, value in request.headers.items())
        connection.sendall(f"PUT /box/cut HTTP/1.1\r\nHost: {host}:{port}\r\n{lines}".encode())
        connection.sendall(b"Content-Length: 50000000\r\n\r\n" + bytes(17 * MiB))
        wait_until(lambda: len(blocks) >= before + 4, "the upload to store its blocks")

    wait_for_cleanup(service)
    assert len(blocks) == before
    assert s3.get_object(Bucket="box", Key="cut")["Body"].read() == b"old"


def test_a_body_that_lies_about_its_length(service):
    """Headers that are too long, and bytes of no sense, cost a connection."""
    host, port = service.addresses[0].split(":")
    for garbage in (
        b"\x16\x03\x01" + bytes(500),
        b"GET / HTTP/1.1\r\n" + b"A: b\r\n" * 20_000 + b"\r\n",
        b"\r\n" * 9999,
    ):
        with socket.create_connection((host, int(port)), timeout=20) as connection:
            connection.sendall(garbage)
            connection.shutdown(socket.SHUT_WR)
            answer = connection.makefile("rb").read()
        assert not answer or answer.startswith(b"HTTP/1.1 4")
    assert service.s3().list_buckets()["Buckets"]


def test_large_bodies_to_nowhere(service):
    """Who sends much to a bucket that is not there hears why."""
    client = service.s3()
    assert refusal(client.put_object, Bucket="nowhere", Key="x", Body=bytes(3 * MiB)) == (404, "NoSuchBucket")
    part = {"Bucket": "box", "Key": "x", "UploadId": "0" * 16, "PartNumber": 1, "Body": io.BytesIO(b"x")}
    assert refusal(client.upload_part, **part) == (404, "NoSuchUpload")


def test_sdk_is_the_one_we_mean():
    """The tests speak as today's SDK does, with checksums in every request."""
    assert tuple(map(int, boto3.__version__.split(".")[:2])) >= (1, 36)
