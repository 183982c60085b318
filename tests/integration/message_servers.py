"""Servers on the loopback interface that receive the cluster's messages: HTTP for webhooks and chats, and SMTP."""

from __future__ import annotations

import email
import email.policy
import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socketserver import StreamRequestHandler, ThreadingTCPServer


class _Web(BaseHTTPRequestHandler):
    def do_POST(self):
        server, status = self.server, self.server.status
        document = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path.startswith("/hang"):
            server.hanging.set()
            server.closing.wait()
            return
        if status == 200:
            server.received.append((self.path, document))
        self.send_response(status)
        self.send_header("Content-Length", str(len(self.path)))
        self.end_headers()
        self.wfile.write(self.path.encode())  # as servers do that quote the secret in their error

    def log_message(self, *_):
        pass


class _Mail(StreamRequestHandler):
    def handle(self):
        self.wfile.write(b"220 localhost\r\n")
        for line in self.rfile:
            verb = line[:4].upper()
            if verb == b"DATA":
                self.wfile.write(b"354 continue\r\n")
                lines = []
                while (part := self.rfile.readline()) not in (b".\r\n", b""):
                    lines.append(part.removeprefix(b"."))
                self.server.received.append(email.message_from_bytes(b"".join(lines), policy=email.policy.default))
            answers = {b"EHLO": b"250-localhost\r\n250 AUTH PLAIN", b"AUTH": b"235 ok", b"QUIT": b"221 bye"}
            self.wfile.write(answers.get(verb, b"250 ok") + b"\r\n")


@contextmanager
def _serving(server):
    server.daemon_threads, server.received = True, []
    server.status, server.hanging, server.closing = 200, threading.Event(), threading.Event()
    server.place = "{}:{}".format(*server.server_address)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    with server:
        try:
            yield server
        finally:
            server.closing.set()
            server.shutdown()


def web_server():
    """``received`` has the path and the JSON of each request while ``status`` is 200. ``/hang`` gets no answer."""
    return _serving(ThreadingHTTPServer(("127.0.0.1", 0), _Web))


def mail_server(address="127.0.0.1"):
    """``received`` has each mail. It accepts any login."""
    return _serving(ThreadingTCPServer((address, 0), _Mail))
