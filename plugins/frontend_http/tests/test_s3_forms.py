"""What browsers need: CORS, and uploads from forms with a signed policy."""

from __future__ import annotations

import random

import pytest
from urllib3 import encode_multipart_formdata

from sheepdog.api import HttpUser

from .served import ALICE, READER, Service
from .test_s3 import plain, refusal
from .world import run

BOB = HttpUser("bob", "BOBKEY", "bob's secret", account="other")
PAGE = "https://app.example"
RULES = [
    {"AllowedOrigins": ["https://*.example"], "AllowedMethods": ["PUT", "POST"], "AllowedHeaders": ["X-Amz-*"],
     "ExposeHeaders": ["ETag"], "MaxAgeSeconds": 60, "ID": "writers"},
    {"AllowedOrigins": ["*"], "AllowedMethods": ["GET"]},
]  # fmt: skip


@pytest.fixture(scope="module")
def service():
    with Service("s3", users=(ALICE, READER, BOB)) as service:
        service.s3().create_bucket(Bucket="box")
        service.s3().put_bucket_cors(Bucket="box", CORSConfiguration={"CORSRules": RULES})
        yield service


@pytest.fixture(scope="module")
def s3(service):
    return service.s3(signature_version="s3v4")


def preflight(service, path, origin, method, headers=""):
    asked = {"Origin": origin, "Access-Control-Request-Method": method, "Access-Control-Request-Headers": headers}
    return plain(service, "OPTIONS", path, b"", asked)[:2]


def test_preflights(service):
    """The first rule that allows origin, method and all headers answers; without one the browser is refused."""
    status, headers = preflight(service, "/box/x", PAGE, "PUT", "x-amz-meta-a, X-Amz-Date")

    assert status == 200
    assert {name.removeprefix("access-control-"): value for name, value in headers.items() if "access-" in name} == {
        "allow-origin": PAGE, "allow-credentials": "true", "allow-methods": "PUT, POST", "expose-headers": "ETag",
        "allow-headers": "x-amz-meta-a, x-amz-date", "max-age": "60",
    }  # fmt: skip
    assert preflight(service, "/box/x", "https://elsewhere", "GET")[1]["access-control-allow-origin"] == "*"
    for asked in (("https://app.example.org", "PUT"), (PAGE, "DELETE"), (PAGE, "PUT", "authorization")):
        assert preflight(service, "/box/x", *asked)[0] == 403
    assert plain(service, "OPTIONS", "/box/x")[0] == 400


def test_answers_name_the_origin(service, s3):
    """Successes and refusals can be read by an allowed origin only, and CORS grants no access."""
    url = s3.generate_presigned_url("put_object", Params={"Bucket": "box", "Key": "x"}).removeprefix(service.url)
    for path, origin, expected in (
        (url, PAGE, (200, PAGE)),
        ("/box/x", PAGE, (403, PAGE)),
        (url, "https://no", (200, None)),
    ):
        status, headers, _ = plain(service, "PUT", path, b"x", {"Origin": origin})
        assert (status, headers.get("access-control-allow-origin")) == expected
        assert "Origin" in headers["vary"]


def test_rules_come_and_go(service):
    """Rules are returned as they were given, belong to one account's bucket, and do not keep it from being deleted."""
    bob = service.s3(BOB)
    bob.create_bucket(Bucket="bobs")
    assert refusal(bob.get_bucket_cors, Bucket="bobs") == (404, "NoSuchCORSConfiguration")
    wrong = {"CORSRules": [{"AllowedOrigins": ["*"], "AllowedMethods": ["PATCH"]}]}
    assert refusal(bob.put_bucket_cors, Bucket="bobs", CORSConfiguration=wrong) == (400, "InvalidRequest")
    bob.put_bucket_cors(Bucket="bobs", CORSConfiguration={"CORSRules": RULES})
    assert bob.get_bucket_cors(Bucket="bobs")["CORSRules"] == RULES
    assert preflight(service, "/bobs", PAGE, "POST")[0] == 200
    bob.delete_bucket_cors(Bucket="bobs")
    assert preflight(service, "/bobs", PAGE, "POST")[0] == 403

    bob.put_bucket_cors(Bucket="bobs", CORSConfiguration={"CORSRules": RULES})
    bob.delete_bucket(Bucket="bobs")
    bob.create_bucket(Bucket="bobs")
    assert refusal(bob.get_bucket_cors, Bucket="bobs")[0] == 404


