"""Checksums of bodies, without a server."""

import base64

import pytest

from sheepdog_frontend_http.checksums import CRCS, FULL_OBJECT, KINDS, checksum, encoded, of_parts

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
