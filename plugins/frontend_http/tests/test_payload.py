"""Checksums of bodies, and forms, without a server."""

import base64

import pytest

from sheepdog_frontend_http.checksums import CRCS, FULL_OBJECT, KINDS, checksum, encoded, of_parts
from sheepdog_frontend_http.http import Request
from sheepdog_frontend_http.s3_form import Form

# of "123456789": the check values that catalogues of CRCs give, and the digests of hashlib's standards
KNOWN = {
    "crc32": "y/Q5Jg==",
    "crc32c": "4waSgw==",
    "crc64nvme": "rosUhgp5mIg=",
    "sha1": "98O8HYCOBHMq32eZZczDTKeuNEE=",
    "sha256": "FeKw08M4keuw8e9gnsQZQgwg4yDOlMZfvIwzEkSOsiU=",
}


@pytest.mark.parametrize("kind", KINDS)
def test_known_values(kind):
    """Each kind gives its known value, whatever pieces the data comes in."""
    one = checksum(kind)
    for piece in (b"1234", b"", bytearray(b"5678"), memoryview(b"9")):
        one.update(piece)

    assert len(one.digest()) == len(base64.b64decode(KNOWN[kind]))
    assert base64.b64encode(one.digest()).decode() == KNOWN[kind]


@pytest.mark.parametrize("kind", CRCS)
def test_crcs_of_parts_combine(kind):
    """The CRCs of parts give that of all their bytes."""
    parts = []
    for data in (b"1234", b"56789", b""):
        one = checksum(kind)
        one.update(data)
        parts.append((encoded({kind: one})[kind], len(data)))

    assert of_parts(kind, FULL_OBJECT, parts) == KNOWN[kind]


@pytest.mark.anyio
async def test_a_form_byte_by_byte():
    """Fields and file come out whole, also where the file has what begins like the boundary."""
    body = iter(
        b'--b1\r\nContent-Disposition: form-data; name="Key"\r\n\r\n\xc3\xbc/${filename}\r\n'
        b'--b1\r\nContent-Disposition: form-data; name="file"; filename="a.txt"\r\n\r\nx\r\n--b2\r\n--b1--\r\n'
    )

    async def receive():
        return {"type": "http.request", "body": bytes([next(body)]), "more_body": True}

    headers = [(b"content-type", b"multipart/form-data; boundary=b1")]
    scope = {"method": "POST", "raw_path": b"/box", "query_string": b"", "scheme": "http", "headers": headers}
    form = await Form.read(Request(scope, receive))

    assert form.fields == {"key": "ü/a.txt"}
    assert b"".join([piece async for piece in form.file()]) == b"x\r\n--b2"
