"""A file on a web server, read once from its beginning to its end.

When the connection breaks, the next one asks for the rest; the server must say that the file is still the same.
"""

from __future__ import annotations

import base64
import re
import time
import urllib.parse
import urllib.request
from email.message import Message
from http import HTTPStatus
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError, URLError

from sheepdog import __version__
from sheepdog_cli.dog.images.streams import CannotRead

ANSWER_S = 30.0
PATIENCE_S = 60.0  # how long to retry without receiving a byte
RETRY_S = 1.0
_RANGE = re.compile(r"bytes (\d+)-\d+/(?:\d+|\*)")


def is_url(word: str) -> bool:
    return re.match(r"[A-Za-z][A-Za-z0-9+.-]+://", word) is not None


def shown_url(url: str) -> str:
    """The address without what may be secret in it: a password, and what follows the path."""
    parts = urllib.parse.urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"


class _Login(urllib.request.BaseHandler):
    """Sends the login of an address to that server alone, also when the server redirects."""

    def __init__(self, url: str, login: str) -> None:
        self._url = url
        self._token = base64.b64encode(urllib.parse.unquote(login).encode()).decode()

    def http_request(self, request: urllib.request.Request) -> urllib.request.Request:
        if self._token and _same_server(self._url, request.full_url):
            request.add_unredirected_header("Authorization", f"Basic {self._token}")
        return request

    https_request = http_request


def _same_server(first: str, later: str) -> bool:
    """The same scheme, host and port, or the same host moving from HTTP to HTTPS at the default ports."""
    one, other = urllib.parse.urlsplit(first), urllib.parse.urlsplit(later)
    upgraded = (other.scheme, one.port, other.port) == ("https", None, None)
    return one.hostname == other.hostname and (upgraded or (one.scheme, one.port) == (other.scheme, other.port))


class Download:
    """The file at a URL."""

    def __init__(self, url: str) -> None:
        """:raises CannotRead: the request failed; the message quotes the server."""
        parts = urllib.parse.urlsplit(url.strip())
        if parts.scheme.lower() not in ("http", "https"):
            raise CannotRead(f"only http:// and https:// URLs are supported, not {parts.scheme}://")
        login, _, host = parts.netloc.rpartition("@")
        path = urllib.parse.quote(parts.path, safe="/%:@!$&'()*+,;=~-._")
        self._url = urllib.parse.urlunsplit((parts.scheme, host, path, parts.query, ""))
        self._headers = {"User-Agent": f"sheepdog/{__version__}", "Accept-Encoding": "identity"}
        self._opener = urllib.request.build_opener(_Login(self._url, login))
        self._at = 0
        self._response: Any = None  # Any: what an opener returns has no type
        try:
            headers = self._open()
        except HTTPError as error:
            raise CannotRead(f"the server answers {_words(error)}") from None
        except (OSError, HTTPException, ValueError) as error:
            raise CannotRead(f"the server cannot be reached: {_reason(error)}") from None
        length = headers.get("Content-Length", "")
        self.length = int(length) if length.isdecimal() else None
        """In bytes; ``None`` if the server does not say."""
        # A weak ETag does not guarantee identical bytes.
        tag = headers.get("ETag", "")
        self._same = tag if tag and not tag.startswith("W/") else headers.get("Last-Modified")
        self._has_parts = headers.get("Accept-Ranges", "").lower() == "bytes" and self._same is not None
        address = shown_url(url) + (f"?{parts.query}" if parts.query else "")
        self.identity = f"{address} {self.length} {self._same}" if self._same else ""
        """Empty if the server gives nothing by which a change of the file could be detected. It may hold a secret."""

    def _open(self) -> Message:
        headers = dict(self._headers)
        if self._at:
            headers["Range"] = f"bytes={self._at}-"
            if self._same:
                headers["If-Range"] = self._same
        request = urllib.request.Request(self._url, headers=headers)
        self._response = self._opener.open(request, timeout=ANSWER_S)
        found: Message = self._response.headers
        return found

    def skip(self, count: int) -> bool:
        """Skips the next bytes. Returns False if the server does not support ranges."""
        if self._has_parts:
            self.close()
            self._at += count
        return self._has_parts

    def readinto(self, view: memoryview, /) -> int:
        """:raises CannotRead: the rest cannot be downloaded."""
        if self._at == self.length:
            return 0
        deadline = time.monotonic() + PATIENCE_S
        pause_s = 0.0
        while True:
            reason = "it ends too early"
            try:
                if self._response is None:
                    self._resume()
                count: int = self._response.readinto(view)
                if count or self.length is None:
                    self._at += count
                    return count
            except HTTPError as error:
                if error.code < HTTPStatus.INTERNAL_SERVER_ERROR:
                    raise CannotRead(f"the connection broke, and now the server answers {_words(error)}") from None
                reason = f"the server answers {_words(error)}"
            except (OSError, HTTPException) as error:
                reason = _reason(error)
            self.close()
            if time.monotonic() + pause_s > deadline:
                raise CannotRead(f"the connection broke after {self._at} bytes: {reason}")
            time.sleep(pause_s)
            pause_s = RETRY_S

    def _resume(self) -> None:
        """Reconnects, and requests the rest of the file.

        :raises CannotRead: the server cannot resume, or the file has changed.
        """
        headers = self._open()
        if not self._at:
            return
        begin = _RANGE.match(headers.get("Content-Range", ""))
        partial = self._response.status == HTTPStatus.PARTIAL_CONTENT
        if not self._same or not partial or begin is None or int(begin[1]) != self._at:
            raise CannotRead(
                f"the connection broke, and the server cannot resume at offset {self._at} or the file has changed"
            )

    def close(self) -> None:
        if self._response is not None:
            self._response.close()
            self._response = None


def _words(error: HTTPError) -> str:
    try:
        phrase = HTTPStatus(error.code).phrase
    except ValueError:
        phrase = ""
    return f"{error.code} {error.reason or phrase}".rstrip()


def _reason(error: Exception) -> str:
    if isinstance(error, URLError) and isinstance(error.reason, Exception):
        return _reason(error.reason)
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    return str(error) or type(error).__name__
