"""The object requests that open volumes send. ``objects.gateway.Gateway`` implements them; tests bring a fake."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol, TypeAlias

from sheepdog.contracts.services import Buffer, completed
from sheepdog.daemon.data.requests.client import Client
from sheepdog.errors import SheepdogError
from sheepdog.wire.results import Result, error_for

ResultDone: TypeAlias = Callable[[int, Any], None]  # wire result code (0 is success); the bytes of a read
ChangeDone: TypeAlias = Callable[[int], None]


class ObjectIO(Protocol):
    """Object requests in callback form. ``done`` is called once, on the loop, perhaps before the method returns.

    The data must not change until ``done`` is called. The gateway retries transient errors while ``client``, if one is
    given, is still connected. The result that ``done`` receives is final.
    """

    def submit_read(self, oid: int, offset: int, length: int, done: ResultDone) -> None:
        """``done(0, buffer)`` with exactly ``length`` bytes."""

    def submit_read_whole(self, oid: int, offset: int, length: int, done: ResultDone) -> None:
        """As ``submit_read``, but atomic with respect to writes, even for an erasure-coded object."""

    def submit_write(
        self,
        oid: int,
        offset: int,
        data: Buffer,
        done: ResultDone,
        *,
        copies: int = 0,
        policy: int = 0,
        client: Client | None = None,
        cacheable: bool = False,
        if_mapped: bool = False,
        still_mapped: Callable[[], bool] | None = None,
    ) -> None:
        """Bytes of an existing object are replaced at every replica.

        :param cacheable: on a write-back volume, the write need not be durable before the next flush.
        :param if_mapped: the primary writes only if the volume's flat map names the object, and else answers NO_OBJ.
        :param still_mapped: is asked before each retry. Once it returns False, the write is made ``if_mapped``.
        """

    def submit_create(
        self,
        oid: int,
        offset: int,
        data: Buffer,
        done: ResultDone,
        *,
        cow_oid: int = 0,
        copies: int = 0,
        policy: int = 0,
        client: Client | None = None,
        unmapped: bool = False,
    ) -> None:
        """Creates the object with ``data``, surrounded by the bytes of ``cow_oid`` or by zeros.

        :param unmapped: the caller has the volume's map lease, and the map names the object only after a success.
        """

    def submit_remove(self, oid: int, done: ChangeDone, *, client: Client | None = None) -> None:
        """Removes the object from all its nodes. The result is NO_OBJ if no node had it."""

    def submit_discard(
        self,
        oid: int,
        offset: int,
        length: int,
        done: ResultDone,
        *,
        copies: int = 0,
        policy: int = 0,
        client: Client | None = None,
    ) -> None:
        """Turns bytes of an existing object into zeros that need no space.

        NO_OBJ means that the object does not exist. If the discard emptied it, the volume now has a hole there.
        """

    def submit_fence(self, oid: int, done: ChangeDone, client: Client | None = None) -> None:
        """Waits until each change of the object sent by any sheep is on all its nodes, or can never be applied."""

    def submit_resync(self, oid: int, done: ChangeDone) -> None:
        """As ``submit_fence``, for the changes that have reached the object's primary."""

    def has_fenced(self, client: Client, oid: int) -> bool:
        """Whether the client's last fence was one of this object, and in this epoch."""

    def submit_flush(self, vid: int, done: ResultDone, client: Client | None = None) -> None:
        """Makes every acknowledged write to the volume durable on all replica nodes.

        ``done(EIO, None)`` reports lost writes, and ``done(EIO, True)`` that a node has not answered for a long time.
        ``done(HALT, oids)`` names objects whose cached writes only absent nodes can confirm.
        """

    async def await_changes(self, vid: int) -> None:
        """Waits for the changes of the volume's objects that are now in flight through this sheep."""


async def read_object(io: ObjectIO, oid: int, offset: int, length: int) -> bytes | bytearray | memoryview:
    """``length`` bytes of an object.

    :raises SheepdogError: the error that the result stands for.
    """

    def start(done: Callable[[Exception | None, Any], None]) -> None:
        io.submit_read(oid, offset, length, lambda result, data: done(error_of(result, oid), data))

    data: Buffer = await completed(start)
    return data


async def resync_object(io: ObjectIO, oid: int) -> None:
    """As ``ObjectIO.submit_resync``.

    :raises SheepdogError: the object's primary cannot be reached.
    """
    await completed(lambda done: io.submit_resync(oid, lambda result: done(error_of(result, oid), None)))


def error_of(result: int, *oids: int) -> SheepdogError | None:
    """The error that a result code of a request for these objects stands for, ``None`` for success."""
    if result == Result.SUCCESS:
        return None
    error = error_for(result)
    error.objects = oids
    return error
