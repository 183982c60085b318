"""What the open volumes of this node ask of the control plane."""

from __future__ import annotations

from collections.abc import Sequence

from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.admin.headers import VolumeHeaders
from sheepdog.daemon.control.catalog.commands import Commands, How, Which
from sheepdog.daemon.control.catalog.interface import ListedVdi, VolumeListener
from sheepdog.daemon.control.catalog.locks import Locks
from sheepdog.daemon.control.catalog.map_leases import Party
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.cluster.sequencer import ClusterLock, guarded
from sheepdog.errors import ClusterUnavailable, InvalidParameters, SheepdogError
from sheepdog.model.limits import HYPERVOLUME_BYTES_MAX, HYPERVOLUME_SHIFT
from sheepdog.model.names import HTTP_USERS, export_bases, is_object_store
from sheepdog.model.vdi_state import LockState
from sheepdog.toolkit.volume_info import decode_name
from sheepdog.wire.payloads import VdiRequest


class VolumeControl:
    """Implements ``VdiControl``, which documents its methods, and ``hypervolumes.VolumeMaker``."""

    def __init__(self, vdis: Vdis, locks: Locks, headers: VolumeHeaders, commands: Commands, clock: Clock) -> None:
        self._vdis = vdis
        self._state = vdis.state
        self._locks = locks
        self._headers = headers
        self._commands = commands
        self.now = clock.monotonic
        self.present = vdis.present
        self.is_tenants_volume = vdis.settings.is_tenants_volume
        self.open_elsewhere = vdis.users.elsewhere
        self.keep_lock = locks.keep
        self.release = locks.give_up
        self.owner_of_copy = vdis.state.owner_of_copy
        self.copy_shares = vdis.state.copy_shares

    def present_name(self, name: bytes) -> bytes:
        """A former name leads to its volume only if it means nothing else, so that a rename ends a collision."""
        present = self._vdis.settings.present_name(name)
        if present != name and (name == HTTP_USERS or any(map(self._state.vdis.has_name, export_bases(name)))):
            return name
        return present

    def refuse_incomplete(self, name: bytes) -> None:
        """Refuses an incomplete volume. The methods below do not, because the client that fills it must open it.

        :raises VdiLocked: the volume is being filled.
        """
        self._vdis.refuse_incomplete(self.present_name(name), b"", 0)

    async def lookup(self, name: bytes, tag: bytes, snapid: int) -> int:
        return (await self._vdis.find(name, tag, snapid, incomplete=True))[0]

    async def lock(self, name: bytes) -> None:
        await self._locks.lock(name)

    async def list_vdis(self) -> Sequence[ListedVdi]:
        """Every volume and snapshot that is not deleted, ordered by vid. One whose inode cannot be read is left out."""
        self._vdis.refuse_without_table()
        vdis = self._state.vdis
        vids = list(vdis.existing())
        known = await self._headers.read([vid for vid in vids if vid not in vdis.half_done])
        found = []
        for vid in vids:
            listed = known.get(vid)
            if listed is None:
                try:
                    header = await self._vdis.complete_header(vid)
                except SheepdogError:
                    continue
                listed = None if header is None else ListedVdi(vid, header)
            if listed is not None and not listed.header.is_deleted:
                found.append(listed)
        return found

    async def create_hypervolume(self, name: bytes) -> None:
        """Creates an empty hypervolume of that name, with the cluster's redundancy.

        :raises VdiExists: there is a volume of that name.
        :raises ClusterUnavailable: there is no running cluster.
        """
        if not self._state.serving:
            raise ClusterUnavailable("the cluster is not formatted, or is waiting for members")
        wanted = VdiRequest(vdi_size=HYPERVOLUME_BYTES_MAX, store_policy=1, block_size_shift=HYPERVOLUME_SHIFT)
        await self._vdis.make(name, wanted)

    async def delete_volume(self, name: bytes) -> None:
        """Deletes the hypervolume, even if a client has it open.

        :raises VdiNotFound: no such name.
        :raises InvalidParameters: an ordinary volume has the name.
        """

        async def guard(lock: ClusterLock) -> None:
            _, header = (await self._vdis.lookup(lock, name)).found()
            if not is_object_store(header.is_hypervolume, header.vdi_size):
                raise InvalidParameters(f"volume {decode_name(name)} is not a hypervolume of a front end")

        with guarded(guard):
            await self._commands.delete(Which(name), How(force=True))

    def unlocked(self, vid: int) -> bool:
        known = self._state.vdis.get(vid)
        return known is None or known.lock_state is LockState.UNLOCKED

    def serving(self) -> bool:
        return self._state.serving

    def map_lease(self, vid: int) -> int:
        return self._vdis.map_leases.right(vid, Party.OPEN_VOLUMES)

    def map_contended(self, vid: int) -> bool:
        return self._vdis.map_leases.contended(vid, Party.OPEN_VOLUMES)

    async def acquire_map_lease(self, vid: int, *, wait: bool = True) -> bool:
        return await self._vdis.map_leases.take(vid, Party.OPEN_VOLUMES, wait=wait)

    async def release_map_lease(self, vid: int) -> None:
        await self._vdis.map_leases.give(vid, Party.OPEN_VOLUMES)

    def follow(self, opened: VolumeListener) -> None:
        """Registers the open volumes of this sheep for the cluster's events about volumes."""
        self._vdis.steps.opened = opened
        self._vdis.map_leases.listeners[Party.OPEN_VOLUMES] = opened

    def inherited(self, vid: int) -> set[int]:
        return self._state.vdis.inherited(vid)

    def thin(self) -> bool:
        return self._state.thin

    def readonly(self, vid: int) -> bool:
        return self._state.vdis.readonly(vid)
