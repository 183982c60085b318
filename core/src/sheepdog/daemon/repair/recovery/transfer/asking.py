"""Requests one node's version of a shard, in pieces and at the rate that ``pace`` allows."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeAlias

import anyio

from sheepdog.contracts.incoming import Incoming
from sheepdog.contracts.services import Executor
from sheepdog.contracts.store import REPLICA, Buffer, ShardKey
from sheepdog.daemon.data.objects.placement import Placement
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.storage.block_sums import summary_of, sums_of
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.recovery.decide.answers import LIVE, Answer
from sheepdog.daemon.repair.recovery.peer_queries import Ask
from sheepdog.daemon.repair.recovery.records.versions import AWAITS_DISK, SUSPECT, VERSION, VersionReader
from sheepdog.daemon.repair.recovery.run.pace import PIECE_BYTES, PIECE_BYTES_MIN, Pace
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.repair.recovery.transfer import differences, fingerprints
from sheepdog.daemon.repair.recovery.transfer.patch import Patch, Run, placed
from sheepdog.daemon.repair.recovery.transfer.shard_writer import PieceWriter
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ObjectNotFound, RequestError, ShardCorrupt, SheepdogError, TransportError
from sheepdog.model.node import NodeId
from sheepdog.toolkit import huge_pages
from sheepdog.wire.buffers import new_buffer
from sheepdog.wire.extensions import AS_STORED, ASKER_COMPARES, BLOCK_HASHES, WITHOUT_ZEROS
from sheepdog.wire.header import Request, Response
from sheepdog.wire.opcodes import SHEEP_PROTO_VER, Flag, Op
from sheepdog.wire.payloads import HashResponse
from sheepdog.wire.peer_messages import Message, ShardRead
from sheepdog.wire.results import Result
from sheepdog.wire.without_zeros import unpack

logger = logging.getLogger(__name__)

COMPARED_BYTES_MIN = 1 << 20  # a smaller piece is verified by its source, which then needs no worker thread
HELD_BYTES_FIRST = 64 << 10  # of the first reply without zeros; enough for most inodes

Receive: TypeAlias = Callable[[bool], Incoming]
"""``receive(reserved)`` begins to receive the shard into the store."""
Base: TypeAlias = Callable[[], bytearray | None]
"""Reads a local content that probably has most blocks of the wanted one. It runs on a worker thread."""


class NotUnderstood(SheepdogError):
    """A node cannot list fingerprints or bad blocks, because of its release or store, or a missing C extension."""


def require_checked(shards: Shards, key: ShardKey) -> None:
    """Applies the gate of ``Shards`` for a caller that reads a local shard directly from the store.

    :raises TransportError: the shard has yet to be checked against an epoch (``stale_marker``).
    """
    if shards.is_gated(key):
        raise TransportError(f"oid={key.oid:016x} may be outdated on this node")


@dataclass(eq=False, repr=False)
class Asker:
    """Reads shards from single nodes, on behalf of a recovering node."""

    _shared: SharedState
    _state: SheepState
    _shards: Shards
    _peers: PeerPool
    _executor: Executor
    _reader: VersionReader
    _ask: Ask
    _pace: Pace

    def __post_init__(self) -> None:
        self._spare: list[bytearray] = []  # buffers for pieces; reusing memory is faster than allocating it

    async def ask(
        self,
        node: NodeId,
        key: ShardKey,
        placement: Placement,
        older: int,
        *,
        length: int | None = None,
        receive: Receive | None = None,
        base: Base | None = None,
    ) -> Answer:
        """Fetches the version of a shard on ``node`` that is live, or was valid in epoch ``older`` or later.

        :param receive: as for ``Finder.find``.
        :param base: only the blocks that differ from it are fetched.
        :raises TransportError: the node does not answer, or cannot serve the shard now.
        :raises RequestError: OLD_NODE_VER, the epoch has changed.
        """
        if length is None:
            length = placement.object_bytes
            if key.index != REPLICA:
                length = placement.scheme.shard_bytes(length)
        if node == self._state.me.id:
            return await self._ask_own(key, older, length)
        answer = None
        if base is not None and differences.worth_comparing(length):
            answer = await self._ask_differences(node, key, placement, older, length, base)
        if answer is None and length <= PIECE_BYTES_MIN:
            answer = await self._ask_piece(node, key, placement, older, 0, length)
        if answer is None and self._state.sparse(key.oid):
            answer = await self._ask_held(node, key, placement, older, length, receive)
        answer = answer or await self._ask_whole(node, key, placement, older, length)
        return answer or await self._ask_pieces(node, key, placement, older, length, receive)

    async def ask_hashes(
        self, node: NodeId, key: ShardKey, placement: Placement, older: int, size: int, *, as_stored: bool = False
    ) -> Answer:
        """As ``ask``, for the list of the shard's block hashes. The answer is ``encoded`` if ``node`` supports it."""
        how = BLOCK_HASHES | (AS_STORED if as_stored else 0)
        return await self._ask_piece(node, key, placement, older, 0, differences.list_bytes_max(size), how=how)

    def fingerprinter(self, oid: int, placement: Placement) -> fingerprints.Fingerprinter:
        return fingerprints.Fingerprinter(oid, self._state.ctime, placement.scheme.field_polynomial)

    async def ask_fingerprints(self, node: NodeId, key: ShardKey, placement: Placement, older: int) -> Answer:
        """As ``ask``, for the fingerprints of an erasure-coded shard.

        :raises NotUnderstood: besides the errors of ``ask``.
        """
        printer, length = self.fingerprinter(key.oid, placement), fingerprints.length_for(placement.shard_bytes)
        if node == self._state.me.id:
            answer = await self._from_own(key, lambda reader: reader.read_fingerprints(key, older, printer))
            answer.encoded = True
        else:
            answer = await self._ask_piece(node, key, placement, older, printer.field, length, how=BLOCK_HASHES)
        if answer.content is not None and not (answer.encoded and len(answer.content) == length):
            raise NotUnderstood(f"node {node.text} has no fingerprints of oid={key.oid:016x}")
        return answer

    async def ask_ranges(
        self, node: NodeId, key: ShardKey, placement: Placement, version: int, runs: Sequence[Run]
    ) -> Answer:
        """The concatenated ranges of that version. The answer has no content if that cannot be read any more."""
        epoch, pace, left = self._state.epoch, self._pace, deque(runs)
        data, vouched = bytearray(), True
        while left:
            async with pace.piece(key.oid):
                for begin, end in _take(left, pace.piece_bytes(key.oid)):
                    self._still(epoch)
                    if node == self._state.me.id:
                        answer = await self._ask_own(key, version, end - begin, begin)
                    else:
                        answer = await self._ask_piece(node, key, placement, version, begin, end - begin)
                    if answer.content is None or answer.version != version or len(answer.content) != end - begin:
                        return replace(answer, content=None)
                    data += answer.content
                    vouched = vouched and answer.vouched
        return Answer(data, version, vouched=vouched)

    async def _ask_differences(
        self, node: NodeId, key: ShardKey, placement: Placement, older: int, length: int, base: Base
    ) -> Answer | None:
        """As ``ask``; ``None`` if the whole shard has to be fetched.

        A local block with the listed hash is as good as one that was read when the source made the list.
        """
        epoch = self._state.epoch
        try:
            content = await self._executor.run(base)
        except (ObjectNotFound, ShardCorrupt):
            return None
        if content is None:
            return None
        self._still(epoch)
        first = await self.ask_hashes(node, key, placement, older, length)
        if first.content is None or not first.encoded:
            return first if first.content is None else None
        plan = await self._executor.run(partial(differences.plan, content, first.content, towards_listed=True))
        if plan is None:
            return None
        self._still(epoch)
        if (rest := await self.ask_ranges(node, key, placement, first.version, plan.runs)).corrupt:
            return rest
        if rest.content is None:
            raise TransportError(f"node {node.text} moved oid={key.oid:016x} while it was read")
        first.content = Patch(length, placed(rest.content, plan.runs), plan.zeros, lambda: content).content()
        first.vouched, first.encoded = first.vouched and rest.vouched, False
        return first

    async def _ask_whole(
        self, node: NodeId, key: ShardKey, placement: Placement, older: int, length: int
    ) -> Answer | None:
        """As ``ask``, with one request; ``None`` if the shard exceeds the piece size, before or after the wait."""
        epoch, pace = self._state.epoch, self._pace
        if length > pace.piece_bytes(key.oid):
            return None
        async with pace.piece(key.oid):
            if length > pace.piece_bytes(key.oid):
                return None
            self._still(epoch)
            return await self._ask_piece(node, key, placement, older, 0, length, into=huge_pages.take(length))

    async def _ask_held(
        self, node: NodeId, key: ShardKey, placement: Placement, older: int, length: int, receive: Receive | None
    ) -> Answer | None:
        """As ``ask``, but the source leaves out zeros; ``None`` if ``node`` does not support that.

        :raises TransportError: as for ``ask``, or the object was lost during the transfer.
        :raises StoreError: the shard cannot be stored.
        """
        whole = memoryview(b"")
        incoming: Incoming | None = None
        epoch = self._state.epoch
        offset, first, vouched = 0, None, True
        try:
            while True:
                async with self._pace.piece(key.oid):
                    self._still(epoch)
                    room = self._pace.piece_bytes(key.oid) if offset else HELD_BYTES_FIRST
                    answer = await self._ask_piece(node, key, placement, older, offset, room, how=WITHOUT_ZEROS)
                if first is None and (answer.content is None or not answer.encoded):
                    return answer if answer.content is None else None
                if answer.corrupt:
                    return answer
                if answer.content is None or answer.version != (first or answer).version:
                    raise TransportError(f"node {node.text} moved oid={key.oid:016x} while it was read")
                found = unpack(answer.content)
                if first is None:
                    first = answer
                    if receive is None:
                        whole = memoryview(bytearray(min(found.size, length)))
                    else:
                        incoming = receive(answer.reserved)
                elif found.rest <= offset:
                    raise TransportError(f"node {node.text} sent no further data for oid={key.oid:016x}")
                vouched = vouched and answer.vouched
                pieces = [(at, data[: length - at]) for at, data in found.pieces if at < length]
                if incoming is not None:
                    await self._executor.run(partial(_write_pieces, incoming, pieces))
                else:
                    for at, data in pieces:
                        whole[at : at + len(data)] = data
                offset = found.rest
                if offset >= min(found.size, length):
                    break
            first.content, first.vouched, first.encoded = whole, vouched, False
            first.incoming, incoming = incoming, None
            return first
        finally:
            self.drop(incoming)

    async def _ask_pieces(
        self, node: NodeId, key: ShardKey, placement: Placement, older: int, length: int, receive: Receive | None
    ) -> Answer:
        """As ``ask``, for a large object. Several pieces are in flight at a time, into one buffer or the store.

        :raises TransportError: as for ``ask``, or the object was truncated or lost during the transfer.
        :raises StoreError: the shard cannot be stored.
        """
        whole = memoryview(bytearray(length if receive is None else 0))
        incoming = None if receive is None else receive(False)
        epoch = self._state.epoch
        asked = 0  # the offset up to which pieces have been requested
        answers: dict[int, Answer] = {}
        trouble: list[SheepdogError] = []
        ended = False  # a reply was short, or the node does not have the shard
        under_way = 0

        writer = None if incoming is None else PieceWriter(incoming, self._executor, self._spare)

        async def fetch() -> None:
            nonlocal asked, ended, under_way
            while asked < length:
                offset, size = asked, min(self._pace.piece_bytes(key.oid), length - asked)
                asked += size
                async with self._pace.piece(key.oid):
                    room = whole[offset : offset + size] if writer is None else memoryview(self._room())[:size]
                    try:
                        self._still(epoch)
                        answer = answers[offset] = await self._ask_into(node, key, placement, older, offset, room)
                    except SheepdogError as error:
                        trouble.append(error)
                        break
                content = answer.content
                if writer is not None and content is not None and len(content):
                    writer.add(room[: len(content)], offset, self._pace.write_bytes(key.oid))
                ended = ended or content is None or len(content) < size
                ahead = self._pace.ahead(key.oid)  # changes when the object gets urgent, or clients get busy
                if ended or trouble or under_way > ahead:
                    break
                if under_way < ahead and asked < length:
                    start()  # noqa: F821  deleted only after all tasks have ended
            under_way -= 1

        def start() -> None:
            nonlocal under_way
            under_way += 1
            tasks.start_soon(fetch)

        try:
            async with anyio.create_task_group() as tasks:
                for _ in range(self._pace.ahead(key.oid)):
                    start()
            if writer is not None:
                await writer.all_written()
            answer, filled = _joined(node, key, answers, trouble)
            if answer.content is not None:
                answer.content, answer.sums = whole[:filled], None
                answer.incoming, incoming = incoming, None
            return answer
        finally:
            self.drop(incoming)
            del start  # it forms a reference cycle with ``fetch``, which would keep the object's bytes

    async def _ask_into(
        self, node: NodeId, key: ShardKey, placement: Placement, older: int, offset: int, view: memoryview
    ) -> Answer:
        """Fetches one piece into ``view``."""
        answer = await self._ask_piece(node, key, placement, older, offset, len(view), into=view)
        content = answer.content
        if content is not None and not (isinstance(content, memoryview) and content.obj is view.obj):
            view[: len(content)] = content
        return answer

    def _room(self) -> bytearray:
        return self._spare.pop() if self._spare else new_buffer(PIECE_BYTES)

    def drop(self, incoming: Incoming | None) -> None:
        """Discards the received data, if there is any."""
        if incoming is not None:
            self._executor.submit(incoming.discard, _gone)

    def rest(self) -> None:
        """Frees the spare buffers, because no fetch is running."""
        self._spare = []

    def _still(self, epoch: int) -> None:
        """Checks that the epoch still stands, so that no request goes to a node that has left.

        Such a node may still run, and would make the request wait for an epoch that it never reaches.

        :raises RequestError: OLD_NODE_VER, the epoch has changed.
        """
        if self._state.epoch != epoch:
            raise RequestError("the epoch changed", result=Result.OLD_NODE_VER)

    async def _ask_own(self, key: ShardKey, older: int, length: int, offset: int = 0) -> Answer:
        def read(reader: VersionReader) -> tuple[Buffer | None, int]:
            buffer = memoryview(bytearray(length))
            count, version = reader.read(key, older, buffer, offset)
            return None if count < 0 else buffer[:count], version

        answer = await self._from_own(key, read)
        answer.suspect |= not length and answer.version == LIVE and bool(self._shards.suspects((key,)))
        return answer

    async def _from_own(self, key: ShardKey, read: Callable[[VersionReader], tuple[Buffer | None, int]]) -> Answer:
        """:param read: gives the content and its version, on a worker thread."""
        reader, shards, shared = self._reader, self._shards, self._shared
        require_checked(shards, key)

        def work() -> Answer:
            content, version = read(reader)
            if content is None:
                return Answer(None, version, shared.progress.lossy, awaits_disk=shared.awaits_disk)
            vouched, reserved = reader.vouched(key, version, 0, len(content)), reader.reserved(key, version)
            suspect = version <= shared.progress.doubted
            return Answer(content, version, shared.progress.lossy, vouched=vouched, reserved=reserved, suspect=suspect)

        try:
            return await self._executor.run(work)
        except ShardCorrupt as error:
            shards.corrupt(error)
            return Answer(None, LIVE, shared.progress.lossy, corrupt=True)

    async def _ask_piece(
        self,
        node: NodeId,
        key: ShardKey,
        placement: Placement,
        older: int,
        offset: int,
        length: int,
        *,
        into: memoryview | None = None,
        how: int = 0,
    ) -> Answer:
        """:param how: the flags that ask for an encoded body."""

        async def ask(flags: int) -> Response:
            policy = placement.policy if key.index != REPLICA else 0
            read = ShardRead(key.oid, offset, length, max(key.index, 0), policy, flags, stale_epoch=older)
            return await self.request(node, read, into)

        compares = not how and length >= COMPARED_BYTES_MIN
        response = await ask(flags=Flag.RECOVERY | (ASKER_COMPARES if compares else how))
        summary = _told(response)[-1] if compares else 0
        sums = sums_of(memoryview(response.body)) if summary else None
        if sums is not None and summary_of(sums) != summary:
            # The cause is a concurrent write, a corrupt source or damage in transit. Now the source verifies the piece.
            logger.info("oid=%016x from node=%s does not match its checksums, retrying", key.oid, node.text)
            response, sums = await ask(flags=Flag.RECOVERY), None
        version, lossy, removed, doubted, busy, reserved, as_asked = _told(response)
        if busy:
            self._pace.source_busy()
        self._pace.received(len(response.body))
        if response.result == Result.NO_OBJ:
            return Answer(None, version, lossy, removed, awaits_disk=doubted == AWAITS_DISK)
        if response.result == Result.OLD_NODE_VER:
            raise RequestError("the epoch changed", result=Result.OLD_NODE_VER)
        if response.result == Result.EIO:
            return Answer(None, LIVE, lossy, removed, corrupt=True)
        if response.result:
            raise TransportError(f"node {node.text} answers 0x{response.result:02x} for oid={key.oid:016x}")
        return Answer(
            response.body, version, lossy, removed, vouched=not doubted, encoded=bool(how and as_asked),
            reserved=bool(reserved), sums=sums, suspect=doubted == SUSPECT,
        )  # fmt: skip

    # ---- requests to one node

    async def digest(self, node: NodeId, oid: int) -> HashResponse | None:
        """The digest of the live replica on ``node``; ``None`` if it has none, or does not answer.

        For an object that may be mostly zeros, the digest leaves the zeros out if ``node`` supports that.
        """
        # An epoch of 0 matches no stale version.
        flags = WITHOUT_ZEROS if self._state.sparse(oid) else 0
        response = await self.send(
            node,
            Request(Op.GET_HASH, proto=SHEEP_PROTO_VER, flags=flags, epoch=self._state.epoch, oid=oid, tgt_epoch=0),
        )
        return None if response.result else HashResponse.unpack(response.variant)

    async def request(self, node: NodeId, message: Message, into: memoryview | None = None) -> Response:
        """Sends an object request in the current epoch. The result is NETWORK_ERROR if no reply comes."""
        return await self._peers.answer_to(
            lambda done: self._peers.link(node).request(message, self._state.epoch, done, into=into)
        )

    async def send(self, node: NodeId, request: Request) -> Response:
        """Sends any other request. The result is NETWORK_ERROR if no reply comes."""
        return await self._peers.answer_to(lambda done: self._peers.link(node).send(request, done))