def post(service, fields, data=b"data", *, cut=0, bucket="box"):
    body, kind = encode_multipart_formdata([*fields.items(), ("file", ("C:\\photos\\cat.jpg", data)), ("submit", "Go")])
    return plain(service, "POST", f"/{bucket}", body[: len(body) - cut], {"Content-Type": kind, "Origin": PAGE})


def form(s3, key, fields=None, conditions=(), **more):
    conditions = [*conditions, *({name: value} for name, value in (fields or {}).items())]
    return s3.generate_presigned_post("box", key, fields, conditions, **more)["fields"]


@pytest.mark.parametrize("version", ["s3", "s3v4"])
def test_an_upload_from_a_form(service, s3, version):
    """The file is stored under its name with the headers of the form, however large it is."""
    data = random.Random(1).randbytes(5 * 1024 * 1024)
    given = {"Content-Type": "image/jpeg", "x-amz-meta-by": "alice", "acl": "private", "success_action_status": "201"}
    fields = form(service.s3(signature_version=version), version + "/${filename}", given)

    status, headers, body = post(service, fields, data)

    assert (status, headers["access-control-allow-origin"]) == (201, PAGE)
    assert f"<Key>{version}/cat.jpg</Key>".encode() in body
    got = s3.get_object(Bucket="box", Key=f"{version}/cat.jpg")
    assert (got["ContentType"], got["Metadata"], got["ETag"]) == ("image/jpeg", {"by": "alice"}, headers["etag"])
    assert got["Body"].read() == data


def test_what_follows_an_upload(service, s3):
    """The browser gets 204, or is sent on to the page that the form names."""
    assert post(service, form(s3, "quiet"))[::2] == (204, b"")
    status, headers, _ = post(service, form(s3, "a b", {"success_action_redirect": f"{PAGE}/done?n=1"}))

    assert status == 303
    assert headers["location"].startswith(f"{PAGE}/done?n=1&bucket=box&key=a%20b&etag=%22")


def test_forms_that_are_refused(service, s3):
    """A form that differs from its policy, is not signed by a writer or breaks off stores nothing."""
    good = form(s3, "no", conditions=[["content-length-range", 2, 400]])
    for code, reply in (
        ("AccessDenied", post(service, {**good, "key": "not"})),
        ("AccessDenied", post(service, {**good, "x-amz-meta-extra": "1"})),
        ("AccessDenied", post(service, good, bucket="another")),
        ("AccessDenied", post(service, form(s3, "no", ExpiresIn=-5))),
        ("AccessDenied", post(service, form(service.s3(READER), "no"))),
        ("AccessDenied", post(service, {"key": "no"})),
        ("SignatureDoesNotMatch", post(service, {**good, "policy": form(s3, "no")["policy"]})),
        ("EntityTooSmall", post(service, good, b"1")),
        ("EntityTooLarge", post(service, good, bytes(401))),
        ("MalformedPOSTRequest", post(service, good, bytes(400), cut=300)),
        ("MaxPostPreDataLengthExceededError", post(service, {"x-ignore-a": "a" * 70_000, **good})),
        ("InvalidPolicyDocument", post(service, form(s3, "no", conditions=[["matches", "$key", "n"]]))),
        ("NotImplemented", post(service, form(s3, "no", {"acl": "public-read"}))),
        ("NotImplemented", post(service, form(s3, "no", {"x-amz-copy-source": "box/quiet"}))),
        ("BadDigest", post(service, form(s3, "no", {"x-amz-checksum-crc32": "AAAAAQ=="}))),
    ):
        assert f"<Code>{code}</Code>".encode() in reply[2], reply

    assert "Contents" not in s3.list_objects_v2(Bucket="box", Prefix="no")


def test_fields_that_do_not_come():
    """A client that is not authenticated yet cannot keep its request open for long."""

    async def scenario(world):
        headers = {"content-type": "multipart/form-data; boundary=b"}
        return await world.sheep[0].ask("POST", "/box", b"--b\r\n", headers, sending_s=50)

    assert run(1, scenario).texts("Code") == ["RequestTimeout"]
