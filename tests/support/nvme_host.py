"""A small blocking NVMe/TCP host for tests and benchmarks. It shares no code with the front end that it talks to."""

from __future__ import annotations

import hmac
import os
import select
import socket
from struct import pack, unpack_from
from types import TracebackType
from typing import NamedTuple

from sheepdog.model.nvme import ChapSecret

DISCOVERY_NQN = "nqn.2014-08.org.nvmexpress.discovery"
HOST_NQN = "nqn.2014-08.org.example:host"
TIMEOUT_S = 120.0
BLOCK_BYTES = 512
IN_CAPSULE_BYTES_MAX = 8192  # longer data is sent when the controller asks for it
PATH_ERROR = 0x300

_EVENT_CID = 0xFFF0
_HASHES = {1: "sha256", 2: "sha384", 3: "sha512"}


class NvmeError(Exception):
    """A command has failed with ``status``, which is its type and code without the other bits."""

    def __init__(self, status: int) -> None:
        super().__init__(f"NVMe status 0x{status:03x}")
        self.status = status


class Completion(NamedTuple):
    """``final`` is the bit Do Not Retry."""

    cid: int
    status: int
    final: bool
    result: int
    data: bytes


def crc32c(data: bytes) -> int:
    """The digest of the transport, bit by bit."""
    value = 0xFFFFFFFF
    for byte in data:
        value ^= byte
        for _ in range(8):
            value = value >> 1 ^ (0x82F63B78 if value & 1 else 0)
    return value ^ 0xFFFFFFFF


def entry(opcode: int, cid: int, nsid: int, dwords: tuple[int, ...], length: int, *, in_capsule: bool) -> bytes:
    """A submission queue entry. ``dwords`` start with dword 10."""
    head = pack("<BBHI16xQI3xB", opcode, 0x40, cid, nsid, 0, length, 0x01 if in_capsule else 0x5A)
    return head + pack(f"<{len(dwords)}I", *dwords).ljust(24, b"\0")


def pdu(kind: int, header: bytes, data: bytes = b"", *, last: bool = False, digests: bool = False) -> bytes:
    """A PDU of a host. ``header`` lacks the first eight bytes."""
    header_end = 8 + len(header) + 4 * digests
    tail = data + (pack("<I", crc32c(data)) if digests and data else b"")
    flags = 4 * last | digests * (3 if data else 1)
    header = pack("<BBBBI", kind, flags, 8 + len(header), header_end * bool(data), header_end + len(tail)) + header
    return header + (pack("<I", crc32c(header)) if digests else b"") + tail


