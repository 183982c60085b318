"""Swift as the original service has it, row by row, and what authentication adds."""

from __future__ import annotations

import http.client
import json
import threading

import pytest

from sheepdog.testing.processes.cluster import wait_until
from sheepdog_frontend_http.swift import upload_name

from .conftest import check_whole
from .served import ALICE, READER, Service

MiB = 1024 * 1024


@pytest.fixture(scope="module")
def service():
    with Service("swift,anonymous") as service:
        yield service


@pytest.fixture(scope="module")
def call(service):
    """``(status, headers, body) = call("PUT", "/v1/a", body, Header="value")``"""

    def ask(method, path, body=b"", **headers):
        connection = http.client.HTTPConnection(service.addresses[0], timeout=20)
        try:
            connection.request(method, path, body=body, headers={k.replace("_", "-"): v for k, v in headers.items()})
            answer = connection.getresponse()
            return answer.status, {k.lower(): v for k, v in answer.getheaders()}, answer.read()
        finally:
            connection.close()

    return ask


def test_every_row(call):
    """Each method on account, container and object, in each state, has the status of the original."""
    steps = [
        ("HEAD", "/v1/acc", {}, 401), ("GET", "/v1/acc", {}, 404), ("DELETE", "/v1/acc", {}, 404),
        ("PUT", "/v1/acc/box", {}, 404), ("PUT", "/v1/acc", {}, 201), ("PUT", "/v1/acc", {}, 202),
        ("POST", "/v1/acc", {}, 501), ("HEAD", "/v1/acc", {}, 204), ("GET", "/v1/acc", {}, 200),
        ("HEAD", "/v1/acc/box", {}, 404), ("GET", "/v1/acc/box", {}, 404), ("DELETE", "/v1/acc/box", {}, 404),
        ("PUT", "/v1/acc/box/x", {}, 404), ("PUT", "/v1/acc/box", {}, 201), ("PUT", "/v1/acc/box", {}, 202),
        ("POST", "/v1/acc/box", {}, 501), ("HEAD", "/v1/acc/box", {}, 204), ("GET", "/v1/acc/box", {}, 200),
        ("GET", "/v1/acc/box/x", {}, 404), ("HEAD", "/v1/acc/box/x", {}, 404), ("DELETE", "/v1/acc/box/x", {}, 404),
        ("PUT", "/v1/acc/box/x", {}, 201), ("PUT", "/v1/acc/box/x", {}, 201), ("POST", "/v1/acc/box/x", {}, 501),
        ("GET", "/v1/acc/box/x", {}, 200), ("HEAD", "/v1/acc/box/x", {}, 200),
        ("PUT", "/v1/acc/box/none", {"FLAG": "eof"}, 404), ("PUT", "/v1/acc/box/x", {"FLAG": "append"}, 409),
        ("PUT", "/v1/acc/box/half", {"FLAG": "append"}, 201), ("GET", "/v1/acc/box/half", {}, 206),
        ("HEAD", "/v1/acc/box/half", {}, 206), ("PUT", "/v1/acc/box/half", {}, 409),
        ("DELETE", "/v1/acc/box/half", {}, 409), ("DELETE", "/v1/acc/box", {}, 409), ("DELETE", "/v1/acc", {}, 409),
        ("DELETE", "/v1/acc/box/half", {"Force": "true"}, 204), ("DELETE", "/v1/acc/box/x", {}, 204),
        ("DELETE", "/v1/acc/box", {}, 204), ("DELETE", "/v1/acc", {}, 204), ("GET", "/v1", {}, 404),
        ("PATCH", "/v1/acc", {}, 400), ("PUT", "/v1/acc/" + "x" * 256, {}, 400), ("PUT", "/v1/%FF", {}, 400),
    ]  # fmt: skip
    for method, path, headers, status in steps:
        assert call(method, path, b"data" if status == 201 else b"", **headers)[0] == status, (method, path, headers)


