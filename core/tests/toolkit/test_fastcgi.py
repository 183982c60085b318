"""FastCGI records become one well-formed HTTP request, or are refused."""

import struct

import pytest

from sheepdog.errors import ProtocolError
from sheepdog.toolkit.net.fastcgi import FastCgi

BASIC = {"REQUEST_METHOD": "PUT", "DOCUMENT_URI": "/v1/a b", "QUERY_STRING": "", "CONTENT_LENGTH": "4"}


def record(kind, content=b"", request=7):
    return struct.pack(">BBHHBx", 1, kind, request, len(content), 3) + content + bytes(3)


def head(**params):
    def length(text):
        return bytes([len(text)]) if len(text) < 128 else struct.pack(">I", len(text) | 1 << 31)

    pairs = {name: value for name, value in {**BASIC, **params}.items() if value is not None}
    packed = b"".join(length(name) + length(value) + (name + value).encode() for name, value in pairs.items())
    return record(1, b"\0\1" + bytes(6)) + record(4, packed[:9]) + record(4, packed[9:]) + record(4)


def test_a_request_in_any_pieces():
    """Parameters become the request line and headers, byte by byte as well as at once."""
    data = head(HTTP_X_LONG="x" * 200, HTTP_RANGE="", FORCE="true", HTTP_EXPECT="100-continue")
    data += record(5, b"da") + record(5, b"ta") + record(5)
    translation = FastCgi(1000)

    translated = b"".join(translation.received(bytes([byte])) for byte in data)

    assert translated == FastCgi(1000).received(data)
    assert translated.split(b"\r\n") == [
        b"PUT /v1/a%20b HTTP/1.1", b"x-long: " + b"x" * 200, b"force: true", b"content-length: 4",
        b"connection: close", b"", b"data",
    ]  # fmt: skip


def test_a_body_without_a_length_is_not_dropped():
    """A web server that does not buffer uploads sends no CONTENT_LENGTH for a chunked one."""
    translated = FastCgi(1000).received(head(CONTENT_LENGTH="") + record(5, b"data") + record(5))

    assert translated.endswith(b"transfer-encoding: chunked\r\nconnection: close\r\n\r\n4\r\ndata\r\n0\r\n\r\n")


@pytest.mark.parametrize(
    ("params", "target"),
    [
        ({"REQUEST_URI": "/v1/%61%20b?x=1", "QUERY_STRING": None}, b"/v1/%61%20b?x=1"),
        ({"REQUEST_URI": "/rewritten?x=1", "QUERY_STRING": "y"}, b"/v1/a%20b?y"),
    ],
)
def test_the_spelling_of_the_client_stays_unless_the_path_was_rewritten(params, target):
    """REQUEST_URI is used where it means DOCUMENT_URI."""
    assert FastCgi(1000).received(head(**params)).split()[1] == target


@pytest.mark.parametrize(
    "data",
    [
        head(HTTP_A="b\r\nforce: true"), head(REQUEST_METHOD="GET / HTTP/1.1\r\n"), head(QUERY_STRING="a b"),
        head(CONTENT_LENGTH="x"), head(DOCUMENT_URI=None), head(HTTP_A="a" * 1000), head() + record(5, b"longer"),
        head() + record(5, b"a") + record(5), head() + record(5, b"a", request=8), head() + record(2),
        record(1, b"\0\2" + bytes(6)), record(1, b"\0\1") + record(4, b"\x05\x05a") + record(4),
    ],
    ids=range(12),
)  # fmt: skip
def test_what_is_refused(data):
    """Nothing can add a header or a request, change the length of the body, or exceed the limit."""
    with pytest.raises(ProtocolError):
        FastCgi(1000).received(data)
