"""Presents encrypted volumes to front ends as plain text (docs/encryption.md).

An unencrypted volume is passed through unchanged, and an encrypted one is wrapped in a ``DecryptedVolume``. All layers
below, down to the disks, see cipher text.

The inode records which of the two a volume is, because the guest of a plain volume can write a LUKS2 header. A volume
without a record, as from the original, is judged by its first bytes and gets its record before a guest may write.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, TypeAlias

import anyio

from sheepdog.contracts.services import Buffer, Done, Executor, Volume, VolumeInfo, completed
from sheepdog.daemon.control.catalog.interface import ListedVdi
from sheepdog.daemon.control.catalog.volume_keys import VolumeKeys
from sheepdog.daemon.data.runtime.awaiting import for_each
from sheepdog.daemon.data.volume_io.cipher_block_locks import CipherBlockLocks
from sheepdog.daemon.data.volume_io.object_io import ObjectIO, error_of, read_object
from sheepdog.daemon.data.volume_io.open_volumes import GatewayVolumes, OpenVolume
from sheepdog.daemon.data.volume_io.reloads import read_header
from sheepdog.daemon.data.volume_io.tree_map import load_map
from sheepdog.encryption.luks import HEAD_BYTES, Header
from sheepdog.encryption.mark import COPY_BYTES, HEADER_BYTES_MIN, MARK_BYTES, is_marked
from sheepdog.encryption.sectors import BLOCK_BYTES, SectorCipher
from sheepdog.errors import InvalidParameters, SheepdogError, StoreError, VdiLocked
from sheepdog.model.ids import data_oid, inode_oid
from sheepdog.model.inode import (
    ENCRYPTED,
    ENCRYPTION_BYTES,
    ENCRYPTION_OFFSET,
    MAP_ENTRY_BYTES,
    PLAIN,
    UNRECORDED,
    InodeHeader,
    encryption_record,
    map_offset,
)
from sheepdog.toolkit.volume_info import encode_name, info_of

logger = logging.getLogger(__name__)

INLINE_BYTES = 256 << 10  # larger requests use a worker thread; this much takes about as long as the thread switch
HEADER_READS_MAX = 32  # volumes whose headers a listing reads at once
EDGE = BLOCK_BYTES - 1

ZeroIt: TypeAlias = Callable[[int, int, Done], None]  # discard or write_zeroes of the underlying volume


class DecryptedVolumes:
    """``Volumes`` for front ends."""

    def __init__(
        self,
        volumes: GatewayVolumes,
        io: ObjectIO,
        keys: VolumeKeys,
        executor: Executor,
        refuse: Callable[[bytes], None] = lambda name: None,
        present: Callable[[int], Awaitable[int]] | None = None,
    ) -> None:
        """
        :param refuse: raises ``VdiLocked`` for a volume that is being filled.
        :param present: returns the current vid of a working volume, after any snapshots.
        """
        self._present = present
        self._volumes = volumes
        self._io = io
        self._keys = keys
        self._executor = executor
        self._refuse = refuse
        self._seen: dict[tuple[int, int], Header | None] = {}  # by vid and time of creation, for listings

    async def list(self) -> Sequence[VolumeInfo]:
        vdis = await self._volumes.listed()
        seen: dict[tuple[int, int], Header | None] = {}

        async def read_header(vdi: ListedVdi) -> None:
            key = vdi.vid, vdi.header.create_time
            try:
                is_seen = key in self._seen
                seen[key] = self._seen[key] if is_seen else await self.read_luks(vdi.header, vdi.first, many=True)
            except SheepdogError as error:
                logger.debug("cannot read the start of vid=%x: %s", vdi.vid, error)

        await for_each(vdis, read_header, at_once=min(HEADER_READS_MAX, len(vdis)))
        self._seen = seen

        def info(vdi: ListedVdi) -> VolumeInfo:
            found = self._info(info_of(vdi.header, vdi.own), seen.get((vdi.vid, vdi.header.create_time)))
            try:
                if not found.snapshot:
                    self._refuse(vdi.header.name)
            except VdiLocked:
                return replace(found, incomplete=True)
            return found

        return await self._volumes.describe(vdis, info)

    def _info(self, info: VolumeInfo, header: Header | None) -> VolumeInfo:
        if header is None:
            return info
        return plain_info(info, header, locked=not self._keys.can_open(header.mark, info.name))

    async def header(self, vid: int) -> Header | None:
        """The LUKS2 header of the volume, if it is encrypted.

        :raises SheepdogError: it cannot be read.
        """
        return await self.read_luks(await read_header(self._io, vid))

    async def record_encryption(self, vid: int) -> bool:
        """Returns whether the working volume is encrypted, and records that in its inode before a client may write.

        :raises SheepdogError: it cannot be read, or its LUKS2 header is invalid.
        """
        begin = await self._begin(await read_header(self._io, vid))
        return await self._classify(vid, begin, writable=True) is not None

    async def seen(self, info: VolumeInfo) -> VolumeInfo:
        """Converts the description of a stored volume into the one that guests see."""
        return self._info(info, await self.header(info.vid))

    async def read_luks(self, header: InodeHeader, owner: int | None = None, *, many: bool = False) -> Header | None:
        """The LUKS2 header of the volume with that inode, if it is encrypted.

        :param owner: of the first object, if that is known.
        :param many: for listings: only the mark is read first, so a header with a damaged mark counts as absent.
        """
        begin = await self._begin(header, owner, many=many)
        return await self._classify(header.vdi_id, begin, writable=False) if begin else None

    async def _begin(self, header: InodeHeader, owner: int | None = None, *, many: bool = False) -> Buffer:
        """The bytes that would be the LUKS2 header; none if they cannot be one."""
        if header.vdi_size <= HEADER_BYTES_MIN:
            return b""
        if owner is None and header.is_hypervolume:
            owner = (await load_map(self._io, header)).owners[0]
        elif owner is None:
            entry = await read_object(self._io, inode_oid(header.vdi_id), map_offset(0), MAP_ENTRY_BYTES)
            owner = int.from_bytes(entry, "little")
        try:
            read = partial(read_object, self._io, data_oid(owner, 0))
            return await _read_head(read) if owner and (not many or is_marked(await read(0, MARK_BYTES))) else b""
        except StoreError:
            if await self._recorded(header.vdi_id) == PLAIN:
                return b""
            raise

    async def _recorded(self, vid: int) -> bytes:
        """What the inode says about encryption."""
        return encryption_record(await read_object(self._io, inode_oid(vid), ENCRYPTION_OFFSET, ENCRYPTION_BYTES))

    async def _classify(self, vid: int, begin: Buffer, *, writable: bool) -> Header | None:
        """The header if the volume is encrypted.

        :param begin: its first bytes, read before this call: if a guest has forged them, the record is there by now.
        :param writable: a guest is about to get the volume, so a missing record is written.
        :raises InvalidParameters: it is encrypted, and the header is missing or invalid.
        """
        record = await self._recorded(vid)
        header = None if record == PLAIN else Header.read(begin)
        if record == ENCRYPTED and header is None:
            raise InvalidParameters("its LUKS2 header is gone")
        if record == UNRECORDED and writable:
            try:
                await self._record(vid, PLAIN if header is None else ENCRYPTED)
            except SheepdogError as error:  # a guest must be able to start on full disks, to free space
                logger.warning("vid=%x: cannot record whether it is encrypted: %s", vid, error)
        return header

    async def _record(self, vid: int, record: bytes) -> None:
        def start(done: Done) -> None:
            self._io.submit_write(inode_oid(vid), ENCRYPTION_OFFSET, record, lambda code, _: done(error_of(code), None))

        await completed(start)
        # A snapshot that was taken meanwhile may have copied the inode without the record.
        if self._present is not None and (successor := await self._present(vid)) != vid:
            await self._record(successor, record)

    async def open(
        self, name: str, *, snapshot: str | int | None = None, read_only: bool = False, user: str = ""
    ) -> Volume:
        if snapshot is None:
            self._refuse(encode_name(name))
        volume = await self._volumes.open(name, snapshot=snapshot, read_only=read_only, user=user)
        try:
            header = await self._header(volume)
            if header is None:
                return volume

            async def read(offset: int, length: int) -> bytes:
                return bytes(await completed(lambda done: volume.read(offset, length, done)))

            key = await self._keys.find(name, header, read)
            return DecryptedVolume(volume, header, header.cipher(key), self._executor, volume.shared.block_locks)
        except BaseException:
            with anyio.CancelScope(shield=True):
                await volume.aclose()
            raise

    async def _header(self, volume: OpenVolume) -> Header | None:
        """:raises SheepdogError: the volume's encryption is unsupported, or cannot be determined."""
        name = volume.info.name
        begin: Buffer = b""
        record = await self._recorded(volume.info.vid)
        if record == PLAIN:  # that never changes, so its start need not be readable
            return None
        try:
            if volume.info.size_bytes > HEADER_BYTES_MIN:
                begin = await _read_head(lambda offset, length: completed(partial(volume.read, offset, length)))
        except StoreError as error:
            if record == ENCRYPTED:
                error.args = (f"volume {name} is encrypted, and its LUKS2 header is unreadable ({error})",)
                raise
            if volume.read_only:
                return None  # so that an operator can save what is left
            raise StoreError(
                f"cannot read the start of volume {name} to see whether it is encrypted, so it can be opened only "
                f"for reading ({error})"
            ) from error
        try:
            return await self._classify(volume.info.vid, begin, writable=not volume.read_only)
        except InvalidParameters as error:
            raise InvalidParameters(f"volume {name} is encrypted, and cannot be opened: {error}") from None


