"""``python -m sheepdog_proxmox.server SOCKET`` does the imports once, and then forks for each call of the Perl module.

The imports are most of the time of a call. The server keeps nothing else: each fork reads the configuration and
connects to the node. So it may end at any time, and does when it is idle or an upgrade has replaced one of its modules.

A fork first sends an empty line. A caller that gets none has asked nothing yet, and runs the program itself, which
starts a new server. Otherwise it sends ``OPERATION ARGUMENTS`` as one line, and reads the program's answer, with what
went to stderr as ``log``. It cancels the call by closing its side of the connection.
"""

from __future__ import annotations

import gc
import importlib
import io
import json
import os
import select
import signal
import socket
import socketserver
import subprocess
import sys
import threading
import time
import traceback
from contextlib import redirect_stderr, suppress

UNIT = "sheepdog-proxmox"
SOCKET = f"/run/{UNIT}/sock"  # not in /run/sheepdog, where the node's user could replace it
IDLE_S = 600.0  # pvestatd calls every 10 s while a storage is enabled
START_S = 2.0
MODULES = (
    "sheepdog_proxmox.requests",
    # The calls import these only when they need them.
    "cbor2",
    "tomllib",
    "sheepdog.client.states",
    "sheepdog.toolkit.access_file",
    "sheepdog.toolkit.textfiles",
    "sheepdog_map.host",
    "sheepdog_map.source",
)


def start_service() -> None:
    """Asks systemd to run the server for this host's own node. A failure, as during a shutdown, costs only speed."""
    if os.geteuid() != 0 or os.environ.get("SHEEPDOG_CONFIG") or os.path.exists(SOCKET):
        return
    properties = (
        "Description=Sheepdog storage plugin for Proxmox VE",
        "Before=pve-guests.service pve-ha-lrm.service",
        f"RuntimeDirectory={UNIT}",
        "RuntimeDirectoryMode=0700",
        "KillMode=mixed",  # a stop lets the running calls finish
    )
    command = ["systemd-run", "--no-block", "--collect", f"--unit={UNIT}", *(f"--property={one}" for one in properties)]
    command += [sys.executable, "-I", "-m", "sheepdog_proxmox.server", SOCKET]
    with suppress(OSError, subprocess.TimeoutExpired):
        subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=START_S, check=False)


class _Call(socketserver.StreamRequestHandler):
    """Runs in the fork."""

    server: _Server

    def handle(self) -> None:
        from sheepdog_proxmox import requests

        self.server.socket.close()  # otherwise callers would queue here after the server has ended
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        with suppress(ConnectionError):
            self.wfile.write(b"\n")
            request = self.rfile.readline().decode()
            if not request.endswith("\n"):
                return
            threading.Thread(target=self._cancel_at_close, args=[threading.get_ident()], daemon=True).start()
            with redirect_stderr(io.StringIO()) as log:
                try:
                    answer = requests.answer(*request.split(" ", 1))
                except Exception:
                    traceback.print_exc()
                    answer = {"error": "sheepdog_proxmox has failed"}
            signal.signal(signal.SIGTERM, lambda *_: None)  # the close that follows the answer cancels nothing
            self.wfile.write(json.dumps({**answer, "log": log.getvalue()}).encode())

    def _cancel_at_close(self, thread: int) -> None:
        with suppress(OSError):
            self.connection.recv(1)
        signal.pthread_kill(thread, signal.SIGTERM)


class _Server(socketserver.ForkingMixIn, socketserver.UnixStreamServer):
    """Closing it waits for the forks."""

    request_queue_size = socket.SOMAXCONN
    max_children = 1024  # calls that wait for the cluster must not delay the others


def serve(path: str, idle_s: float = IDLE_S) -> None:
    """Serves callers of the same user until SIGTERM, an upgrade, or ``idle_s`` without a call."""
    started = time.time()
    for name in MODULES:
        importlib.import_module(name)
    files = [file for module in list(sys.modules.values()) if (file := getattr(module, "__file__", None))]
    gc.freeze()  # a collection in a fork would copy every page

    stopped, stop = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(stop)
    signal.signal(signal.SIGTERM, lambda *_: None)
    with _Server(path, _Call, bind_and_activate=False) as server:
        server.server_bind()
        os.chmod(path, 0o600)
        server.server_activate()
        callers = server.fileno()
        while select.select([callers, stopped], [], [], idle_s)[0] == [callers] and not _changed(files, started):
            server.handle_request()
            server.collect_children()
        os.unlink(path)


def _changed(files: list[str], since: float) -> bool:
    """A package manager keeps the mtime of a file, but not its ctime. One in the future comes from a wrong clock."""
    try:
        return any(since <= os.stat(file).st_ctime <= time.time() for file in files)
    except OSError:
        return True


if __name__ == "__main__":
    serve(sys.argv[1])
