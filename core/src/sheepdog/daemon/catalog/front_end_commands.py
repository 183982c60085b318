"""Management commands of front ends: the operations of ``dog vdi``, run in process and with the same errors."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from sheepdog.contracts.orders import Orders
from sheepdog.contracts.services import VolumeInfo
from sheepdog.daemon.catalog.commands import Commands, How, Which
from sheepdog.daemon.catalog.header_writes import HeaderWrites
from sheepdog.daemon.catalog.vdi import Vdis, child_of
from sheepdog.errors import ConfigError, InvalidParameters, SheepdogError, VdiLocked
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.limits import HYPERVOLUME_BYTES_MAX, flat_bytes_max
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.sizes import format_size
from sheepdog.toolkit.volume_info import encode_name, info_of
from sheepdog.wire.payloads import VdiRequest
from sheepdog.wire.results import Result, describe, error_for


def _name(text: str) -> bytes:
    name = encode_name(text)
    if not name:
        raise InvalidParameters("a volume needs a name")
    return name


def _tag(text: str) -> bytes:
    if text.isascii() and text.isdigit():
        raise InvalidParameters("Please specify a non-integer value for a snapshot tag name")
    return encode_name(text)


def _which(name: str, snapshot: str | int | None) -> Which:
    if isinstance(snapshot, int):
        if not 0 < snapshot < 1 << 32:
            raise InvalidParameters(f"no snapshot has the number {snapshot}")
        return Which(_name(name), snap_id=snapshot)
    return Which(_name(name), encode_name(snapshot or ""))


class FrontEndCommands(Orders):
    """Through the gateway of this sheep."""

    def __init__(self, vdis: Vdis, commands: Commands, header_writes: HeaderWrites) -> None:
        self._vdis = vdis
        self._commands = commands
        self._header_writes = header_writes

    async def create(self, name: str, size_bytes: int, *, copies: str = "") -> VolumeInfo:
        with self._taken():
            wanted = CopyPolicy.parse(copies) if copies else CopyPolicy(0)
            limit = flat_bytes_max(self._vdis.state.block_size_shift)
            if not 0 < size_bytes <= limit:
                raise InvalidParameters(f"a volume must have 1 byte to {format_size(limit)} in this cluster")
            request = VdiRequest(vdi_size=size_bytes, copies=wanted.copies, copy_policy=wanted.policy)
            header, _ = await self._vdis.make(_name(name), request)
            return info_of(header, 0)

    async def snapshot(self, name: str, tag: str) -> VolumeInfo:
        with self._taken():
            encoded = _tag(tag)
            _, working = await self._vdis.find(_name(name), b"", 0)
            if working.is_hypervolume:
                raise InvalidParameters("creating a snapshot of hypervolume is not supported")
            made, _ = await self._vdis.make(working.name, child_of(working, snapid=1), encoded)
            return info_of(await self._vdis.header(made.parent_vdi_id))

    async def snapshot_together(self, names: Sequence[str], tag: str) -> Sequence[VolumeInfo]:
        with self._taken():
            for name in names:
                self._vdis.refuse_incomplete(_name(name), b"", 0)
            twins = await self._commands.together.make([_name(name) for name in names], [_tag(tag)] * len(names))
            return [info_of(await self._vdis.header(twin.frozen.vdi_id)) for twin in twins]

    async def clone(self, name: str, snapshot: str | int, target: str) -> VolumeInfo:
        with self._taken():
            _, base = await self._vdis.find(*_which(name, snapshot))
            if not base.is_snapshot:
                raise InvalidParameters("Only snapshot VDIs can be cloned")
            header, _ = await self._vdis.make(_name(target), child_of(base))
            return info_of(header, 0)

    async def resize(self, name: str, size_bytes: int) -> VolumeInfo:
        with self._taken():
            async with self._vdis.sections.exclusive() as section:
                vid, header = (await self._vdis.lookup(section, _name(name))).found()
                limit = HYPERVOLUME_BYTES_MAX if header.is_hypervolume else flat_bytes_max(header.block_size_shift)
                if size_bytes > limit:
                    raise InvalidParameters(
                        f"New VDI size is too large. This volume's max size is {format_size(limit)}"
                    )
                if size_bytes < header.vdi_size:
                    raise InvalidParameters(
                        f"Shrinking VDIs is not implemented, and it has {format_size(header.vdi_size)} now"
                    )
                await self._header_writes.grow(section, vid, header, size_bytes)
            await self._vdis.barrier.wait()
            return info_of(await self._vdis.header(vid))

    async def roll_back(self, name: str, snapshot: str | int, *, vid: int = 0, force: bool = False) -> VolumeInfo:
        with self._taken():
            self._vdis.refuse_incomplete(_name(name), b"", 0)
            return info_of((await self._commands.roll_back(_which(name, snapshot), How(force, vid=vid))).header)

    async def delete(self, name: str, snapshot: str | int | None = None, *, vid: int = 0, force: bool = False) -> None:
        with self._taken():
            await self._commands.delete(_which(name, snapshot), How(force, vid=vid))

    async def users(self, name: str, snapshot: str | int | None = None) -> Sequence[str]:
        with self._taken():
            return (await self._commands.users(_which(name, snapshot)))[1]

    @contextmanager
    def _taken(self) -> Iterator[None]:
        """Orders are refused like requests in the same state, and what dog has words for is said in these."""
        state = self._vdis.state
        if not state.serving:
            if state.status in (ClusterStatus.SHUTDOWN, ClusterStatus.KILLED):
                raise error_for(Result.SHUTDOWN)
            raise error_for(Result.WAIT_FOR_JOIN if state.formatted else Result.WAIT_FOR_FORMAT)
        try:
            yield
        except (InvalidParameters, VdiLocked):
            raise  # they say more
        except ConfigError as error:
            raise InvalidParameters(str(error)) from None
        except SheepdogError as error:
            if error.result == Result.AGAIN or str(error) == describe(error.result):
                raise
            raise error_for(error.result) from error