async def _read_head(read: Callable[[int, int], Awaitable[Buffer]]) -> Buffer:
    """Both copies of what may be a LUKS2 header, with zeros in place of one that has a bad block.

    :raises StoreError: neither can be read.
    """
    with suppress(StoreError):
        return await read(0, HEAD_BYTES)
    with suppress(StoreError):
        return bytes(await read(0, COPY_BYTES)) + bytes(COPY_BYTES)
    return bytes(COPY_BYTES) + bytes(await read(COPY_BYTES, COPY_BYTES))


def plain_info(info: VolumeInfo, header: Header, *, locked: bool = False) -> VolumeInfo:
    """An encrypted volume as guests see it."""
    return replace(info, size_bytes=header.payload_bytes(info.size_bytes), encrypted=True, locked=locked)


class DecryptedVolume:
    """One open of an encrypted volume. Offsets are those of its payload."""

    def __init__(
        self,
        volume: OpenVolume,
        header: Header,
        cipher: SectorCipher,
        executor: Executor,
        block_locks: CipherBlockLocks,
    ) -> None:
        """:param block_locks: shared by all opens of the volume in this sheep."""
        self.info = plain_info(volume.info, header)
        self.read_only = volume.read_only
        self._volume = volume
        self._header = header
        self._base = header.payload_offset
        self._cipher = cipher
        self._executor = executor
        self._block_locks = block_locks

    # ---- requests

    def read(self, offset: int, length: int, done: Done) -> None:
        if not self._inside(offset, length, done):
            return
        begin = offset & ~EDGE
        end = (offset + length + EDGE) & ~EDGE

        def decrypted(error: Exception | None, data: Any) -> None:  # Any: the bytes on success
            done(error, None if error is not None else data[offset - begin : offset - begin + length])

        self._read_blocks(begin, end - begin, done if end - begin == length else decrypted)

    def write(self, offset: int, data: Buffer, done: Done) -> None:
        length = len(data)
        if not self._inside(offset, length, done):
            return
        begin = offset & ~EDGE
        end, arrived_s = (offset + length + EDGE) & ~EDGE, self._volume.now()
        if end - begin == length or not length:
            self._block_locks.change(begin, end, done, partial(self._write_blocks, arrived_s, begin, data))
            return

        def merge(ended: Done, error: Exception | None, old: Any) -> None:  # Any: the bytes on success
            if error is not None:
                ended(error, None)
                return
            blocks = bytearray(old)
            blocks[offset - begin : offset - begin + length] = data
            self._write_blocks(arrived_s, begin, blocks, ended)

        self._block_locks.change(
            begin, end, done, lambda ended: self._read_blocks(begin, end - begin, partial(merge, ended)), exclusive=True
        )

    def discard(self, offset: int, length: int, done: Done) -> None:
        self._zero(offset, length, done, self._volume.discard)

    def write_zeroes(self, offset: int, length: int, may_free: bool, done: Done) -> None:
        self._zero(offset, length, done, lambda at, count, then: self._volume.write_zeroes(at, count, may_free, then))

    def flush(self, done: Done) -> None:
        self._volume.flush(done)

    def extents(self, offset: int, length: int) -> Sequence[tuple[int, bool]]:
        """:raises InvalidParameters: the range is not inside the volume."""
        if offset < 0 or length < 0 or offset + length > self.current_size_bytes():
            raise self._outside(offset, length)
        return self._volume.extents(self._base + offset, length)

    def current_size_bytes(self) -> int:
        return self._header.payload_bytes(self._volume.current_size_bytes())

    async def refresh(self) -> None:
        await self._volume.refresh()
        self.info = plain_info(self._volume.info, self._header)

    def stop_waiting(self) -> None:
        self._volume.stop_waiting()

    def watch(self, is_there: Callable[[], bool]) -> None:
        self._volume.watch(is_there)

    def identify_client(self, remote: str, local: str) -> None:
        self._volume.identify_client(remote, local)

    def abandon(self) -> None:
        self._volume.abandon()

    async def aclose(self) -> None:
        await self._volume.aclose()

    # ---- helpers

    def _inside(self, offset: int, length: int, done: Done) -> bool:
        """Whether the range is inside the volume. If it is not, this calls ``done`` with an error."""
        if offset < 0 or length < 0 or offset + length > self.current_size_bytes():
            done(self._outside(offset, length), None)
            return False
        return True

    def _outside(self, offset: int, length: int) -> InvalidParameters:
        return InvalidParameters(f"bytes {offset}+{length} of a volume of {self.info.size_bytes} bytes")

    def _compute(self, length: int, work: Callable[[], Buffer], done: Done) -> None:
        """``done(None, work())``, here or on a worker thread."""
        if length <= INLINE_BYTES:
            done(None, work())
        else:
            self._executor.submit(work, done)

    def _read_blocks(self, offset: int, length: int, done: Done) -> None:
        def stored(error: Exception | None, data: Any) -> None:  # Any: the bytes on success
            if error is not None:
                done(error, None)
            else:
                self._compute(length, partial(self._cipher.decrypt, offset, data), done)

        self._volume.read(self._base + offset, length, stored)

    def _write_blocks(self, arrived_s: float, offset: int, data: Buffer, done: Done) -> None:
        """:param arrived_s: of the request, which may have waited for a lock or a read since."""

        def encrypted(error: Exception | None, stored: Any) -> None:  # Any: the bytes on success
            if error is not None:
                done(error, None)
            else:
                write = partial(self._volume.write, self._base + offset, stored, done)
                self._volume.continue_change(arrived_s, write, done)

        self._compute(len(data), partial(self._cipher.encrypt, offset, data), encrypted)

    def _zero(self, offset: int, length: int, done: Done, zero: ZeroIt) -> None:
        """Zeroes whole cipher blocks in the stored volume. A partial one is rewritten unless it becomes all zeros."""
        if not self._inside(offset, length, done):
            return
        end = offset + length
        first, last = (offset + EDGE) & ~EDGE, end & ~EDGE
        edges = [(offset, first), (last, end)] if first <= last else [(offset, end)]
        starts = [partial(self._zero_edge, begin, stop, zero) for begin, stop in edges if begin < stop]
        if first < last or not starts:
            starts.append(partial(self._zero_blocks, first, max(first, last), zero))
        _start_all(starts, done)

    def _zero_blocks(self, begin: int, end: int, zero: ZeroIt, done: Done) -> None:
        self._block_locks.change(begin, end, done, partial(self._zero_stored, self._volume.now(), begin, end, zero))

    def _zero_stored(self, arrived_s: float, begin: int, end: int, zero: ZeroIt, done: Done) -> None:
        self._volume.continue_change(arrived_s, partial(zero, self._base + begin, end - begin, done), done)

    def _zero_edge(self, begin: int, end: int, zero: ZeroIt, done: Done) -> None:
        block, arrived_s = begin & ~EDGE, self._volume.now()

        def merge(ended: Done, error: Exception | None, old: Any) -> None:  # Any: the bytes on success
            if error is not None:
                ended(error, None)
                return
            left = bytearray(old)
            left[begin - block : end - block] = bytes(end - begin)
            if any(left):
                self._write_blocks(arrived_s, block, left, ended)
            else:
                self._zero_stored(arrived_s, block, block + BLOCK_BYTES, zero, ended)

        self._block_locks.change(
            block, block + BLOCK_BYTES, done,
            lambda ended: self._read_blocks(block, BLOCK_BYTES, partial(merge, ended)), exclusive=True,
        )  # fmt: skip


def _start_all(starts: Sequence[Callable[[Done], None]], done: Done) -> None:
    """Starts all operations, and calls ``done`` with the first error, if any, when the last one has ended."""
    if len(starts) == 1:
        starts[0](done)
        return
    left = len(starts)
    failure: Exception | None = None

    def one(error: Exception | None, _: object) -> None:
        nonlocal left, failure
        failure = failure or error
        left -= 1
        if not left:
            done(failure, None)

    for start in starts:
        start(one)
