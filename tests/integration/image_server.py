"""A web server on the loopback that has one file, and the faults of servers and networks."""

from __future__ import annotations

import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import TracebackType


class ImageServer:
    """Serves ``data`` at ``url`` inside a ``with`` block.

    :param parts: it can send the rest of the file alone.
    :param breaks_after: each connection breaks after so many bytes.
    :param stops_at: nothing behind that byte is sent until ``go_on`` is set.
    """

    def __init__(
        self,
        data: bytes,
        *,
        parts: bool = True,
        length: bool = True,
        breaks_after: int = 1 << 60,
        stops_at: int = 1 << 60,
    ) -> None:
        self.data = data
        self.parts = parts
        self.length = length
        self.breaks_after = breaks_after
        self.stops_at = stops_at
        self.tag = '"one"'
        self.go_on = threading.Event()
        self.begins: list[int] = []  # of what was asked for, by request
        self.headers: list[dict[str, str]] = []
        ours = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                ours._answer(self)

            def log_message(self, *_: object) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._server.daemon_threads = True
        self.address = f"127.0.0.1:{self._server.server_address[1]}"
        self.url = f"http://{self.address}/images/disk%20one.img"

    def _answer(self, request: BaseHTTPRequestHandler) -> None:
        self.headers.append(dict(request.headers))
        if request.path.startswith("/redirect?"):
            request.send_response(302)
            request.send_header("Location", request.path.partition("?")[2])
            request.end_headers()
            return
        if not request.path.startswith("/images/"):
            request.send_error(404)
            return
        wanted = re.match(r"bytes=(\d+)-", request.headers.get("Range", ""))
        same = request.headers.get("If-Range", self.tag) == self.tag
        begin = int(wanted[1]) if wanted and self.parts and same else 0
        self.begins.append(begin)
        request.send_response(206 if begin else 200)
        if begin:
            request.send_header("Content-Range", f"bytes {begin}-{len(self.data) - 1}/{len(self.data)}")
        if self.parts:
            request.send_header("Accept-Ranges", "bytes")
        if self.length:
            request.send_header("Content-Length", str(len(self.data) - begin))
        request.send_header("ETag", self.tag)
        request.end_headers()
        end = min(len(self.data), begin + self.breaks_after)
        try:
            request.wfile.write(self.data[begin : min(end, self.stops_at)])
            if end > self.stops_at:
                self.go_on.wait(60)
                request.wfile.write(self.data[max(begin, self.stops_at) : end])
        except OSError:
            pass  # the client has gone
        request.close_connection = True

    def __enter__(self) -> ImageServer:
        threading.Thread(target=self._server.serve_forever, daemon=True).start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self.go_on.set()
        self._server.shutdown()
        self._server.server_close()
