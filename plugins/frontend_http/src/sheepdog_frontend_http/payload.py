"""The bodies of S3 requests: plain or in aws-chunked encoding, signed or not, with checksums in headers or trailers."""

from __future__ import annotations

import hmac
import itertools
import re
from base64 import b64decode
from collections.abc import AsyncIterator, Mapping
from hashlib import md5, sha256
from typing import Final

from anyio.lowlevel import checkpoint

from sheepdog.api import Buffer
from sheepdog_frontend_http.checksums import KINDS, PREFIX, Checksum, checksum, encoded, kind_of
from sheepdog_frontend_http.http import TooLarge
from sheepdog_frontend_http.s3_errors import S3Error
from sheepdog_frontend_http.signature import UNSIGNED, Signed

LINE_BYTES_MAX: Final = 4096
TRAILER_BYTES_MAX: Final = 16 * 1024
SIGNED_CHUNKS: Final = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"
CHUNKED: Final = (SIGNED_CHUNKS, f"{SIGNED_CHUNKS}-TRAILER", "STREAMING-UNSIGNED-PAYLOAD-TRAILER")


class Payload:
    """The body of a request, and the length and checksums that it must have."""

    def __init__(
        self,
        body: AsyncIterator[bytes],
        length: int | None,
        headers: Mapping[str, str],
        signed: Signed | None,
        *,
        own_checksums: bool = True,
    ) -> None:
        """
        :param own_checksums: the ``x-amz-checksum-`` headers describe this body.
        :raises S3Error: the headers are invalid or name an unknown algorithm.
        """
        self._body = body
        self._signed = signed
        said = headers.get("x-amz-content-sha256", UNSIGNED)
        self._chunked = said in CHUNKED
        self._chunks_signed = said.startswith(SIGNED_CHUNKS)
        self._expected: list[tuple[str, Checksum, bytes]] = []  # error code, checksum, what it must be
        self.checksums: dict[str, Checksum] = {}  # by kind
        self._stated: list[tuple[str, bytes]] = []  # (kind, value) of headers and trailers
        self._trailers: set[str] = set()  # the kinds that are announced to follow the data
        if self._chunks_signed and (signed is None or not signed.key):
            raise S3Error("InvalidRequest", "Signed chunks need a signed request")
        self.length = length
        if self._chunked:
            decoded = headers.get("x-amz-decoded-content-length", "")
            if not re.fullmatch("[0-9]{1,18}", decoded):
                raise S3Error("MissingContentLength", "X-Amz-Decoded-Content-Length is missing")
            self.length = int(decoded)
        elif said != UNSIGNED:
            if not re.fullmatch("[0-9a-f]{64}", said):
                raise S3Error(
                    "InvalidArgument", "x-amz-content-sha256 is neither a SHA-256 nor a value that S3 defines"
                )
            self._expected.append(("XAmzContentSHA256Mismatch", sha256(), bytes.fromhex(said)))
        if "content-md5" in headers:
            wanted = _decoded(headers["content-md5"], 16, "Content-MD5")
            self._expected.append(("BadDigest", md5(usedforsecurity=False), wanted))
        for name in filter(None, (part.strip().lower() for part in headers.get("x-amz-trailer", "").split(","))):
            if not self._chunked:
                raise S3Error("InvalidRequest", "x-amz-trailer needs a body in chunks (x-amz-content-sha256)")
            self._trailers.add(kind := kind_of(name.removeprefix(PREFIX)))
            self.compute(kind)
        for kind in KINDS if own_checksums else ():
            if PREFIX + kind in headers:
                self._state(kind, headers[PREFIX + kind])
        for name in ("x-amz-sdk-checksum-algorithm", "x-amz-checksum-algorithm"):
            if headers.get(name):
                self.compute(kind_of(headers[name]))

    def compute(self, kind: str) -> None:
        """Makes ``verify`` return this checksum too. Call it before ``digests``."""
        if kind not in self.checksums:
            self.checksums[kind] = checksum(kind)

    def _state(self, kind: str, text: str) -> None:
        self.compute(kind)
        self._stated.append((kind, _decoded(text, len(self.checksums[kind].digest()), PREFIX + kind)))

    @property
    def digests(self) -> list[Checksum]:
        """The checksums, which the caller must update with all data."""
        return [*(one for _, one, _ in self._expected), *self.checksums.values()]

    async def data(self) -> AsyncIterator[Buffer]:
        """The data itself, in pieces as they come.

        :raises S3Error: it is malformed, a signature is wrong, or it is not as long as announced.
        """
        count = 0
        async for piece in self._unpacked() if self._chunked else self._body:
            count += len(piece)
            if self.length is not None and count > self.length:
                break
            yield piece
        if self.length is not None and count != self.length:
            raise S3Error("IncompleteBody", f"{self.length} bytes were announced, and {count} were received")

    def verify(self) -> dict[str, str]:
        """Verifies the checksums and returns them by kind, in S3's encoding. Call it after all data was hashed.

        :raises S3Error: a checksum differs from the announced one.
        """
        for code, one, wanted in self._expected:
            if one.digest() != wanted:
                raise S3Error(code, "The data does not match its checksum")
        for kind, wanted in self._stated:
            if self.checksums[kind].digest() != wanted:
                raise S3Error("BadDigest", f"The data does not match its {kind}")
        return encoded(self.checksums)

    async def whole(self, limit: int) -> bytes:
        """All data, verified.

        :raises TooLarge: it is longer than ``limit``.
        """
        data = bytearray()
        if (self.length or 0) <= limit:
            async for piece in self.data():
                data += piece
                if len(data) > limit:
                    break
        if max(self.length or 0, len(data)) > limit:
            raise TooLarge(f"The body of this request must not exceed {limit} bytes")
        for digest in self.digests:
            digest.update(data)
        self.verify()
        return bytes(data)

    # ---- chunks

    async def _unpacked(self) -> AsyncIterator[Buffer]:
        source = _Pieces(self._body)
        before = self._signed.seed if self._signed else ""
        for count in itertools.count(1):
            if not count % 64:  # tiny chunks arrive by the thousand
                await checkpoint()
            line = await source.line()
            size_text, _, extension = line.partition(b";")
            if not re.fullmatch(rb"[0-9a-fA-F]{1,15}", size_text.strip()):
                raise S3Error("IncompleteBody", "A chunk of the body has no length")
            left = int(size_text, 16)
            last = left == 0
            hashed = sha256()
            while left:
                piece = await source.some(left)
                left -= len(piece)
                if self._chunks_signed:
                    hashed.update(piece)
                yield piece
            if self._chunks_signed:
                assert self._signed is not None, "checked by the constructor"
                signature = extension.strip().removeprefix(b"chunk-signature=")
                before = self._signed.chunk(before, hashed.hexdigest())
                if not hmac.compare_digest(signature, before.encode()):
                    raise S3Error("SignatureDoesNotMatch", "The signature of a chunk is wrong")
            if last:
                await self._read_trailers(source, before)
                return
            if await source.line():
                raise S3Error("IncompleteBody", "A chunk of the body does not end where it should")

    async def _read_trailers(self, source: _Pieces, before: str) -> None:
        lines, signed_lines = b"", b""
        missing = set(self._trailers)
        left = TRAILER_BYTES_MAX
        # Some clients put an empty line before the signature, so only the end of the body ends the trailer.
        while not await source.ended():
            line = await source.line(last=True)
            left -= len(line) + 1
            if left < 0:
                raise S3Error("MalformedTrailerError", "The trailer is too long")
            name, _, value = line.partition(b":")
            key = name.strip().lower().decode("latin-1")
            if key == "x-amz-trailer-signature" and self._chunks_signed and self._signed:
                if not hmac.compare_digest(self._signed.trailer(before, lines).encode(), value.strip()):
                    raise S3Error("SignatureDoesNotMatch", "The signature of the trailer is wrong")
                signed_lines = lines
            elif key.removeprefix(PREFIX) in missing:
                lines += key.encode("latin-1") + b":" + value.strip() + b"\n"
                missing.remove(key.removeprefix(PREFIX))
                self._state(key.removeprefix(PREFIX), value.decode("latin-1").strip())
            elif line.strip():
                raise S3Error(
                    "MalformedTrailerError", "Something follows the last chunk that x-amz-trailer does not name"
                )
        if missing:
            raise S3Error("MalformedTrailerError", f"The trailer {PREFIX}{min(missing)} was announced, but is missing")
        if self._chunks_signed and signed_lines != lines:
            raise S3Error("SignatureDoesNotMatch", "The trailer is not signed")


