"""Awaitable object I/O for the control plane, on top of the gateway's callbacks."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import anyio

from sheepdog.contracts.store import Buffer
from sheepdog.daemon.data.objects.gateway import Gateway
from sheepdog.daemon.data.objects.replacing import replace_coded
from sheepdog.daemon.data.requests.client import LOCK_STANDS, Client
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.interfaces import Absences
from sheepdog.errors import SessionLost, SheepdogError
from sheepdog.model.attribute import ATTRIBUTE_BYTES
from sheepdog.model.ids import is_attribute
from sheepdog.model.node import NodeId
from sheepdog.wire.results import error_for


class ObjectAccess:
    """Implements ``interfaces.Objects``. A failure raises the error for the result that a client would get."""

    def __init__(self, gateway: Gateway, batcher: Batcher) -> None:
        self._gateway = gateway
        self._batcher = batcher
        self._fenced: set[NodeId] = set()
        self.absences = Absences()
        """Is replaced when the control plane exists, which knows the absent hosts."""

    def _client(self, host: str | None) -> Client | None:
        """A ``Client`` for that host. All share one set of fences, because the requests are this sheep's own."""
        if host is None:
            return None
        client = Client()
        client.host, client.fenced = host, self._fenced
        return client

    async def _done(self, oid: int, start: Callable[[Callable[[int, Any], None]], None]) -> Any:  # Any: bytes of a read
        event = anyio.Event()
        outcome: list[tuple[int, Any]] = []

        def done(result: int, data: Any) -> None:  # Any: as above
            outcome.append((result, data))
            event.set()

        with self._batcher:
            start(done)
        if not outcome:
            await event.wait()
        result, data = outcome[0]
        if result:
            raise error_for(result, f"oid={oid:016x}")
        return data

    async def _change(self, oid: int, submit: Callable[..., None]) -> None:
        """Awaits ``submit(done, wanted=...)``.

        :raises SessionLost: the task has lost the cluster-wide lock, and another one may have undone its work.
        """
        stands = LOCK_STANDS.get()
        try:
            if stands is None or stands():
                await self._done(oid, partial(submit, wanted=stands))
                return
        except SheepdogError:
            if stands is None or stands():
                raise
        raise SessionLost(f"the cluster-wide lock was lost during a change of oid={oid:016x}")

    async def read(self, oid: int, offset: int, length: int) -> Buffer:
        """Returns ``length`` bytes. Bytes beyond the stored size read as zeros."""
        submit = partial(self._gateway.submit_read, oid, offset, length)
        data: Buffer = await self.absences.certain(oid, partial(self._done, oid, submit))
        return data

    async def write(self, oid: int, offset: int, data: Buffer, *, host: str | None = None) -> None:
        """Writes to all current replica nodes. A write to a block map drops the references that it replaces."""
        try:
            submit = partial(self._gateway.submit_write, oid, offset, data, checked=False, client=self._client(host))
            await self.absences.certain(oid, partial(self._change, oid, submit))
        except SheepdogError as error:
            error.unwritten = oid
            raise

    async def create(
        self, oid: int, offset: int, data: Buffer, cow_oid: int = 0, copies: int = 0, policy: int = 0
    ) -> None:
        """Creates the object at full size, with ``data`` at ``offset`` and zeros (or ``cow_oid``'s bytes) elsewhere."""
        create = partial(self._gateway.submit_create, cow_oid=cow_oid, copies=copies, policy=policy, checked=False)
        change = partial(self._change, oid, partial(create, oid, offset, data))
        if is_attribute(oid) and not self._gateway.placer.placement(oid, copies, policy).identical:
            read = partial(self.read, oid, 0, ATTRIBUTE_BYTES)
            await replace_coded(bytes(offset) + data, read, partial(self.write, oid, 0), change)
        else:
            await change()

    async def remove(self, oid: int, *, host: str | None = None) -> None:
        """Removes the object from all its nodes."""
        remove = partial(self._gateway.submit_remove, oid, client=self._client(host))
        await self._change(oid, lambda done, wanted: remove(lambda result: done(result, None), wanted=wanted))
