"""OPEN_VOLUME: lets remote clients use open volumes as the front ends in this process do (``wire.remote_volumes``).

A client's volumes are closed with its connection. The client may then repeat unanswered requests through another
sheep, so the requests that have not started here are dropped.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from sheepdog.contracts.services import Buffer, Done, Volume, Volumes
from sheepdog.contracts.transport import Channel
from sheepdog.daemon.control.catalog.interface import VdiControl
from sheepdog.daemon.data.requests.connection import ClientConnection
from sheepdog.daemon.data.runtime.batcher import Batcher
from sheepdog.daemon.data.runtime.unexpected import failure_result
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.state import SheepState
from sheepdog.errors import InvalidParameters, KeyMissing, SheepdogError, VdiNotFound
from sheepdog.model.inode import MAP_ENTRIES
from sheepdog.toolkit.volume_info import decode_name
from sheepdog.wire.header import Request
from sheepdog.wire.remote_volumes import AS_STORED, DATA_BYTES_MAX, EXTENT, FIELD_BYTES, OPENED, READ_ONLY, Action
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

EXTENT_OBJECTS_MAX = 8192  # that one answer describes
OPEN_MAX = 1024  # volumes that one connection has open


class RemoteOpens:
    """Answers OPEN_VOLUME."""

    def __init__(
        self, volumes: Volumes, stored: Volumes, control: VdiControl, state: SheepState, spawn: Spawn, batcher: Batcher
    ) -> None:
        """:param stored: the same volumes, without decryption."""
        self._control = control
        self._state = state
        self._volumes = volumes
        self._stored = stored
        self._spawn = spawn
        self._batcher = batcher
        self._opened: dict[ClientConnection, dict[int, Volume]] = {}
        self._last = 0
        self._actions: dict[int, Callable[[Volume, Request, Done], None]] = {
            Action.READ: _read,
            Action.WRITE: _write,
            Action.ZERO: _zero,
            Action.FLUSH: _flush,
            Action.EXTENTS: _extents,
        }

    def serve(self, connection: ClientConnection, request: Request) -> None:
        """OPEN_VOLUME, by callback: no task is made for data."""
        action = request.ec_index
        if action == Action.OPEN:
            self._spawn(self._open, connection, request)
            return
        volume = self._opened.get(connection, {}).get(request.tgt_epoch)
        if volume is None:
            connection.reply(request, Result.INVALID_PARMS)
        elif action in self._actions:
            self._actions[action](volume, request, self._answer(connection, request))
        elif action == Action.REFRESH:
            self._spawn(self._refresh, connection, request, volume)
        elif action == Action.CLOSE:
            del self._opened[connection][request.tgt_epoch]
            self._spawn(self._close, connection, request, volume)
        else:
            connection.reply(request, Result.INVALID_PARMS)

    def closed(self, connection: ClientConnection) -> None:
        """Abandons and closes the volumes of a client that has disconnected."""
        for volume in self._opened.pop(connection, {}).values():
            volume.abandon()
            self._spawn(_close, volume)

    def _answer(self, connection: ClientConnection, request: Request) -> Done:
        def done(error: Exception | None, data: Any) -> None:  # Any: a buffer, or nothing
            with self._batcher:
                if error is None:
                    connection.reply(request, Result.SUCCESS, body=data if data is not None else b"")
                else:
                    connection.reply(request, failure_result(error, "a request for an open volume"))

        return done

    async def _open(self, connection: ClientConnection, request: Request) -> None:
        try:
            name, tag, user = _names(request.body)
            snapshot = request.oid or tag or None
            volumes = self._stored if request.copies & AS_STORED else self._volumes
            read_only = bool(request.copies & READ_ONLY)
            start = partial(volumes.open, snapshot=snapshot, read_only=read_only, user=user)
            volume = await (self._reopen(vid, name, start, bool(snapshot)) if (vid := request.cow_oid) else start(name))
            if volume.info.encrypted and not _is_private(connection.channel):
                await _close(volume)
                raise KeyMissing(f"volume {name} is encrypted, and is served only on this host or over TLS")
        except Exception as error:
            self._answer(connection, request)(error, None)
            return
        opened = self._opened.setdefault(connection, {}) if connection.open else None
        if opened is None or len(opened) >= OPEN_MAX:
            await _close(volume)
            self._answer(connection, request)(InvalidParameters("too many open volumes"), None)
            return
        self._last = self._last % 0xFFFFFFFF + 1
        opened[self._last] = volume
        volume.watch(connection.is_there)
        volume.identify_client(connection.channel.remote, connection.channel.local)
        self._tell(connection, request, self._last, volume)

    async def _reopen(self, vid: int, name: str, start: Callable[[str], Awaitable[Volume]], snapshot: bool) -> Volume:
        """Opens what the client has open as ``vid``, also if another volume has taken its name.

        :raises VdiNotFound: it was deleted or rolled back.
        """
        present = self._control.present
        known = self._state.vdis.get(now := vid if snapshot else await present(vid))
        volume = await start(decode_name(known.name) if known is not None and known.name else name)
        try:
            if volume.info.vid != now and (snapshot or await present(vid) != await present(volume.info.vid)):
                raise VdiNotFound(f"another volume has replaced vid={vid:x}")
        except SheepdogError:
            await _close(volume)
            raise
        return volume

    async def _refresh(self, connection: ClientConnection, request: Request, volume: Volume) -> None:
        try:
            await volume.refresh()
        except Exception as error:
            self._answer(connection, request)(error, None)
        else:
            self._tell(connection, request, request.tgt_epoch, volume)

    def _tell(self, connection: ClientConnection, request: Request, number: int, volume: Volume) -> None:
        info = volume.info
        shift = info.object_bytes.bit_length() - 1
        with self._batcher:
            connection.reply(request, Result.SUCCESS, OPENED.pack(number, info.vid, info.size_bytes, shift))

    async def _close(self, connection: ClientConnection, request: Request, volume: Volume) -> None:
        await _close(volume)
        self._answer(connection, request)(None, None)


def _is_private(channel: Channel) -> bool:
    """Whether no third party can listen: the client is on this host, or has shown a certificate."""
    here, there = (address.rpartition(":")[0] for address in (channel.local, channel.remote))
    return channel.identity is not None or here == there


async def _close(volume: Volume) -> None:
    try:
        await volume.aclose()
    except SheepdogError as error:
        logger.warning("volume %s of a client cannot be closed: %s", volume.info.name, error)


def _names(body: Buffer) -> tuple[str, str, str]:
    """:raises InvalidParameters: the body is too short for the three names."""
    if len(body) < 3 * FIELD_BYTES:
        raise InvalidParameters("no volume was specified")
    name, tag, user = (
        bytes(body[at : at + FIELD_BYTES]).partition(b"\0")[0].decode("utf-8", "surrogateescape")
        for at in range(0, 3 * FIELD_BYTES, FIELD_BYTES)
    )
    return name, tag, user


def _read(volume: Volume, request: Request, done: Done) -> None:
    if request.data_length > DATA_BYTES_MAX:
        done(InvalidParameters(f"at most {DATA_BYTES_MAX} bytes are read at once"), None)
    else:
        volume.read(request.oid, request.data_length, done)


def _write(volume: Volume, request: Request, done: Done) -> None:
    volume.write(request.oid, request.body, done)


def _zero(volume: Volume, request: Request, done: Done) -> None:
    volume.write_zeroes(request.oid, request.cow_oid, bool(request.copies), done)


def _flush(volume: Volume, request: Request, done: Done) -> None:
    volume.flush(done)


def _extents(volume: Volume, request: Request, done: Done) -> None:
    length, info = request.cow_oid, volume.info
    # The client asks again for the rest. The map of a hypervolume lists only what is allocated.
    if request.oid + length <= info.size_bytes <= MAP_ENTRIES * info.object_bytes:
        length = min(length, EXTENT_OBJECTS_MAX * info.object_bytes)
    try:
        found = volume.extents(request.oid, length)
    except SheepdogError as error:
        done(error, None)
        return
    room = request.data_length // EXTENT.size
    done(None, b"".join(EXTENT.pack(length, allocated) for length, allocated in found[:room]))
