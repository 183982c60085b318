"""What the open volumes of this node ask of the control plane."""

from __future__ import annotations

from collections.abc import Sequence

from sheepdog.contracts.services import Clock
from sheepdog.daemon.admin.headers import VolumeHeaders
from sheepdog.daemon.catalog.commands import Commands, How, Which
from sheepdog.daemon.catalog.interface import ListedVdi, VolumeListener
from sheepdog.daemon.catalog.locks import Locks
from sheepdog.daemon.catalog.map_leases import Party
from sheepdog.daemon.catalog.vdi import Vdis
from sheepdog.daemon.cluster.sections import Section, guarded
from sheepdog.errors import ClusterUnavailable, InvalidParameters, SheepdogError
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.inode import InodeHeader
from sheepdog.model.limits import HYPERVOLUME_BYTES_MAX, HYPERVOLUME_SHIFT
from sheepdog.model.vdi_state import LockState, LockType
from sheepdog.toolkit.volume_info import decode_name
from sheepdog.wire.payloads import VdiRequest


class VolumeControl:
    """Implements ``VdiControl``."""

    def __init__(self, vdis: Vdis, locks: Locks, headers: VolumeHeaders, commands: Commands, clock: Clock) -> None:
        self._vdis = vdis
        self._state = vdis.state
        self._locks = locks
        self._headers = headers
        self._commands = commands
        self._clock = clock

    def refuse_incomplete(self, name: bytes) -> None:
        """What follows does not ask this: whoever fills a volume opens it, too.

        :raises VdiLocked: the volume is being filled.
        """
        self._vdis.refuse_incomplete(self.present_name(name), b"", 0)

    async def lookup(self, name: bytes, tag: bytes, snapid: int) -> tuple[int, int, int]:
        """(vid, copies, block size shift).

        :raises VdiNotFound: no such name.
        :raises TagNotFound: no such snapshot of the name.
        """
        vid, header = await self._vdis.find(name, tag, snapid, incomplete=True)
        return self._scheme(vid, header)

    def present_name(self, name: bytes) -> bytes:
        """See ``Settings.present_name``."""
        return self._vdis.settings.present_name(name)

    async def lock(self, name: bytes) -> tuple[int, int, int]:
        """As ``lookup`` of the working volume, which this sheep holds the lock of now (where locks are enforced).

        :raises VdiLocked: somebody holds it.
        """
        vid, header = await self._locks.lock(name, b"", 0, LockType.NORMAL, incomplete=True)
        return self._scheme(vid, header)

    async def release(self, vid: int) -> None:
        """The lock that ``lock`` took is given back; harmless when there is none."""
        await self._locks.give_up(vid)

    async def list_vdis(self) -> Sequence[ListedVdi]:
        """Every volume and snapshot that is not deleted, ordered by vid. One whose inode cannot be read is left out."""
        vdis = self._state.vdis
        vids = [vid for vid in vdis.in_use if vid not in vdis.deleted]
        known = await self._headers.read([vid for vid in vids if vid not in vdis.half_done])
        found = []
        for vid in vids:
            told = known.get(vid)
            if told is None:
                try:
                    header = await self._vdis.complete_header(vid)
                except SheepdogError:
                    continue
                told = None if header is None else ListedVdi(vid, header)
            if told is not None and not told.header.is_deleted:
                found.append(told)
        return found

    async def create_hypervolume(self, name: bytes) -> None:
        """There is an empty hypervolume of that name, with the cluster's redundancy.

        :raises VdiExists: there is a volume of that name.
        :raises ClusterUnavailable: there is no running cluster.
        """
        if not self._state.serving:
            raise ClusterUnavailable("the cluster is not formatted, or is waiting for members")
        wanted = VdiRequest(vdi_size=HYPERVOLUME_BYTES_MAX, store_policy=1, block_size_shift=HYPERVOLUME_SHIFT)
        await self._vdis.make(name, wanted)

    async def delete_volume(self, name: bytes) -> None:
        """The hypervolume does not exist any more, even if somebody has it open.

        :raises VdiNotFound: no such name.
        :raises InvalidParameters: an ordinary volume has the name.
        """

        async def guard(section: Section) -> None:
            _, header = (await self._vdis.lookup(section, name)).found()
            if not header.is_hypervolume:
                raise InvalidParameters(f"volume {decode_name(name)} is not a hypervolume")

        with guarded(guard):
            await self._commands.delete(Which(name), How(force=True))

    async def open_elsewhere(self, vid: int) -> bool:
        """See ``Users.elsewhere``."""
        return await self._vdis.users.elsewhere(vid)

    async def present(self, vid: int) -> int:
        """See ``Vdis.present``."""
        return await self._vdis.present(vid)

    async def keep_lock(self, vid: int) -> None:
        """See ``Locks.keep``."""
        await self._locks.keep(vid)

    def unlocked(self, vid: int) -> bool:
        """Whether nobody holds a lock of the volume, as far as this sheep knows."""
        known = self._state.vdis.get(vid)
        return known is None or known.lock_state is LockState.UNLOCKED

    def serving(self) -> bool:
        """Whether this sheep is certainly a member of a running cluster."""
        return self._state.status is ClusterStatus.OK and self._state.alive()

    def now(self) -> float:
        """The monotonic clock, in seconds."""
        return self._clock.monotonic()

    def map_lease(self, vid: int) -> int:
        """See ``MapLeases.right``, as the other two."""
        return self._vdis.map_leases.right(vid, Party.OPEN_VOLUMES)

    def map_contended(self, vid: int) -> bool:
        """See ``MapLeases.contended``."""
        return self._vdis.map_leases.contended(vid, Party.OPEN_VOLUMES)

    async def acquire_map_lease(self, vid: int, *, wait: bool = True) -> bool:
        """See ``MapLeases.take``."""
        return await self._vdis.map_leases.take(vid, Party.OPEN_VOLUMES, wait=wait)

    async def release_map_lease(self, vid: int) -> None:
        """See ``MapLeases.give``."""
        await self._vdis.map_leases.give(vid, Party.OPEN_VOLUMES)

    def follow(self, opened: VolumeListener) -> None:
        """The open volumes of this sheep hear what becomes of them."""
        self._vdis.steps.opened = opened
        self._vdis.map_leases.listeners[Party.OPEN_VOLUMES] = opened

    def owner_of_copy(self, vid: int, source: int) -> int:
        """The map entry for the volume's copy of an object of ``source``: its vid, or that of an overlay."""
        return self._state.owner_of_copy(vid, source)

    def copy_shares(self, vid: int, source: int) -> bool:
        """See ``SheepState.copy_shares``."""
        return self._state.copy_shares(vid, source)

    def inherited(self, vid: int) -> set[int]:
        """See ``VdiTable.inherited``."""
        return self._state.vdis.inherited(vid)

    def thin(self) -> bool:
        """Whether the cluster is thin."""
        return self._state.thin

    def readonly(self, vid: int) -> bool:
        """Whether this sheep knows by now that the volume is a snapshot."""
        return self._state.vdis.readonly(vid)

    def _scheme(self, vid: int, header: InodeHeader) -> tuple[int, int, int]:
        known = self._state.vdis.scheme_of(vid)
        if known is not None:
            return vid, known[0], known[2]
        return vid, header.nr_copies, header.block_size_shift
