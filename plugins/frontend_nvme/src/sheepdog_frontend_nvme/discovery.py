"""The discovery controller: lists where a host finds its volumes, and tells a connected host when that changes."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from uuid import UUID

import anyio
import anyio.lowlevel

from sheepdog_frontend_nvme import structures
from sheepdog_frontend_nvme.controllers import Controller
from sheepdog_frontend_nvme.protocol import SGL_TRANSPORT, Command, KiB, Refusal, Status
from sheepdog_frontend_nvme.queues import Queue
from sheepdog_frontend_nvme.structures import DISCOVERY_LOG, DISCOVERY_NOTICES, RECORD_BYTES
from sheepdog_frontend_nvme.target import Target

SPARE_BYTES = 128 * KiB  # beyond the end of the log, which may have shrunk since the host read its header
STEP_BYTES = 256 * KiB  # of the log, made without a break
PAUSE_S = 0.05


class DiscoveryController(Controller):
    """Any client may ask, so it makes one answer at a time, and only when the host has taken the former one."""

    transfer_max = 0  # some hosts read the whole log with one command

    def __init__(self, target: Target, admin: Queue, number: int, nqn: str, host_id: bytes, keep_alive_ms: int) -> None:
        super().__init__(target, admin, number, nqn, host_id, keep_alive_ms)
        self.persistent = bool(keep_alive_ms)
        self._records: Sequence[tuple[UUID, str]] = ()  # as the host reads them now
        self._ports: dict[str, int] = {}
        self._generation = 0
        self._known: Sequence[tuple[UUID, str]] | None = None  # as the host was last told, by the log or by a notice
        self._revision: object = None
        self._answering = anyio.Lock()

    async def announce_changes(self) -> None:
        """Sends a notice if the log has changed since the host last read it, or was last notified."""
        revision = await self._target.paths.revision(self.nqn)
        if revision != self._revision or self._known is None:
            records = await self._present_records()
            if self._known is not None and records != self._known:
                self._notify(DISCOVERY_NOTICES)
            self._known, self._revision = records, revision

    async def _present_records(self) -> Sequence[tuple[UUID, str]]:
        channel = self._admin.channel
        offers = await self._target.paths.offers(self.nqn, channel.remote, channel.local)
        return [(offer.volume, portal) for offer in offers for portal in offer.portals]

    def _send_log(self, command: Command, page: int, offset: int, length: int) -> None:
        if page != DISCOVERY_LOG:
            raise Refusal(Status.INVALID_LOG_PAGE)
        if command.kind != SGL_TRANSPORT or command.length != length:
            raise Refusal(Status.SGL_LENGTH_INVALID if command.kind == SGL_TRANSPORT else Status.SGL_TYPE_INVALID)
        self._target.spawn(partial(self._answer, command, offset, length))

    async def _answer(self, command: Command, offset: int, length: int) -> None:
        async with self._answering:
            while self._admin.is_open and self._admin.channel.congested:
                await anyio.sleep(PAUSE_S)
            if not self._admin.is_open:
                return
            before = len(self._records)
            if not offset or not self._generation:  # a host reads the header before and after the records
                await self._renew()
            if length > (max(before, len(self._records)) + 1) * RECORD_BYTES + SPARE_BYTES:
                self._admin.complete(command.cid, Status.INVALID_FIELD)
                return
            log = bytearray()
            for at in range(offset, offset + length, STEP_BYTES):
                count = min(STEP_BYTES, offset + length - at)
                log += structures.discovery_log(self._generation, self._records, self._ports, at, count)
                await anyio.lowlevel.checkpoint()
            self._admin.complete(command.cid, data=log)

    async def _renew(self) -> None:
        records = await self._present_records()
        if records != self._records or not self._generation:
            self._records = records
            self._ports = {portal: number for number, portal in enumerate(sorted({one for _, one in records}), 1)}
            self._generation += 1
        if records != self._known:
            self._known, self._revision = records, object()  # the next look compares again
