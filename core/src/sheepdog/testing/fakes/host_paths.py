"""Attachments by NQN in memory, for tests of front ends. Front ends that share one object act as nodes of a cluster."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from uuid import UUID

import anyio.lowlevel

from sheepdog.contracts.host_paths import Offer
from sheepdog.contracts.services import Volume
from sheepdog.contracts.transport import Address
from sheepdog.errors import NotAttached
from sheepdog.model.nvme import HostSecrets, subsystem_nqn, volume_uuid
from sheepdog.testing.fakes.volumes import MemoryVolumes


class MemoryHostPaths:
    """``contracts.host_paths.HostPaths`` over volumes in memory."""

    def __init__(self, volumes: MemoryVolumes) -> None:
        self.volumes = volumes
        self.serving = True
        self.secrets: dict[str, HostSecrets] = {}  # by NQN
        self.attached: dict[tuple[UUID, str], str] = {}  # volume and host -> the volume's name
        self.active: dict[tuple[UUID, str], MemoryHostPath] = {}
        self.paths: list[MemoryHostPath] = []  # that are not closed
        self.preferred: Address = ""  # the portal whose new paths take over
        self._portals: list[Address] = []

    # ---- what a test arranges

    def attach(self, name: str, host: str) -> str:
        """Attaches the volume to the host, and returns the NQN of its subsystem."""
        volume = volume_uuid(0, name)
        self.attached[volume, host] = name
        return subsystem_nqn(volume)

    def detach(self, name: str, host: str) -> None:
        """Detaches the volume from the host, and ends the host's paths to it."""
        key = volume_uuid(0, name), host
        del self.attached[key]
        for path in [path for path in self.paths if path.key == key]:
            path.close()
            path.ended("the volume is no longer attached to the host")

    # ---- what a front end uses

    def volumes_of(self, host: str) -> Sequence[UUID]:
        return sorted(volume for volume, its in self.attached if its == host)

    def secrets_of(self, host: str) -> HostSecrets | None:
        return self.secrets.get(host)

    def path(
        self, volume: UUID, host: str, *, user: str, superseded: Callable[[], None], ended: Callable[[str], None]
    ) -> MemoryHostPath:
        self.paths.append(MemoryHostPath(self, (volume, host), user, superseded, ended))
        return self.paths[-1]

    def announce(self, portal: Address) -> None:
        self._portals.append(portal)

    async def portals(self) -> Sequence[Address]:
        return tuple(self._portals)

    async def offers(self, host: str, remote: Address, local: Address) -> Sequence[Offer]:
        return [Offer(volume, tuple(self._portals)) for volume in self.volumes_of(host)]

    async def revision(self, host: str) -> object:
        return await self.offers(host, "", "")

    async def prefers(self, volume: UUID, host: str, remote: Address, local: Address) -> bool:
        return local == self.preferred


class MemoryHostPath:
    """``contracts.host_paths.HostPath``."""

    def __init__(
        self,
        paths: MemoryHostPaths,
        key: tuple[UUID, str],
        user: str,
        superseded: Callable[[], None],
        ended: Callable[[str], None],
    ) -> None:
        self.key = key
        self.superseded = superseded
        self.ended = ended
        self.writer: Volume | None = None
        self._paths = paths
        self._user = user

    async def open(self) -> Volume:
        return await self._paths.volumes.open(self._name(), read_only=True, user=self._user)

    async def activate(self, *, if_vacant: bool = False) -> Volume | None:
        await anyio.lowlevel.checkpoint()
        name, active = self._name(), self._paths.active
        before = active.get(self.key)
        if before is not None and if_vacant:
            return None
        active[self.key] = self
        if before is not None and before.writer is not None:
            before.writer.abandon()
            before.writer = None
            before.superseded()
        volume = await self._paths.volumes.open(name, user=self._user)
        if active.get(self.key) is not self:
            await volume.aclose()
            return None
        self.writer = volume
        return volume

    def close(self) -> None:
        if self.writer is not None:
            self.writer.abandon()
            self.writer = None
        if self._paths.active.get(self.key) is self:
            del self._paths.active[self.key]
        if self in self._paths.paths:
            self._paths.paths.remove(self)

    def _name(self) -> str:
        if self not in self._paths.paths or self.key not in self._paths.attached:
            raise NotAttached(f"the volume {self.key[0]} is not attached to {self.key[1]}")
        return self._paths.attached[self.key]
