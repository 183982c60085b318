"""Reads and writes image formats such as qcow2 through QEMU's tools.

``qemu-img`` inspects an image, and ``qemu-nbd`` serves it as a disk on a Unix socket. That server exits when its last
client disconnects, even if the client was killed.
"""

from __future__ import annotations

import errno
import json
import os
import queue
import shutil
import subprocess
import tempfile
import time
from collections.abc import Container, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from sheepdog.client.nbd import NbdClient
from sheepdog.errors import TransportError

CLIENTS_MAX = 16
START_S = 30.0
END_S = 600.0  # what is in the page cache may have to be written
POLL_S = 0.01
CHECKED = (0, 3, 63)  # exit codes of ``qemu-img check``: clean, only leaked clusters, format has no check


class QemuFailed(Exception):
    """A tool is missing or has failed. The message gives the reason."""


class Inspected(NamedTuple):
    """The virtual size of an image file, and the other files that it depends on."""

    size_bytes: int
    others: Sequence[str]


def program(name: str) -> str:
    """The path of the tool.

    :raises QemuFailed: it is not installed.
    """
    path = shutil.which(name)
    if path is None:
        raise QemuFailed(
            f"this needs {name}, which is not installed here: apt-get install qemu-utils, or dnf install qemu-img"
        )
    return path


def run(name: str, *words: str, files: Sequence[int] = (), fine: Container[int] = (0,)) -> str:
    """Runs the tool, and returns its output.

    :param files: descriptors that it inherits.
    :param fine: exit codes that count as success.
    :raises QemuFailed: it exits with another code.
    """
    done = subprocess.run(
        [program(name), *words], capture_output=True, check=False, pass_fds=files, stdin=subprocess.DEVNULL,
        env=_environment(),
    )  # fmt: skip
    if done.returncode not in fine:
        raise QemuFailed(_reason(done.stderr, name))
    return done.stdout.decode(errors="replace")


def inspect(path: str, kind: str, files: Sequence[int] = ()) -> Inspected:
    """Inspects the image without reading any other file.

    :raises QemuFailed: it is incomplete, or not of that format.
    """
    try:
        found = json.loads(run("qemu-img", "info", "--output=json", "-f", kind, path, files=files))
    except QemuFailed as error:
        if str(error).endswith(os.strerror(errno.EINVAL)):
            raise QemuFailed(f"{error}. A part of it may be missing") from None
        raise
    details = found.get("format-specific", {}).get("data", {})
    extents = [extent.get("filename", "") for extent in details.get("extents", [])]
    others = [found.get("backing-filename"), details.get("data-file"), *(name for name in extents if name != path)]
    return Inspected(int(found["virtual-size"]), [str(other) for other in others if other])


def check_whole(path: str, kind: str, files: Sequence[int]) -> None:
    """Checks that the image is complete, because QEMU reads the missing part of a truncated one as zeros.

    :raises QemuFailed: it is damaged or incomplete.
    """
    problem = "it is damaged or incomplete; run 'qemu-img check' for details"
    try:
        run("qemu-img", "check", "--output=json", "-f", kind, path, files=files, fine=CHECKED)
    except QemuFailed:
        raise QemuFailed(problem) from None
    if kind == "vdi":  # ``qemu-img check`` does not notice that one is truncated
        rows = json.loads(run("qemu-img", "map", "--output=json", "-f", kind, path, files=files))
        if any(row["offset"] + row["length"] > os.stat(path).st_size for row in rows if "offset" in row):
            raise QemuFailed(problem)


class Disk:
    """A pool of NBD connections to the disk in an image file, for any number of threads."""

    def __init__(self, address: str) -> None:
        """:raises TransportError: no server listens at the address."""
        self._address = address
        self._idle: queue.SimpleQueue[NbdClient] = queue.SimpleQueue()
        first = self._connect()
        self.size_bytes = first.size_bytes
        self._idle.put(first)

    def _connect(self) -> NbdClient:
        client = NbdClient.connect(self._address, timeout_s=END_S)
        client.go("")
        return client

    @contextmanager
    def client(self) -> Iterator[NbdClient]:
        """A connection for the caller's exclusive use. One that fails is not used again."""
        try:
            client = self._idle.get_nowait()
        except queue.Empty:
            client = self._connect()
        try:
            yield client
        except BaseException:
            client.close()
            raise
        self._idle.put(client)

    def close(self) -> None:
        while True:
            try:
                self._idle.get_nowait().disconnect()
            except queue.Empty:
                return


@contextmanager
def served(path: str, kind: str, *, writable: bool = False, files: Sequence[int] = ()) -> Iterator[Disk]:
    """Serves the disk in the file. All writes are in the file when the block ends.

    :raises QemuFailed: the file cannot be served, or the writes did not reach it.
    """
    # The path of a socket must be short, and TMPDIR may be long.
    with tempfile.TemporaryDirectory(prefix="dog-", dir="/tmp" if os.access("/tmp", os.W_OK) else None) as directory:
        socket = os.path.join(directory, "nbd")
        words = [program("qemu-nbd"), "--format", kind, "--shared", str(CLIENTS_MAX), "--socket", socket]
        words += ["--cache", "writeback", "--discard", "unmap"] if writable else ["--read-only"]
        with open(os.path.join(directory, "errors"), "w+b") as errors:
            server = subprocess.Popen(
                [*words, path], stdin=subprocess.DEVNULL, stdout=errors, stderr=errors, pass_fds=files,
                env=_environment(), start_new_session=True,
            )  # fmt: skip  # in its own session, so that Ctrl-C reaches only dog, which stops it cleanly

            def failure() -> QemuFailed:
                errors.seek(0)
                return QemuFailed(_reason(errors.read(), "qemu-nbd"))

            disk = None
            try:
                disk = _reach(server, f"unix:{socket}")
                if disk is None:
                    raise failure()
                yield disk
                disk.close()
                if server.wait(END_S) != 0:
                    raise failure()
            finally:
                if disk is not None:
                    disk.close()
                if server.poll() is None:
                    server.terminate()
                    server.wait(END_S)


def _reach(server: subprocess.Popen[bytes], address: str) -> Disk | None:
    deadline = time.monotonic() + START_S
    while server.poll() is None and time.monotonic() < deadline:
        try:
            return Disk(address)
        except TransportError:
            time.sleep(POLL_S)
    return None


def _environment() -> dict[str, str]:
    return {**os.environ, "LC_ALL": "C"}


def _reason(output: bytes, name: str) -> str:
    lines = [line.removeprefix(f"{name}: ").strip() for line in output.decode(errors="replace").splitlines()]
    return " ".join(filter(None, lines)) or f"{name} exited without an error message"
