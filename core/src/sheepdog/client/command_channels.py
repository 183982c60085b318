"""Carries the commands of the management API over the network, for ``client.management``."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

from sheepdog.client.admin import Call
from sheepdog.client.connection import DEFAULT_PORT, format_address, open_socket
from sheepdog.client.gateways import ELSEWHERE, RETRY_S, Gateways
from sheepdog.client.orders import OrderRefused, order
from sheepdog.contracts.commands import CommandChannel
from sheepdog.errors import ConfigError, RequestError
from sheepdog.management.errors import NotPermitted
from sheepdog.management.records import Fields
from sheepdog.wire.results import Result

T = TypeVar("T")


class BlockingChannel(CommandChannel):
    """Its coroutines never suspend, so they need no event loop."""

    def __init__(self, way: Gateways | Call) -> None:
        """:param way: the sheep of a cluster, with failover; or a single connection."""
        self._way = way

    async def send(self, command: str, fields: Mapping[str, Any]) -> Fields | None:
        return self._send(command, dict(fields))

    def _send(self, command: str, fields: Fields) -> Fields | None:
        gateways = self._way
        if not isinstance(gateways, Gateways):
            return order(gateways, command, **fields)
        deadline, unanswered, interrupted = time.monotonic() + gateways.patience_s, gateways.unanswered, False
        while True:
            turn = gateways.turn
            try:
                return order(gateways.call, command, **fields)
            except OrderRefused as refusal:
                in_doubt = interrupted or gateways.unanswered != unanswered
                if refusal.result == Result.VDI_EXIST and in_doubt and fields.get("exclusive"):
                    fields["exclusive"] = False  # the sheep that failed may have carried the command out
                elif refusal.result in ELSEWHERE and time.monotonic() + RETRY_S < deadline:
                    gateways.leave(turn)  # the sheep lost its session or its quorum during the command
                    interrupted = True
                    time.sleep(RETRY_S)
                else:
                    raise
            except RequestError as error:
                if error.result != Result.VER_MISMATCH:
                    raise
                raise NotPermitted(
                    f"the sheep at {gateways.address} accepts no client without a certificate: pass certificate=FILE "
                    "from 'dog cluster certificate administrator FILE', or use its socket as unix:PATH on its host"
                ) from error

    def time(self) -> float:
        return time.time()

    def close(self) -> None:
        """Closes the idle connections."""
        if isinstance(self._way, Gateways):
            self._way.close()


class ThreadChannel(BlockingChannel):
    """Waits on a worker thread of anyio."""

    async def send(self, command: str, fields: Mapping[str, Any]) -> Fields | None:
        return await self.compute(lambda: self._send(command, dict(fields)))

    async def compute(self, work: Callable[[], T]) -> T:
        import anyio.to_thread  # imported late, because a blocking program does not need it

        return await anyio.to_thread.run_sync(work, abandon_on_cancel=True)


def gateways_for(
    addresses: str | Sequence[str],
    certificate: str | None,
    patience_s: float,
    connect: Callable[[str], socket.socket] | None,
) -> Gateways:
    """The sheep at these addresses. One text may have several, separated by commas.

    :raises ConfigError: an address or the certificate is invalid.
    """
    texts = addresses.split(",") if isinstance(addresses, str) else addresses
    complete = [_complete(text.strip()) for text in texts if text.strip()]
    if not complete:
        raise ConfigError("give the address of at least one sheep")
    if connect is None and certificate:
        from sheepdog.client.tls import Credentials, secure

        connect = secure(Credentials(certificate))
    gateways = Gateways(complete[0], connect=connect or open_socket, others=complete[1:])
    gateways.patience_s = patience_s
    return gateways


def _complete(address: str) -> str:
    """The address with its port."""
    if address.startswith("unix:"):
        return address
    if ":" not in address or address.endswith("]") or (address.count(":") > 1 and not address.startswith("[")):
        return format_address(address.strip("[]"), DEFAULT_PORT)
    port = address.rpartition(":")[2]
    if not (port.isascii() and port.isdecimal() and len(port) < 6 and 0 < int(port) < 1 << 16):
        raise ConfigError(f"the address {address!r} is not host, host:port, [v6]:port or unix:PATH")
    return address