def test_counts_ranges_and_listings(call):
    """Numbers follow every change; ranges are exact; listings are names one per line, or JSON."""
    call("PUT", "/v1/media")
    call("PUT", "/v1/media/clips")
    data = bytes(range(256)) * 4
    assert call("PUT", "/v1/media/clips/2026/a%20b%25.bin", data, Content_Type="video/x")[0] == 201
    call("PUT", "/v1/media/clips/2026/other", b"1234567")
    call("PUT", "/v1/media/clips/top", b"")

    _, headers, _ = call("HEAD", "/v1/media")
    assert [headers[f"x-account-{key}"] for key in ("container-count", "object-count", "bytes-used")] == [
        "1",
        "3",
        "1031",
    ]
    _, headers, _ = call("HEAD", "/v1/media/clips")
    assert [headers[f"x-container-{key}"] for key in ("object-count", "bytes-used")] == ["3", "1031"]
    assert call("GET", "/v1/media")[2] == b"clips\n"
    assert call("GET", "/v1/media/clips")[2] == b"2026/a b%.bin\n2026/other\ntop\n"
    assert call("GET", "/v1/media/clips?delimiter=/")[2] == b"2026/\ntop\n"
    assert call("GET", "/v1/media/clips?limit=1&marker=2026/a%20b%25.bin")[2] == b"2026/other\n"
    rows = json.loads(call("GET", "/v1/media/clips?format=json&prefix=2026/a")[2])
    assert [(row["name"], row["bytes"], row["content_type"]) for row in rows] == [("2026/a b%.bin", 1024, "video/x")]

    path = "/v1/media/clips/2026/a%20b%25.bin"
    for text, status, body in (
        ("bytes=100-199", 200, data[100:200]), ("bytes=0-0", 200, data[:1]), ("bytes=1000-2000", 200, data[1000:]),
        ("bytes=1020-", 206, data[1020:]), ("bytes=-4", 206, data[-4:]), ("bytes=1024-1030", 416, None),
        ("bytes=9-3", 416, None), ("lines=1-2", 416, None),
    ):  # fmt: skip
        got = call("GET", path, Range=text)
        assert got[0] == status and (body is None or got[2] == body), text
    status, headers, body = call("HEAD", path)
    assert (status, headers["content-length"], body) == (200, "1024", b"")
    assert headers["created"].endswith("GMT") and headers["last-modified"].endswith("GMT")
    assert call("GET", "/v1/media/clips/top")[::2] == (200, b"")


def test_append(call):
    """Pieces of all sizes, one after the other, are one object once it is ended."""
    call("PUT", "/v1/app")
    call("PUT", "/v1/app/end")
    pieces = [
        bytes([number]) * size for number, size in enumerate((MiB, 4 * MiB, 0, 7 * MiB + 3, 4 * MiB - 4, 1, 8 * MiB))
    ]
    for piece in pieces:
        assert call("PUT", "/v1/app/end/x", piece, FLAG="append")[0] == 201
    assert call("HEAD", "/v1/app/end")[1]["x-container-bytes-used"] == str(sum(map(len, pieces)))
    assert call("PUT", "/v1/app/end/x", FLAG="eof")[0] == 201

    assert call("GET", "/v1/app/end/x")[2] == b"".join(pieces)


def test_one_upload_at_a_time(service, call):
    """During an upload, a second upload and a deletion are refused. A forced deletion succeeds."""
    call("PUT", "/v1/one")
    call("PUT", "/v1/one/box")

    def begun():
        return upload_name(b"x") in check_whole(service.hypervolumes, "one/box", strict=False)

    for force in (False, True):
        slow = http.client.HTTPConnection(service.addresses[0], timeout=20)
        slow.putrequest("PUT", "/v1/one/box/x")
        slow.putheader("Content-Length", "10")
        slow.endheaders(b"12345")
        wait_until(lambda: service.call(begun), "the first upload to begin")
        assert call("PUT", "/v1/one/box/x", b"second")[0] == 409
        assert call("DELETE", "/v1/one/box/x")[0] == 409
        if force:
            assert call("DELETE", "/v1/one/box/x", Force="true")[0] in (204, 404)
        slow.send(b"67890")
        answer = slow.getresponse()
        assert answer.status == (409 if force else 201)
        slow.close()
    assert call("GET", "/v1/one/box/x")[0] == 404


