"""Counters of one sheep since its start, as ``dog node stat`` shows them."""

from __future__ import annotations

from sheepdog.daemon.data.requests.loads import Loads
from sheepdog.wire.extensions import FORWARD_CREATE, FORWARD_WRITE, SETTLE
from sheepdog.wire.header import FLAG_WRITE, Request
from sheepdog.wire.opcodes import Op

_WRITES = (
    Op.WRITE_OBJ, Op.CREATE_AND_WRITE_OBJ, Op.WRITE_PEER, Op.CREATE_AND_WRITE_PEER, FORWARD_WRITE, FORWARD_CREATE,
)  # fmt: skip
_READS = (Op.READ_OBJ, Op.READ_PEER)


class Requests:
    """The request counters of one kind of caller."""

    __slots__ = ("active", "by_opcode", "rx_bytes", "tx_bytes")

    def __init__(self) -> None:
        self.active = 0
        self.by_opcode = [0] * 256
        self.rx_bytes = 0
        self.tx_bytes = 0

    def began(self, request: Request) -> None:
        """Counts a new request. The caller lowers ``active`` when it ends."""
        self.active += 1
        self.by_opcode[request.opcode] += 1
        if request.flags & FLAG_WRITE:
            self.rx_bytes += request.data_length
        else:
            self.tx_bytes += request.data_length

    @property
    def total(self) -> int:
        """The number of requests so far."""
        return sum(self.by_opcode)

    @property
    def reads(self) -> int:
        return sum(self.by_opcode[opcode] for opcode in _READS)

    @property
    def writes(self) -> int:
        """The number of writes and creations."""
        return sum(self.by_opcode[opcode] for opcode in _WRITES)

    @property
    def removes(self) -> int:
        """The number of removals, and of all other requests that neither read nor write."""
        return self.total - self.reads - self.writes


class Stats:
    """Requests and bytes, as gateway (from clients) and as peer (from other sheep)."""

    def __init__(self) -> None:
        self.gateway = Requests()
        self.peer = Requests()
        self.gateway_flushes = 0
        self.loads: Loads | None = None
        """The counters and latencies of each volume. ``Measuring`` sets this."""

    def answered(self) -> tuple[int, float]:
        """How many requests of guests have ended, and the sum of their durations."""
        return (0, 0.0) if self.loads is None else (self.loads.count, self.loads.seconds)

    def requests(self) -> int:
        """The number of requests so far, from clients and from other sheep."""
        return self.gateway.total + self.peer.total

    def work(self) -> tuple[int, int]:
        """``requests``, and the bytes that this sheep has read and written for its own guests."""
        return self.requests(), 0 if self.loads is None else self.loads.moved_bytes()

    def client_requests(self) -> int:
        """As ``requests``, without the resync requests and the shard creations that other sheep send."""
        return self.requests() - self.peer.by_opcode[SETTLE] - self.peer.by_opcode[Op.CREATE_AND_WRITE_PEER]

    def counters(self) -> tuple[int, ...]:
        """The 15 numbers of STAT in wire order."""
        gateway, peer = self.gateway, self.peer
        return (
            gateway.active, peer.active, gateway.total, peer.total, gateway.rx_bytes, gateway.tx_bytes, peer.rx_bytes,
            peer.tx_bytes, gateway.removes, gateway.reads, gateway.writes, self.gateway_flushes, peer.removes,
            peer.reads, peer.writes,
        )  # fmt: skip
