"""The first part of a connection: options, until an export is chosen.

An option that needs the cluster runs in a task that ``spawn`` starts, and the connection reads nothing meanwhile. All
other options are answered at once.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

import anyio

from sheepdog.api import (
    ChangedBlocks,
    InvalidParameters,
    KeyMissing,
    SheepdogError,
    TagNotFound,
    VdiLocked,
    VdiNotFound,
    Volume,
    VolumeInfo,
    Volumes,
)
from sheepdog_frontend_nbd import protocol
from sheepdog_frontend_nbd.bitmaps import WILDCARDS, Bitmaps
from sheepdog_frontend_nbd.connection import Connection, Spawn
from sheepdog_frontend_nbd.exports import RECONNECT, decode, describe, encode, export_name, list_exports, open_requested
from sheepdog_frontend_nbd.last_sector import Resize, padded, padded_info
from sheepdog_frontend_nbd.protocol import (
    BASE_ALLOCATION,
    BASE_ALLOCATION_ID,
    BadOption,
    ExportFlag,
    HandshakeFlag,
    Info,
    Option,
    ProtocolViolation,
    Reply,
    option_error,
    option_reply,
)
from sheepdog_frontend_nbd.reconnects import Reconnects
from sheepdog_frontend_nbd.spreading import Choice

logger = logging.getLogger(__name__)

OPTIONS_MAX = 1000  # of one connection


def export_flags(*, read_only: bool, structured: bool) -> ExportFlag:
    """The transmission flags of an export.

    Several connections see one volume in this sheep, and a flush on one covers the others' answered writes.
    """
    flags = (
        ExportFlag.HAS_FLAGS
        | ExportFlag.SEND_FLUSH
        | ExportFlag.SEND_FUA
        | ExportFlag.CAN_MULTI_CONN
        | ExportFlag.SEND_CACHE
    )
    if structured:
        flags |= ExportFlag.SEND_DF
    if read_only:
        return flags | ExportFlag.READ_ONLY
    return flags | ExportFlag.SEND_TRIM | ExportFlag.SEND_WRITE_ZEROES | ExportFlag.SEND_FAST_ZERO


def error_reply(error: Exception) -> Reply:
    """The error reply for an export that cannot be opened."""
    if isinstance(error, VdiNotFound | TagNotFound | InvalidParameters):
        return Reply.ERR_UNKNOWN
    if isinstance(error, VdiLocked | KeyMissing):
        return Reply.ERR_POLICY
    return Reply.ERR_PLATFORM


class Negotiation:
    """The negotiation of one connection.

    :param start_tls: upgrades the connection; ``None`` when TLS is not offered or active already.
    :param tls_active: the connection was upgraded.
    :param tls_missing: nothing but STARTTLS is answered.
    :param opened: called when the client has opened an export.
    :param changed_blocks: without it, there are no dirty bitmaps.
    :param reconnects: shared by all connections of a server.
    :param resize: without it, exports are not rounded up to whole sectors.
    :param moves: is asked once, when the client chooses an export, and returns whether another node has taken over.
    """

    def __init__(
        self,
        connection: Connection,
        volumes: Volumes,
        spawn: Spawn,
        *,
        read_only: bool,
        start_tls: Callable[[], None] | None,
        tls_missing: bool,
        tls_active: bool = False,
        zeroes: bool = True,
        opened: Callable[[], None] = lambda: None,
        changed_blocks: ChangedBlocks | None = None,
        reconnects: Reconnects | None = None,
        resize: Resize | None = None,
        moves: Callable[[Choice], Awaitable[bool]] | None = None,
    ) -> None:
        self._moves = moves
        self.chosen: bytes | None = None  # the name of the export that is served
        self._resize = None if read_only else resize
        self._opened = opened
        self._connection = connection
        connection.negotiation = self
        self._volumes = volumes
        self.spawn = spawn
        self._bitmaps = Bitmaps(volumes, changed_blocks)
        self._reconnects = reconnects or Reconnects()
        self._read_only = read_only
        self._start_tls = start_tls
        self._tls_missing = tls_missing
        self._tls_active = tls_active
        self.zeroes = zeroes
        self._structured = False
        self._contexts_of: bytes | None = None  # the export for which metadata contexts were agreed on
        self._allocation = False  # base:allocation is one of them
        self._bases: dict[int, VolumeInfo] = {}  # the dirty bitmaps among them, by context id
        self._options = 0

    def client_flags(self, flags: int) -> None:
        """The client's side of the greeting."""
        self.zeroes = not flags & HandshakeFlag.NO_ZEROES

    def take_over(self, choice: Choice) -> None:
        """Continues the negotiation that another node of this host has begun."""
        self._moves, self.zeroes, self._structured = None, choice.zeroes, choice.structured
        self.option(choice.code, choice.data)

    def option(self, code: int, data: bytes | None) -> None:
        """Answers one option, perhaps later.

        :param data: ``None`` if it exceeded ``OPTION_BYTES_MAX``.
        :raises ProtocolViolation: the connection must be closed.
        """
        self._options += 1
        if self._options > OPTIONS_MAX:
            raise ProtocolViolation("endless negotiation")
        connection = self._connection
        if code == Option.ABORT:
            connection.send(option_reply(code, Reply.ACK))
            connection.finish()
        elif code == Option.STARTTLS:
            self._starttls(data != b"")
        elif self._tls_missing:
            if code == Option.EXPORT_NAME:
                raise ProtocolViolation("an export was requested without TLS")
            connection.send(option_error(code, Reply.ERR_TLS_REQD, "this server requires TLS"))
        elif code == Option.EXPORT_NAME:
            if data is None or len(data) > protocol.NAME_BYTES_MAX:
                raise ProtocolViolation("an export name of more than 4096 bytes")
            self._choose(code, data, data, partial(self._export_name, data))
        elif data is None:
            known = code in Option.__members__.values()
            self._connection.send(option_error(code, Reply.ERR_TOO_BIG if known else Reply.ERR_UNSUP, "too much data"))
        else:
            try:
                self._dispatch(code, data)
            except BadOption as error:
                connection.send(option_error(code, error.reply, str(error)))

    def _dispatch(self, code: int, data: bytes) -> None:
        if code in (Option.INFO, Option.GO):
            name, kinds = protocol.parse_info(data)
            self._choose(code, name, data, lambda: self._info(code, name, kinds))
        elif code in (Option.LIST_META_CONTEXT, Option.SET_META_CONTEXT):
            name, queries = protocol.parse_meta_context(data)
            if code == Option.SET_META_CONTEXT:
                self._contexts_of = None
                if not self._structured:
                    raise BadOption("meta contexts need structured replies")
            self._choose(code, name, data, lambda: self._meta_context(code, name, queries))
        elif code in (Option.LIST, Option.STRUCTURED_REPLY) and data:
            raise BadOption(f"{Option(code).name} takes no data")
        elif code == Option.LIST:
            self._later(code, self._list)
        elif code == Option.STRUCTURED_REPLY:
            self._structured = True
            self._connection.send(option_reply(code, Reply.ACK))
        else:
            self._connection.send(option_error(code, Reply.ERR_UNSUP, "unknown option"))

    def _starttls(self, has_data: bool) -> None:
        connection = self._connection
        if self._tls_active:
            connection.send(option_error(Option.STARTTLS, Reply.ERR_INVALID, "TLS is active already"))
        elif self._start_tls is None:
            connection.send(option_error(Option.STARTTLS, Reply.ERR_POLICY, "this server has no TLS"))
        elif has_data:
            connection.send(option_error(Option.STARTTLS, Reply.ERR_INVALID, "STARTTLS takes no data"))
        else:
            connection.send(option_reply(Option.STARTTLS, Reply.ACK))
            self._start_tls()

    # ---- options that ask the cluster

    def _choose(
        self,
        code: int,
        name: bytes,
        data: bytes,
        action: Callable[[], Coroutine[Any, Any, None]],  # Any: as in Spawn
    ) -> None:
        """As ``_later``, for an option that names an export. The first one that chooses it may move the connection."""
        moves = None if code in (Option.INFO, Option.LIST_META_CONTEXT) else self._moves
        if moves is not None:
            self._moves = None

        async def run() -> None:
            if moves is None or not await moves(Choice(self.zeroes, self._structured, code, name, data)):
                await action()

        self._later(code, run)

    def _later(self, code: int, action: Callable[[], Coroutine[Any, Any, None]]) -> None:  # Any: as in Spawn
        connection = self._connection
        connection.hold()

        async def run() -> None:
            try:
                await action()
            except SheepdogError as error:
                if code == Option.EXPORT_NAME:  # it has no error reply
                    logger.info("nbd client %s is disconnected: %s", connection.channel.remote, error)
                    connection.finish()
                else:
                    connection.send(option_error(code, error_reply(error), str(error)))
            except Exception:
                logger.exception("nbd client %s: option %d failed", connection.channel.remote, code)
                connection.finish()
            finally:
                connection.resume()

        self.spawn(run)

    @property
    def _user(self) -> str:
        channel = self._connection.channel
        return f"nbd {channel.local if channel.remote == 'unix:' else channel.remote}"  # clients' sockets have no name

    async def _open(self, name: bytes, *, info_only: bool = False) -> tuple[Volume, bool]:
        read_only = self._read_only or info_only
        return await open_requested(self._volumes, decode(name), read_only=read_only, user=self._user)

    async def _serve(self, name: bytes) -> Volume:
        """Opens the export and its bitmaps, and hands them to the connection. The caller replies without an await."""
        volume, reconnects = await self._open(name)
        if self._resize is not None:
            volume = padded(volume, self._resize, self.spawn)
        has_contexts = self._structured and self._contexts_of == name
        bitmaps = {}
        opened = AsyncExitStack()
        opened.push_async_callback(volume.aclose)
        try:
            for number, base in self._bases.items() if has_contexts else ():
                bitmaps[number] = await self._bitmaps.open(volume.info, base, self._user)
                opened.push_async_callback(bitmaps[number].aclose)
        except BaseException:
            with anyio.CancelScope(shield=True):
                await opened.aclose()
            raise
        connection = self._connection
        connection.bitmaps = bitmaps
        connection.serve(
            volume,
            read_only=self._read_only or volume.read_only,
            structured=self._structured,
            block_status=has_contexts and self._allocation,
        )
        if reconnects:
            renew = partial(self._reconnects.renew, connection, name, partial(self._open, name))
            connection.watch_growth(partial(self.spawn, renew))
        self._reconnects.arrived(name)
        self.chosen = name
        return volume

    async def _describe(self, name: bytes) -> VolumeInfo:
        """Describes an export, even an encrypted one whose key is missing.

        Clients that list exports ask about each one, and give up at the first error.
        """
        try:
            volume, _ = await self._open(name, info_only=True)
        except KeyMissing:
            for info in await self._volumes.list():
                if info.encrypted and decode(name) in (export_name(info), export_name(info) + RECONNECT):
                    return info
            raise
        with anyio.CancelScope(shield=True):
            await volume.aclose()
        return volume.info

    async def _export_name(self, name: bytes) -> None:
        volume = await self._serve(name)
        flags = export_flags(read_only=volume.read_only, structured=self._structured)
        self._connection.send(protocol.export_name_reply(volume.info.size_bytes, flags, zeroes=self.zeroes))
        self._announce(volume.info)

    async def _info(self, code: int, name: bytes, kinds: list[int]) -> None:
        connection = self._connection
        info = await self._describe(name) if code == Option.INFO else (await self._serve(name)).info
        if self._resize is not None and not info.snapshot:
            info = padded_info(info)
        flags = export_flags(read_only=self._read_only or info.snapshot, structured=self._structured)
        replies = [protocol.export_info(code, info.size_bytes, flags), protocol.block_size_info(code)]
        if Info.NAME in kinds:
            replies.append(protocol.text_info(code, Info.NAME, encode(export_name(info))))
        if Info.DESCRIPTION in kinds:
            replies.append(protocol.text_info(code, Info.DESCRIPTION, encode(describe(info))))
        connection.send(b"".join(replies) + option_reply(code, Reply.ACK))
        if code == Option.GO:
            self._announce(info)

    async def _meta_context(self, code: int, name: bytes, queries: list[bytes]) -> None:
        export = await self._describe(name)
        allocation = BASE_ALLOCATION.encode() in queries
        bases = await self._bitmaps.find(export, queries, self._user)
        bitmaps = list(bases)
        if code == Option.LIST_META_CONTEXT:
            allocation = allocation or not queries or b"base:" in queries
            if not queries or any(query in WILDCARDS for query in queries):
                bitmaps += [bitmap for bitmap in await self._bitmaps.listed(export) if bitmap not in bases]
        else:
            self._contexts_of, self._allocation = name, allocation
            self._bases = dict(enumerate(bases.values(), BASE_ALLOCATION_ID + 1))
        contexts = [(BASE_ALLOCATION_ID, BASE_ALLOCATION.encode())] if allocation else []
        contexts += enumerate(bitmaps, BASE_ALLOCATION_ID + 1)
        replies = [protocol.meta_context(code, number, context) for number, context in contexts]
        self._connection.send(b"".join(replies) + option_reply(code, Reply.ACK))

    async def _list(self) -> None:
        exports = await list_exports(self._volumes)
        replies = [protocol.server_reply(encode(name), encode(description)) for name, description in exports]
        self._connection.send(b"".join(replies) + option_reply(Option.LIST, Reply.ACK))

    def _announce(self, export: VolumeInfo) -> None:
        self._opened()
        logger.info("nbd client %s opened %s", self._connection.channel.remote, export_name(export))