def test_many_uploads_of_one_name(call):
    """Of n at once some are refused, and what is there is one of the others as a whole."""
    call("PUT", "/v1/many")
    call("PUT", "/v1/many/box")
    results = {}

    def put(number):
        results[number] = call("PUT", "/v1/many/box/x", bytes([number]) * 5 * MiB)[0]

    threads = [threading.Thread(target=put, args=(number,)) for number in range(5)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    won = [number for number, status in results.items() if status == 201]
    assert won and set(results.values()) <= {201, 409}
    assert call("GET", "/v1/many/box/x")[2] in [bytes([number]) * 5 * MiB for number in won]


def test_users():
    """Name and key give a token, which opens the user's own account alone; without one nothing is possible."""
    with Service("swift") as service:

        def call(method, path, **headers):
            connection = http.client.HTTPConnection(service.addresses[0], timeout=20)
            connection.request(method, path, headers={k.replace("_", "-"): v for k, v in headers.items()})
            answer = connection.getresponse()
            answer.read()
            connection.close()
            return answer.status, {k.lower(): v for k, v in answer.getheaders()}

        status, headers = call("GET", "/v1/s3")
        assert status == 401 and headers["www-authenticate"].startswith("Swift")
        assert call("GET", "/auth/v1.0", X_Auth_User="alice", X_Auth_Key="wrong")[0] == 401
        tokens = {}
        for user in (ALICE, READER):
            status, headers = call("GET", "/auth/v1.0", X_Auth_User=f"s3:{user.name}", X_Auth_Key=user.secret)
            assert status == 200 and headers["x-storage-url"] == f"{service.url}/v1/s3"
            tokens[user.name] = headers["x-auth-token"]
        assert call("PUT", "/v1/s3/box", X_Auth_Token=tokens["alice"])[0] == 201
        assert call("GET", "/v1/s3/box", X_Auth_Token=tokens["reader"])[0] == 200
        assert call("PUT", "/v1/s3/box/x", X_Auth_Token=tokens["reader"])[0] == 403
        assert call("GET", "/v1/another", X_Auth_Token=tokens["alice"])[0] == 403
        assert call("GET", "/v1/s3", X_Auth_Token=tokens["alice"][:-1] + "x")[0] == 401


def test_ending_a_complete_object_keeps_its_data(call):
    """FLAG: eof for an object that was stored in one piece changes none of its bytes."""
    call("PUT", "/v1/eof")
    call("PUT", "/v1/eof/box")
    data = bytes(range(256)) * 1000
    call("PUT", "/v1/eof/box/x", data)

    assert call("PUT", "/v1/eof/box/x", FLAG="eof")[0] == 201

    assert call("GET", "/v1/eof/box/x")[2] == data


def test_promises_that_are_not_kept_are_refused(call):
    """Expiry, access lists and versions get 501 and change nothing; If-None-Match is obeyed."""
    call("PUT", "/v1/honest")
    assert call("PUT", "/v1/honest/box", X_Container_Read=".r:*")[0] == 501
    assert call("DELETE", "/v1/honest?bulk-delete")[0] == 501
    assert call("PUT", "/v1/honest/box")[0] == 201
    assert call("PUT", "/v1/honest/box/x", b"1", X_Delete_After="60")[0] == 501
    assert [call("PUT", "/v1/honest/box/x", data, If_None_Match="*")[0] for data in (b"2", b"3")] == [201, 412]

    assert call("GET", "/v1/honest/box/x")[2] == b"2"
