"""Answers recovering nodes: it sends this node's version of a shard, and its last clean epoch."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias

import cbor2

from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.repair.recovery.decide.answers import LIVE
from sheepdog.daemon.repair.recovery.records.versions import AWAITS_DISK, SUSPECT, VERSION, StaleIndex, VersionReader
from sheepdog.daemon.repair.recovery.run.pace import Pace
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.repair.recovery.transfer.differences import SIZE_BYTES_MAX
from sheepdog.daemon.repair.recovery.transfer.fingerprints import Fingerprinter
from sheepdog.daemon.repair.recovery.unproven import UnprovenReplicas
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ObjectNotFound, SheepdogError
from sheepdog.toolkit.net.file_ranges import FileRange
from sheepdog.wire.buffers import new_buffer
from sheepdog.wire.extensions import AS_STORED, ASKER_COMPARES, BLOCK_HASHES, WITHOUT_ZEROS
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Flag
from sheepdog.wire.results import Result
from sheepdog.wire.without_zeros import pack

ROOM_BYTES_MIN = 8 << 10  # so that a reply without zeros has room for at least one block

Answer: TypeAlias = Callable[[int, Any, bytes], None]  # result, body (Any: on success), variant


@dataclass(eq=False, repr=False)
class VersionServer:
    """Answers from the store and the recovery state of one node."""

    _shared: SharedState
    _state: SheepState
    _shards: Shards
    _index: StaleIndex
    _reader: VersionReader
    _unproven: UnprovenReplicas
    _pace: Pace

    def serve(self, key: ShardKey, request: Request, answer: Answer) -> None:
        """Sends the live shard, or else a stale version of the requested epoch or a later one.

        The reply has the requested range, which the end of the object may shorten, and the epoch of the version.
        """
        self._pace.served += 1
        if self._shards.is_gated(key):
            answer(Result.NETWORK_ERROR, None, b"")
            return
        if key.index == REPLICA and key.oid in self._unproven and request.data_length and request.tgt_epoch < LIVE:
            answer = partial(_as_stale, answer, self._state.epoch)
        if key in self._shared.standby:
            retire = partial(self._index.retire, key, self._shared.notes.progress.standby)

            def retired(result: int, _: object) -> None:
                answer(result, None, b"") if result else self._serve(key, request, answer)

            self._shards.run_each([key], lambda keys: keys and retire(), retired)
        else:
            self._serve(key, request, answer)

    def _serve(self, key: ShardKey, request: Request, answer: Answer) -> None:
        epoch = 1 if request.flags & Flag.WILDCARD else request.tgt_epoch
        offset, length = request.offset, request.data_length
        if request.flags & BLOCK_HASHES or (request.flags & WITHOUT_ZEROS and length >= ROOM_BYTES_MIN):
            self._serve_encoded(key, epoch, offset, length, request.flags, answer)
        elif request.flags & ASKER_COMPARES:
            self._serve_unread(key, epoch, offset, length, answer)
        else:
            self._serve_read(key, epoch, offset, length, answer)

    def _serve_unread(self, key: ShardKey, epoch: int, offset: int, length: int, answer: Answer) -> None:
        """Sends the live shard from its file with a digest of its checksums, if possible. The asker verifies it."""
        shards = self._shards
        unread = shards.store.abilities.unread

        def work() -> tuple[FileRange, int] | None:
            with suppress(ObjectNotFound):
                return unread(key, offset, length)
            return None

        def done(result: int, found: tuple[FileRange, int] | None) -> None:
            if result:
                answer(result, None, b"")
            elif found is None:
                self._serve_read(key, epoch, offset, length, answer)
            else:
                answer(0, found[0], self._variant(key, LIVE, vouched=True, as_asked=found[1]))

        shards.submit(work, done)

    def _serve_read(self, key: ShardKey, epoch: int, offset: int, length: int, answer: Answer) -> None:
        shards, reader = self._shards, self._reader
        view = memoryview(new_buffer(length))  # not zeroed; the reply has only the bytes that were read

        def described(count: int, version: int) -> tuple[int, int, bool, bool]:
            if count < 0:
                return count, version, False, False
            return count, version, reader.vouched(key, version, offset, count), reader.reserved(key, version)

        def done(result: int, found: Any) -> None:  # Any: what described() returns
            if result:
                answer(result, None, b"")
                return
            count, version, vouched, reserved = found
            suspect = not length and version == LIVE and bool(shards.suspects((key,)))
            variant = self._variant(key, version, vouched=vouched, suspect=suspect, reserved=reserved, lacks=count < 0)
            if count < 0:
                answer(Result.NO_OBJ, None, variant)
            else:
                answer(0, view[:count], variant)

        cached = None
        with suppress(SheepdogError):  # the worker thread meets the same error, and reports it
            if shards.store.checked.try_summary(key):  # all its checksums are known, and in memory
                cached = shards.store.try_read_into(key, view, offset_bytes=offset)
        if cached is not None:
            done(0, (cached, LIVE, True, reader.reserved(key, LIVE)))
        else:
            shards.submit(lambda: described(*reader.read(key, epoch, view, offset)), done)

    def _encode(
        self, key: ShardKey, epoch: int, offset: int, length: int, flags: int
    ) -> tuple[bytes | None, int, bool]:
        """The body that the flags ask for, its version, and whether it is verified. Reads the disk."""
        reader, verified = self._reader, not flags & AS_STORED
        if not flags & BLOCK_HASHES:
            found, version = reader.read_held(key, epoch, offset, length)
            if found is None:
                return None, version, False
            return pack(found), version, reader.vouched(key, version, offset, found.rest - offset)
        if key.index != REPLICA:  # the offset names the field
            return *reader.read_fingerprints(key, epoch, Fingerprinter(key.oid, self._state.ctime, offset)), True
        body, version = reader.read_hashes(key, epoch, verified=verified)
        return body, version, verified and body is not None and reader.vouched(key, version, 0, SIZE_BYTES_MAX)

    def _serve_encoded(self, key: ShardKey, epoch: int, offset: int, length: int, flags: int, answer: Answer) -> None:
        def prepare() -> tuple[bytes | None, int, bool, bool]:
            body, version, vouched = self._encode(key, epoch, offset, length, flags)
            return body, version, vouched, self._reader.reserved(key, version)

        def done(result: int, found: Any) -> None:  # Any: what prepare() returns
            if result:
                answer(result, None, b"")
                return
            body, version, vouched, reserved = found
            fits = body is None or len(body) <= length  # otherwise the asker treats the flag as unsupported
            variant = self._variant(key, version, vouched=vouched, reserved=reserved, as_asked=fits, lacks=body is None)
            answer(Result.NO_OBJ if body is None else 0, body if fits else b"", variant)

        self._shards.submit(prepare, done)

    def _variant(
        self,
        key: ShardKey,
        version: int,
        *,
        vouched: bool,
        suspect: bool = False,
        reserved: bool = False,
        as_asked: int = 0,
        lacks: bool = False,
    ) -> bytes:
        lossy, removed = self._shared.progress.lossy, self._shared.removed_in(key.oid)
        doubted = SUSPECT if suspect or 0 < version <= self._shared.progress.doubted else not vouched
        if lacks and self._shared.awaits_disk:
            doubted = AWAITS_DISK
        return VERSION.pack(version, lossy, removed, doubted, self._pace.busy_here(), reserved, as_asked)

    def point(self, request: Request) -> tuple[int, bytes, bytes]:
        """Answers RECOVERY_POINT with the last clean epochs. Returns the result, the variant and the body."""
        progress = self._shared.progress
        if progress.ctime != self._state.ctime:
            return Result.NO_OBJ, b"", b""
        body = cbor2.dumps(progress.clean_epoch_of)
        variant = VERSION.pack(progress.clean_epoch, 0, 0, 0, 0, 0, 0)
        return 0, variant, body if len(body) <= request.data_length else b""


def _as_stale(answer: Answer, epoch: int, result: int, body: Any, variant: bytes) -> None:  # Any: as in Answer
    """Answers with a live replica as with a stale one of this epoch."""
    if variant and (fields := VERSION.unpack(variant))[0] == LIVE:
        variant = VERSION.pack(epoch, *fields[1:])
    answer(result, body, variant)