class NvmeQueue:
    """One connection. Its methods raise ``ConnectionError`` when the controller has closed it."""

    def __init__(self, address: str, *, digests: bool = False) -> None:
        host, _, port = address.rpartition(":")
        self.socket = socket.create_connection((host.strip("[]"), int(port)), TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._digests = digests
        self._cid = 0
        self._to_send: dict[int, bytes] = {}
        self._fetched: dict[int, bytes] = {}
        self._early: dict[int, Completion] = {}
        try:
            self.socket.sendall(pack("<BBBBIHBBI112x", 0, 0, 128, 0, 128, 0, 0, 3 * digests, 0))
            assert self._read(128)[0] == 1, "an ICResp answers an ICReq"
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        """Closes the connection."""
        self.socket.close()

    def submit(self, opcode: int, *dwords: int, nsid: int = 0, data: bytes = b"", length: int = 0, cid: int = 0) -> int:
        """Sends a command that brings ``data`` or fetches ``length`` bytes, and returns its id."""
        self._cid = self._cid % 0x7FFF + 1
        cid = cid or self._cid
        inside = 0 < len(data) <= IN_CAPSULE_BYTES_MAX
        if data and not inside:
            self._to_send[cid] = data
        command = entry(opcode, cid, nsid, dwords, len(data) or length, in_capsule=inside)
        self.socket.sendall(pdu(4, command, data if inside else b"", digests=self._digests))
        return cid

    def completion(self, cid: int) -> Completion:
        """Waits for the completion of a command, and keeps those of others."""
        while cid not in self._early:
            completion = self.next_completion()
            self._early[completion.cid] = completion
        return self._early.pop(cid)

    def has_kept(self, cid: int) -> bool:
        """Whether the completion of a command arrived during the wait for another one."""
        return cid in self._early

    def next_completion(self) -> Completion:
        """Transfers data until some command completes."""
        while True:
            unit = self._read(8)
            kind, _, header_bytes, offset, length = unpack_from("<BBBBI", unit)
            unit += self._read(length - 8)
            if kind == 3:
                raise ConnectionError(f"the controller terminates the connection with status {unit[8]}")
            if self._digests:
                assert unpack_from("<I", unit, header_bytes)[0] == crc32c(unit[:header_bytes]), "header digest"
            if kind == 5:
                result, cid, status = unpack_from("<Q4xHH", unit, 8)
                return Completion(cid, status >> 1 & 0x7FF, bool(status >> 15), result, self._fetched.pop(cid, b""))
            cid, tag, start, count = unpack_from("<HHII", unit, 8)
            if kind == 7:
                self._fetched[cid] = data = unit[offset : offset + count]
                assert not self._digests or unpack_from("<I", unit, offset + count)[0] == crc32c(data), "data digest"
            else:
                assert kind == 9, f"a PDU of type {kind}"
                self._send_data(cid, tag, self._to_send.pop(cid)[start : start + count])

    def _send_data(self, cid: int, tag: int, data: bytes) -> None:
        half = len(data) // 8 * 4  # in two PDUs
        for start, part in ((0, data[:half]), (half, data[half:])):
            header = pack("<HHII4x", cid, tag, start, len(part))
            self.socket.sendall(pdu(6, header, part, last=bool(start), digests=self._digests))

    def call(self, opcode: int, *dwords: int, nsid: int = 0, data: bytes = b"", length: int = 0) -> Completion:
        """Executes a command.

        :raises NvmeError: it has failed.
        """
        completion = self.completion(self.submit(opcode, *dwords, nsid=nsid, data=data, length=length))
        if completion.status:
            raise NvmeError(completion.status)
        return completion

    def connect(
        self, subsystem: str, host: str, queue: int = 0, controller: int = 0xFFFF, keep_alive_ms: int = 0
    ) -> int:
        """Executes Connect, and returns its result."""
        data = pack("<16sH238x256s256s256x", b"a test host", controller, subsystem.encode(), os.fsencode(host))
        return self.call(0x7F, queue << 16, 127, keep_alive_ms, nsid=1, data=data).result

    def authenticate(self, subsystem: str, host: str, secret: ChapSecret, theirs: ChapSecret | None = None) -> None:
        """Runs DH-HMAC-CHAP, and with ``theirs`` also verifies the controller.

        :raises PermissionError: either side has failed.
        """

        def exchange(message: bytes) -> bytes:
            self.call(0x7F, 0xE9010100, len(message), nsid=5, data=message)
            answer = self.call(0x7F, 0xE9010100, 4096, nsid=6, length=4096).data
            if answer[:2] == b"\0\xf1":
                raise PermissionError(f"the controller reports the failure {answer[7]}")
            return answer

        def response(secret: ChapSecret, challenge: bytes, sequence: int, role: str, prover: str, other: str) -> bytes:
            key = secret.key
            if secret.transform:
                key = hmac.digest(key, f"{prover}NVMe-over-Fabrics".encode(), _HASHES[secret.transform])
            return hmac.digest(
                key, challenge + pack("<IHB", sequence, 7, 0) + f"{role}{prover}\0{other}".encode(), name
            )

        first = exchange(pack("<BB2xHBBBxBB30s30s", 0, 0, 7, 0, 1, 1, 3, 2, b"\1\2\3", b"\0\1"))
        size, name, (sequence,) = first[6], _HASHES[first[8]], unpack_from("<I", first, 12)
        ours = os.urandom(size)
        reply = pack("<BB2xHBxBxHI", 1, 2, 7, size, theirs is not None, 0, 9)
        last = exchange(reply + response(secret, first[16 : 16 + size], sequence, "HostHost", host, subsystem) + ours)
        if theirs is not None:
            if last[16 : 16 + size] != response(theirs, ours, 9, "Controller", subsystem, host):
                raise PermissionError("the controller has another secret")
            self.call(0x7F, 0xE9010100, 16, nsid=5, data=pack("<BB2xH10x", 1, 4, 7))

    def _read(self, count: int) -> bytes:
        data = b""
        while len(data) < count:  # without a buffer, so that select() sees all that is unread
            if not (more := self.socket.recv(count - len(data))):
                raise ConnectionError("the controller has closed the connection")
            data += more
        return data


class NvmeHost:
    """An enabled controller with one I/O queue, or a discovery controller. Offsets and lengths are in bytes."""

    def __init__(
        self,
        address: str,
        subsystem: str = DISCOVERY_NQN,
        host: str = HOST_NQN,
        *,
        digests: bool = False,
        secret: ChapSecret | None = None,
        controller_secret: ChapSecret | None = None,
        keep_alive_ms: int = 0,
    ) -> None:
        """:raises NvmeError: the controller refuses the host."""
        self.queues: list[NvmeQueue] = []
        self.controller = 0xFFFF
        try:
            for number in range(1 if subsystem == DISCOVERY_NQN else 2):
                self.queues.append(queue := NvmeQueue(address, digests=digests))
                result = queue.connect(subsystem, host, number, self.controller, keep_alive_ms)
                self.controller = result & 0xFFFF
                if result >> 17 and secret is not None:
                    queue.authenticate(subsystem, host, secret, controller_secret)
                if not number:
                    queue.call(0x7F, 0, 0x14, 0x460001)  # enable
                    queue.call(0x09, 0x0B, 0x80000900)  # notices of discovery, namespaces and ANA
                    queue.submit(0x0C, cid=_EVENT_CID)
        except BaseException:
            self.close()
            raise
        self.admin, self.io = self.queues[0], self.queues[-1]

    def __enter__(self) -> NvmeHost:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        """Closes all connections without a shutdown."""
        for queue in self.queues:
            queue.close()

    def identify(self, kind: int, nsid: int = 0) -> bytes:
        """The data structure with that CNS value."""
        return self.admin.call(0x06, kind, nsid=nsid, length=4096).data

    def log(self, page: int, length: int, offset: int = 0) -> bytes:
        """A part of a log page."""
        dwords = length // 4 - 1
        return self.admin.call(0x02, page | (dwords & 0xFFFF) << 16, dwords >> 16, offset, length=length).data

    def discover(self) -> list[tuple[str, str]]:
        """The subsystem's NQN and the portal of each record of the discovery log."""
        records = (
            self.log(0x70, 1024, 1024 * (index + 1)) for index in range(unpack_from("<8xQ", self.log(0x70, 16))[0])
        )
        return [
            (one[256:512].rstrip(b"\0").decode(), f"{one[512:768].decode().strip()}:{one[32:64].decode().strip()}")
            for one in records
        ]

    def size_bytes(self) -> int:
        """Of the namespace."""
        return int.from_bytes(self.identify(0, 1)[:8], "little") * BLOCK_BYTES

    def is_optimized(self) -> bool:
        """Whether ANA reports this path as the optimized one."""
        return self.log(0x0C, 52)[32] == 1

    def next_event(self) -> int:
        """Waits for an asynchronous event, requests the next one, and returns the id of the event's log page."""
        event = self.admin.completion(_EVENT_CID)
        self.admin.submit(0x0C, cid=_EVENT_CID)
        return event.result >> 16 & 0xFF

    def read(self, offset: int, length: int) -> bytes:
        """Reads whole blocks."""
        return self.io.call(0x02, *blocks(offset, length), nsid=1, length=length).data

    def submit_write(self, offset: int, data: bytes) -> int:
        """Sends a write of whole blocks, and returns the command's id."""
        return self.io.submit(0x01, *blocks(offset, len(data)), nsid=1, data=data)

    def write(self, offset: int, data: bytes) -> None:
        """Writes whole blocks on the active path."""
        self.io.call(0x01, *blocks(offset, len(data)), nsid=1, data=data)

    def fail_over(self, offset: int, data: bytes) -> None:
        """Writes at most 8 KiB on a standby path, and answers its events as a multipath host does."""
        status = PATH_ERROR
        while status == PATH_ERROR:
            cid = self.submit_write(offset, data)
            sockets = [self.io.socket, self.admin.socket]
            while self.admin.has_kept(_EVENT_CID) or self.io.socket not in select.select(sockets, [], [], TIMEOUT_S)[0]:
                self.next_event()
            status = self.io.completion(cid).status
        if status:
            raise NvmeError(status)


def blocks(offset: int, length: int) -> tuple[int, int, int]:
    """Dwords 10 to 12 of a command for these bytes."""
    first = offset // BLOCK_BYTES
    return first & 0xFFFFFFFF, first >> 32, length // BLOCK_BYTES - 1
