"""Disks of this sheep: what they are, and adding and removing them."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext

from sheepdog.daemon.control.admin.disk_losses import DiskLosses
from sheepdog.daemon.control.cluster.sequencer import Sequencer
from sheepdog.daemon.interfaces import Backend
from sheepdog.errors import SheepdogError
from sheepdog.model.disk_classes import NAME_BYTES_MAX, class_name
from sheepdog.wire.header import Request, Response
from sheepdog.wire.payloads import MD_INFO_BYTES, GivingUp, MdDisk, MdInfo, unpack_paths
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)


class DiskOperations:
    """MD_INFO, MD_PLUG, MD_UNPLUG."""

    def __init__(self, backend: Backend, losses: DiskLosses, sequencer: Sequencer) -> None:
        self._backend = backend
        self._losses = losses
        self._sequencer = sequencer
        self.in_any_status = backend.outlives_disks
        """The cluster may be waiting for the very disks that the operator wants to replace."""

    async def md_info(self, request: Request) -> Response:
        """MD_INFO; a gateway has no disks. The space that the sheep reserves for itself counts as free."""
        if request.data_length < MD_INFO_BYTES:
            return Response(Result.BUFFER_SMALL)
        store = self._backend.store
        reserved = self._backend.storedir.reserved_bytes

        def measure() -> tuple[MdDisk, ...]:
            return tuple(
                MdDisk(index, disk.usage.free_bytes + reserved(disk.path), disk.usage.used_bytes, disk.path)
                for index, disk in enumerate(store.disks() if store is not None else ())
            )

        return Response(body=MdInfo(await self._backend.store_executor.run(measure)).pack())

    async def md_plug(self, request: Request) -> Response:
        """MD_PLUG: SUCCESS when at least one of the directories was added. The variant may name their class."""
        named = (request.variant or b"")[:NAME_BYTES_MAX].rstrip(b"\0").decode(errors="replace")
        disk_class = class_name(named) if named else None
        return await self._each(request, self._losses.of_plug, lambda path: self._backend.plug(path, disk_class))

    async def md_unplug(self, request: Request) -> Response:
        """MD_UNPLUG: SUCCESS when at least one of the directories was removed."""
        # Two nodes must not each count on the disk that the other one is unplugging.
        async with self._sequencer.exclusive() if self._losses.others_count_on(_paths(request)) else nullcontext():
            return await self._each(request, self._losses.of_unplug, self._backend.unplug)

    async def _each(
        self,
        request: Request,
        loss_of: Callable[[Sequence[str]], Awaitable[str | None]],
        change: Callable[[str], Awaitable[None]],
    ) -> Response:
        """HALT says that no disk was changed, because data may be lost."""
        giving_up = GivingUp.unpack(request.variant or b"")
        if giving_up is not GivingUp.FORCE and (loss := await loss_of(_paths(request))):
            logger.warning("the disks were not changed: %s", loss)
            return _answer(request, Result.HALT, [loss])
        if giving_up is GivingUp.ASK:
            return Response()
        changed, refusals = False, []
        for path in unpack_paths(request.body):
            try:
                await change(path)
                changed = True
            except SheepdogError as error:
                logger.warning("disk %s: %s", path, error)
                refusals.append(str(error) if path in str(error) else f"{path}: {error}")
        return _answer(request, Result.SUCCESS if changed else Result.UNKNOWN, refusals)


def _paths(request: Request) -> list[str]:
    return [path.rstrip("/") or "/" for path in unpack_paths(request.body)]


def _answer(request: Request, result: Result, reasons: Sequence[str]) -> Response:
    """A client that pads its paths with NUL bytes gets the reason for each refusal, as far as they fit."""
    room = len(request.body) if bytes(request.body[-2:]) == bytes(2) else 0
    return Response(result, body="\0".join(reasons).encode(errors="surrogateescape")[:room])