def _take(runs: deque[tuple[int, int]], room: int) -> Iterator[tuple[int, int]]:
    """Removes ranges of at most ``room`` bytes in all from the front."""
    while runs and room > 0:
        begin, end = runs.popleft()
        if end - begin > room:
            runs.appendleft((begin + room, end))
            end = begin + room
        room -= end - begin
        yield begin, end


def _told(response: Response) -> tuple[int, ...]:
    return VERSION.unpack_from(response.variant.ljust(VERSION.size, b"\0"))


def _joined(
    node: NodeId, key: ShardKey, answers: dict[int, Answer], trouble: Sequence[SheepdogError]
) -> tuple[Answer, int]:
    """Combines the answers for the pieces of one shard, and returns the result with their total size.

    :raises SheepdogError: the first error in ``trouble``, or the pieces do not fit together.
    """
    first = answers.pop(0, None)
    if first is None:
        raise trouble[0]
    if first.content is None:
        return first, 0
    for answer in answers.values():
        if answer.corrupt:
            return answer, 0
    if trouble:
        raise trouble[0]
    filled = len(first.content)
    for offset, answer in sorted(answers.items()):
        if answer.content is None or answer.version != first.version:
            raise TransportError(f"node {node.text} moved oid={key.oid:016x} while it was read")
        if offset != filled and len(answer.content):
            raise TransportError(f"oid={key.oid:016x} grew while it was read from node {node.text}")
        filled += len(answer.content)
        first.vouched = first.vouched and answer.vouched
    return first, filled


def _write_pieces(incoming: Incoming, pieces: Sequence[tuple[int, Buffer]]) -> None:
    for offset, data in pieces:
        incoming.write(data, offset_bytes=offset)


def _gone(error: Exception | None, _: object) -> None:
    if error is not None:
        logger.warning("unused transfer data may remain until the next start: %s", error)
