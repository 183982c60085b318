"""FastCGI for the HTTP server: one request of a web server is translated into HTTP, and its answer back.

The translation is of bytes, so the parser, the limits and the application are those of every other connection. A
connection carries one request in the role of a responder, which is what web servers send by default. The records are
those of the FastCGI Specification 1.0.
"""

from __future__ import annotations

import re
from struct import Struct
from typing import Final
from urllib.parse import quote_from_bytes, unquote_to_bytes

from sheepdog.errors import ProtocolError

VERSION: Final = 1  # the first byte of every record; no HTTP request begins with it
NO_QUERY: Final = b"x-fastcgi-no-query"
"""The header of a request whose web server has not said whether it had a query."""

_HEAD: Final = Struct(">BBHHBx")  # version, type, request, bytes of content, bytes of padding
_BEGIN, _END, _PARAMS, _STDIN, _STDOUT = 1, 3, 4, 5, 6
_RESPONDER: Final = b"\0\1"
_CONTENT_BYTES_MAX: Final = 0xFFF8
_TOKEN: Final = re.compile(rb"[-!#$%&'*+.^_`|~0-9A-Za-z]+")
_HOP_BY_HOP: Final = (b"connection", b"content-length", b"expect", b"keep-alive", b"transfer-encoding", b"upgrade")
_AS_HEADERS: Final = {b"CONTENT_TYPE": b"content-type", b"FORCE": b"force", b"REQUEST_SCHEME": b"x-forwarded-proto"}


class FastCgi:
    """The translation of one connection. It does no I/O."""

    def __init__(self, params_bytes_max: int) -> None:
        self._params_bytes_max = params_bytes_max
        self._buffer = bytearray()
        self._params = bytearray()
        self._request = 0
        self._expected = _BEGIN  # the type of the next record; 0 after the last one
        self._left: int | None = None  # bytes of the body, if they were announced
        self._answering = False

    @property
    def complete(self) -> bool:
        """Whether the last record of the request has arrived."""
        return not self._expected

    def received(self, data: bytes) -> bytes:
        """Translates received records into the next bytes of the HTTP request.

        :raises ProtocolError: the records are not a valid request, or its parameters are too long.
        """
        self._buffer += data
        translated, at = [], 0
        while len(self._buffer) - at >= _HEAD.size:
            version, kind, request, length, padding = _HEAD.unpack_from(self._buffer, at)
            if version != VERSION or not kind or kind != self._expected or request != (self._request or request or -1):
                raise ProtocolError(f"a FastCGI record of version {version} and type {kind} is not expected here")
            start = at + _HEAD.size
            if len(self._buffer) < start + length + padding:
                break
            self._request = request
            translated.append(self._record(bytes(self._buffer[start : start + length])))
            at = start + length + padding
        del self._buffer[:at]
        return b"".join(translated)

    def _record(self, content: bytes) -> bytes:
        if self._expected == _BEGIN:
            if not content.startswith(_RESPONDER):
                raise ProtocolError("only the FastCGI role of a responder is served")
            self._expected = _PARAMS
            return b""
        if self._expected == _PARAMS:
            self._params += content
            if len(self._params) > self._params_bytes_max:
                raise ProtocolError(f"FastCGI parameters may take {self._params_bytes_max} bytes")
            if content:
                return b""
            self._expected = _STDIN
            return self._head(_pairs(bytes(self._params)))
        if not content:
            self._expected = 0
        if self._left is None:
            return b"%x\r\n%s\r\n" % (len(content), content)
        self._left -= len(content)
        if self._left < 0 or (self._left and not content):
            raise ProtocolError("the length of the FastCGI body does not match CONTENT_LENGTH")
        return content

    def _head(self, pairs: list[tuple[bytes, bytes]]) -> bytes:
        params = dict(pairs)
        sent, _, query = params.get(b"REQUEST_URI", b"").partition(b"?")
        # DOCUMENT_URI counts, because the web server may have rewritten it. Signatures need the client's spelling.
        path = params.get(b"DOCUMENT_URI")
        target = sent if path is None or (sent and unquote_to_bytes(sent) == path) else quote_from_bytes(path).encode()
        query = params.get(b"QUERY_STRING", query)
        target += b"?" + query if query else b""
        headers = [(name[5:].lower().replace(b"_", b"-"), value) for name, value in pairs if name.startswith(b"HTTP_")]
        headers = [(name, value) for name, value in headers if value and name not in _HOP_BY_HOP]
        hosts = [header for header in headers if header[0] == b"host"]
        for repeated in hosts[1:]:  # a web server may add a host to that of the client, and HTTP allows only one
            headers.remove(repeated)
        given = {name for name, _ in headers}
        headers += [(name, params[key]) for key, name in _AS_HEADERS.items() if params.get(key) and name not in given]
        if b"QUERY_STRING" not in params and b"REQUEST_URI" not in params:
            headers.append((NO_QUERY, b"1"))
        if length := params.get(b"CONTENT_LENGTH"):
            if not re.fullmatch(rb"[0-9]{1,18}", length):
                raise ProtocolError("CONTENT_LENGTH is not a number")
            self._left = int(length)
        headers.append((b"content-length", length) if length else (b"transfer-encoding", b"chunked"))
        method = params.get(b"REQUEST_METHOD", b"")
        if not _TOKEN.fullmatch(method) or not re.fullmatch(rb"/[^\x00-\x20]*", target):
            raise ProtocolError("FastCGI needs REQUEST_METHOD, and a path in DOCUMENT_URI or REQUEST_URI")
        if any(not _TOKEN.fullmatch(name) or re.search(rb"[\r\n\0]", value) for name, value in headers):
            raise ProtocolError("a FastCGI parameter cannot be a header")
        lines = [b"%s %s HTTP/1.1" % (method, target), *map(b": ".join, headers), b"connection: close", b"", b""]
        return b"\r\n".join(lines)

    def answer(self, data: bytes) -> bytes:
        """The records for the next bytes of the HTTP answer, which must state its length."""
        if not self._answering:
            self._answering = True
            data = b"Status:" + data.removeprefix(b"HTTP/1.1")
        pieces = (data[at : at + _CONTENT_BYTES_MAX] for at in range(0, len(data), _CONTENT_BYTES_MAX))
        return b"".join(self._packed(_STDOUT, piece) for piece in pieces)

    def end(self) -> bytes:
        """The records that end the answer."""
        return self._packed(_STDOUT, b"") + self._packed(_END, bytes(8))

    def _packed(self, kind: int, content: bytes) -> bytes:
        return _HEAD.pack(VERSION, kind, self._request, len(content), 0) + content


def _pairs(data: bytes) -> list[tuple[bytes, bytes]]:
    """(name, value) of the parameters. A length takes one byte, or four with the highest bit set."""
    pairs, at = [], 0
    while at < len(data):
        lengths = []
        for _ in range(2):
            size = 4 if data[at : at + 1] >= b"\x80" else 1
            lengths.append(int.from_bytes(data[at : at + size], "big") & 0x7FFFFFFF)
            at += size
        middle, end = at + lengths[0], at + sum(lengths)
        if end > len(data):
            raise ProtocolError("a FastCGI parameter is cut off")
        pairs.append((data[at:middle], data[middle:end]))
        at = end
    return pairs
