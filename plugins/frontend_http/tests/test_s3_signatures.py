"""A signature allows the request that was signed, and no other."""

from __future__ import annotations

import pytest
from botocore.auth import HmacV1QueryAuth, S3SigV4Auth, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from .served import ALICE, Service
from .test_s3 import plain, refusal

KEYS = Credentials(ALICE.access_key, ALICE.secret)
VERSIONS = pytest.mark.parametrize("version", ["s3", "s3v4"])


@pytest.fixture(scope="module")
def service():
    with Service("s3,domain=objects.example") as service:
        service.s3().create_bucket(Bucket="box")
        service.s3().put_object(Bucket="box", Key="secret", Body=b"secret")
        yield service


def presigned(service, version, operation, **parameters):
    url = service.s3(signature_version=version).generate_presigned_url(operation, Params=parameters)
    return url.removeprefix(service.url)


@VERSIONS
@pytest.mark.parametrize("added", ["x-amz-copy-source=box/secret", "x-amz-meta-a=b", "x-amz-tagging=a"])
def test_nothing_can_be_added_to_a_presigned_url(service, version, added):
    """An x-amz- header that was not signed is refused, as a header and in the query."""
    url = presigned(service, version, "put_object", Bucket="box", Key="upload")

    assert plain(service, "PUT", url, b"", dict([added.split("=")]))[0] == 403
    assert plain(service, "PUT", f"{url}&{added}")[0] == 403
    assert refusal(service.s3().head_object, Bucket="box", Key="upload")[0] == 404


def test_nothing_can_be_added_to_a_signed_request(service):
    """Neither a header nor another body passes with the Authorization header of a request."""
    body = b"<Delete><Object><Key>public</Key></Object></Delete>"
    put, delete = (
        AWSRequest("PUT", f"{service.url}/box/upload"),
        AWSRequest("POST", f"{service.url}/box?delete", data=body),
    )
    for request in (put, delete):
        S3SigV4Auth(KEYS, "s3", "us-east-1").add_auth(request)

    assert plain(service, "PUT", "/box/upload", b"", {**put.headers, "x-amz-copy-source": "box/secret"})[0] == 403
    status, _, text = plain(service, "POST", "/box?delete", body.replace(b"public", b"secret"), dict(delete.headers))
    assert (status, b"XAmzContentSHA256Mismatch" in text) == (400, True)
    assert service.s3().head_object(Bucket="box", Key="secret")["ContentLength"] == 6


@VERSIONS
def test_a_presigned_subresource_is_not_the_bucket(service, version):
    """A URL that deletes a configuration leaves the bucket, and cannot be cut down to one that deletes it."""
    name = f"empty-{version}"
    service.s3().create_bucket(Bucket=name)
    signer = S3SigV4QueryAuth(KEYS, "s3", "us-east-1") if version == "s3v4" else HmacV1QueryAuth(KEYS)
    for subresource, status in (("cors", 204), ("lifecycle", 204), ("policy", 501), ("replication", 501)):
        request = AWSRequest("DELETE", f"{service.url}/{name}?{subresource}")
        signer.add_auth(request)
        url = request.url.removeprefix(service.url)
        assert plain(service, "DELETE", url)[0] == status
        assert plain(service, "DELETE", f"/{name}?{url.partition('&')[2]}")[0] == 403

    assert service.s3().head_bucket(Bucket=name)


def test_headers_in_the_query_are_obeyed(service):
    """SDKs move x-amz- headers into a presigned query, where they count as headers: kept, or refused."""
    signer = S3SigV4QueryAuth(KEYS, "s3", "us-east-1")
    javascript = "x-amz-checksum-crc32=AAAAAA%3D%3D&x-amz-sdk-checksum-algorithm=CRC32&x-id=PutObject"
    for query, status in ((f"x-amz-meta-a=4&{javascript}", 200), ("x-amz-server-side-encryption=AES256", 501)):
        request = AWSRequest("PUT", f"{service.url}/box/four?{query}")
        signer.add_auth(request)
        assert plain(service, "PUT", request.url.removeprefix(service.url), b"data")[0] == status
    url = presigned(service, "s3", "put_object", Bucket="box", Key="two", Metadata={"a": "2"})
    assert plain(service, "PUT", url, b"data")[0] == 200

    kept = [service.s3().head_object(Bucket="box", Key=key)["Metadata"] for key in ("four", "two")]
    assert kept == [{"a": "4"}, {"a": "2"}]


def test_version_2_for_everything(service):
    """The SDK creates, lists and deletes buckets and multipart uploads with the old signature."""
    s3 = service.s3(signature_version="s3")
    s3.create_bucket(Bucket="old")
    s3.put_object(Bucket="old", Key="a b/ü", Body=b"x", Metadata={"k": "v"})
    upload = s3.create_multipart_upload(Bucket="old", Key="parts")["UploadId"]

    assert "old" in [one["Name"] for one in s3.list_buckets()["Buckets"]]
    assert [one["Key"] for one in s3.list_objects(Bucket="old")["Contents"]] == ["a b/ü"]
    assert [one["Key"] for one in s3.list_objects_v2(Bucket="old")["Contents"]] == ["a b/ü"]
    assert [one["UploadId"] for one in s3.list_multipart_uploads(Bucket="old")["Uploads"]] == [upload]
    assert s3.get_bucket_location(Bucket="old")["LocationConstraint"] is None
    s3.abort_multipart_upload(Bucket="old", Key="parts", UploadId=upload)
    s3.delete_objects(Bucket="old", Delete={"Objects": [{"Key": "a b/ü"}]})
    s3.delete_bucket(Bucket="old")


def test_version_2_signs_the_bucket_of_the_host(service):
    """The host is not signed in version 2, so the bucket that it names must be."""
    query = presigned(service, "s3", "get_object", Bucket="box", Key="secret").partition("?")[2]

    assert plain(service, "GET", f"/secret?{query}", b"", {"Host": "box.objects.example"})[::2] == (200, b"secret")
    assert plain(service, "GET", f"/box/secret?{query}", b"", {"Host": "other.objects.example"})[0] == 403