def _decoded(text: str, length: int, name: str) -> bytes:
    try:
        found = b64decode(text, validate=True)
    except ValueError:
        found = b""
    if len(found) != length:
        raise S3Error("InvalidDigest" if name == "Content-MD5" else "InvalidRequest", f"{name} is not a valid checksum")
    return found


class _Pieces:
    """Splits a stream of arbitrary pieces into lines and data."""

    def __init__(self, source: AsyncIterator[bytes]) -> None:
        self._source = source
        self._buffer = b""

    async def _more(self) -> bool:
        piece = await anext(self._source, None)
        self._buffer += piece or b""
        return piece is not None

    async def ended(self) -> bool:
        """Whether nothing is left."""
        return not self._buffer and not await self._more()

    async def line(self, *, last: bool = False) -> bytes:
        """The next line, without its line end. :param last: the end of the body ends the line too."""
        while (at := self._buffer.find(b"\n")) < 0:
            if len(self._buffer) > LINE_BYTES_MAX:
                raise S3Error("IncompleteBody", "The body has no chunks")
            if not await self._more():
                if not last:
                    raise S3Error("IncompleteBody", "The body ends in the middle of a chunk")
                self._buffer += b"\n"
        line, self._buffer = self._buffer[:at], self._buffer[at + 1 :]
        return line.removesuffix(b"\r")

    async def some(self, most: int) -> bytes:
        """The next 1 to ``most`` bytes."""
        while not self._buffer:
            if not await self._more():
                raise S3Error("IncompleteBody", "The body ends in the middle of a chunk")
        piece, self._buffer = self._buffer[:most], self._buffer[most:]
        return piece
