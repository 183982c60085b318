"""The paths of NVMe hosts to their volumes, and which of them may write (docs/internals/nvme-front-end.md).

All members keep a table of the active path of each host and volume. A claim is a change of that table. The member that
had the active path abandons its writes when it applies the claim, and the claimant then fences as a detach does. The
table is not stored: a member that leaves the cluster ends all its paths.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias
from uuid import UUID

import anyio
from anyio.lowlevel import checkpoint

from sheepdog.contracts.host_paths import Offer
from sheepdog.contracts.services import ForGuest, Volume
from sheepdog.contracts.transport import Address
from sheepdog.daemon.control.catalog.attachments import VolumeAttachments
from sheepdog.daemon.control.catalog.portals import Server, choose
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.interfaces import Spawn
from sheepdog.errors import ClusterUnavailable, NotAttached, SheepdogError
from sheepdog.model.attachments import client_host
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.node import NodeId
from sheepdog.model.nvme import HostSecrets, is_valid_nqn, volume_uuid
from sheepdog.model.settings import CACHE, HOST_SECRETS, IDENTITY
from sheepdog.toolkit.net.streams import join_address, split_address
from sheepdog.toolkit.volume_info import decode_name

logger = logging.getLogger(__name__)

CLAIM = "path.claim"
RELEASE = "path.release"
AT_ONCE = 32  # volumes whose nodes are chosen without a break

Key: TypeAlias = tuple[bytes, str]  # the volume's UUID, and the host's NQN


class NodePaths:
    """``contracts.host_paths.HostPaths`` of one sheep."""

    def __init__(self, vdis: Vdis, attachments: VolumeAttachments, volumes: ForGuest, spawn: Spawn) -> None:
        self._state = vdis.state
        self._settings = vdis.settings
        self._sequencer = vdis.sequencer
        self._attachments = attachments
        self._volumes = volumes
        self._spawn = spawn
        self._active: dict[Key, tuple[NodeId, int]] = {}  # the member, and its number for the path
        self._paths: dict[int, Path] = {}  # of this sheep, by number
        self._numbers = itertools.count(1)
        self._sequencer.register(CLAIM, self._apply_claim)
        self._sequencer.register(RELEASE, self._apply_release)
        vdis.membership.extra("paths", self._export, self._restore)
        vdis.membership.on_left(self._member_left)
        self._state.observe(self._state_changed)
        self._to_check: set[str] = set()  # hosts
        self._portals = attachments.portals

    # ---- the contract

    @property
    def serving(self) -> bool:
        return self._state.serving and self._state.settings_complete

    def volumes_of(self, host: str) -> Sequence[UUID]:
        return sorted(self._names(host))

    def secrets_of(self, host: str) -> HostSecrets | None:
        text = self._settings.text(HOST_SECRETS, host.encode()) if is_valid_nqn(host) else None
        return None if text is None else HostSecrets.parse(text)

    def path(
        self, volume: UUID, host: str, *, user: str, superseded: Callable[[], None], ended: Callable[[str], None]
    ) -> Path:
        path = Path(self, next(self._numbers), volume, host, user, superseded, ended)
        self._paths[path.number] = path
        return path

    def announce(self, portal: Address) -> None:
        host, port, _ = split_address(portal)
        own = self._state.me.id.host
        self._portals.announce(join_address(own if host in ("", "0.0.0.0", "::") else host, port))

    async def portals(self) -> Sequence[Address]:
        servers = await self._portals.servers()
        return list(self._portals.here | dict.fromkeys(portal for one in servers for portal in one.portals))

    async def offers(self, host: str, remote: Address, local: Address) -> Sequence[Offer]:
        volumes, found = self.volumes_of(host), []
        servers = await self._portals.servers() if volumes else ()
        own = self._own(servers, remote, local)
        for volume in volumes:
            found.append(Offer(volume, tuple(portal for one in choose(servers, volume, own) for portal in one.portals)))
            if not len(found) % AT_ONCE:
                await checkpoint()
        return found

    async def revision(self, host: str) -> object:
        if host not in self._attachments.revisions:
            return None
        await self._portals.servers()
        return self._portals.revision, self._attachments.revisions.get(host)

    async def prefers(self, volume: UUID, host: str, remote: Address, local: Address) -> bool:
        # Only the node that has cached a write can report its loss, so such a path moves only when it must.
        if self._names(host).get(volume) in self._settings.of(CACHE):
            return False
        servers = await self._portals.servers()
        chosen = choose(servers, volume, self._own(servers, remote, local))
        return bool(chosen) and chosen[0].node == self._state.me.id

    def _own(self, servers: Sequence[Server], remote: Address, local: Address) -> list[Server]:
        """The servers that run on the client's host."""
        address = client_host(remote, local) or self._state.me.id.host
        return [one for one in servers if one.is_on(address)]

    # ---- for a path

    def _names(self, host: str) -> dict[UUID, bytes]:
        """The present names of the volumes that are attached to the NQN. Attachments to addresses never count."""
        if not is_valid_nqn(host):
            return {}
        identities = self._settings.of(IDENTITY)
        return {
            volume_uuid(self._state.ctime, identities[name].text or ""): name
            for name in self._attachments.volumes_by_host.get(host, ())
            if name in identities
        }

    def _locate(self, path: Path) -> tuple[bytes, int]:
        """The name of the path's volume, and a version that changes when the name passes to another volume."""
        name = self._names(path.host).get(path.volume)
        if name is None or path.number not in self._paths:
            raise NotAttached(f"the volume {path.volume} is not attached to {path.host}")
        return name, self._settings.of(IDENTITY)[name].version

    async def open(self, path: Path, *, read_only: bool) -> Volume:
        """Opens the volume of the path, whatever its name is now."""
        place = self._locate(path)
        volumes = self._volumes(lambda: path.number in self._paths)
        volume = await volumes.open(decode_name(place[0]), read_only=read_only, user=path.user)
        try:
            if self._locate(path) != place:
                raise ClusterUnavailable("the volume was renamed while it was being opened")
        except SheepdogError:
            await volume.aclose()
            raise
        volume.identify_client(path.host, "")
        return volume

    async def activate(self, path: Path, if_vacant: bool) -> Volume | None:
        """See ``HostPath.activate``."""
        self._locate(path)
        if if_vacant and path.key in self._active:
            return None
        path.has_claimed = True
        await self._sequencer.submit(CLAIM, volume=path.key[0], host=path.host, path=path.number, vacant=if_vacant)
        if not self._is_active(path):
            return None
        volume = await self.open(path, read_only=False)
        try:
            await self._attachments.fence(volume.info.vid)
            if self._is_active(path):  # no await from here on
                path.writer = volume
        finally:
            if path.writer is not volume:
                with anyio.CancelScope(shield=True):
                    await volume.aclose()
        return path.writer

    def _is_active(self, path: Path) -> bool:
        return path.number in self._paths and self._active.get(path.key) == (self._state.me.id, path.number)

    def close(self, path: Path) -> None:
        """See ``HostPath.close``."""
        path.abandon()
        if self._paths.pop(path.number, None) is not None and path.has_claimed:
            self._spawn(self._release, path)

    async def _release(self, path: Path) -> None:
        try:
            await self._sequencer.submit(RELEASE, volume=path.key[0], host=path.host, path=path.number)
        except SheepdogError as error:  # the entry goes when this sheep leaves, or with the next claim
            logger.debug("the path of %s is not released: %s", path.user, error)

    # ---- paths that this sheep ends

    def _end(self, path: Path, reason: str) -> None:
        if path.number in self._paths:
            self.close(path)
            path.ended(reason)

    def _state_changed(self) -> None:
        if self._state.status is not ClusterStatus.OK:
            for path in list(self._paths.values()):
                self._end(path, "this node has left the cluster")

    def volume_deleted(self, name: bytes) -> None:
        """Ends the paths to a volume that was deleted or rolled back. After a rollback, the hosts connect again."""
        volume = volume_uuid(self._state.ctime, self._settings.text(IDENTITY, name) or "")
        for path in self._paths.values():
            if path.volume == volume:
                self._spawn(self._end_soon, path)

    async def _end_soon(self, path: Path) -> None:
        self._end(path, "the volume was rolled back or deleted")

    def revoked(self, host: str) -> None:
        # Not at once: a rename changes the settings of a volume one by one.
        if self._paths:
            if not self._to_check:
                self._spawn(self._end_detached)
            self._to_check.add(host)

    async def _end_detached(self) -> None:
        attached = {host: self._names(host) for host in self._to_check}
        self._to_check.clear()
        for path in list(self._paths.values()):
            if path.host in attached and path.volume not in attached[path.host]:
                self._end(path, "the volume is no longer attached to the host")

    # ---- on every member

    async def _apply_claim(self, fields: Fields, sender: NodeId) -> None:
        key = messages.octets(fields, "volume"), messages.text(fields, "host")
        before = self._active.get(key)
        if before is not None and fields.get("vacant"):
            return
        self._active[key] = sender, messages.integer(fields, "path")
        if before is not None and before[0] == self._state.me.id:
            path = self._paths.get(before[1])
            if path is not None and path.abandon():
                path.superseded()

    async def _apply_release(self, fields: Fields, sender: NodeId) -> None:
        key = messages.octets(fields, "volume"), messages.text(fields, "host")
        if self._active.get(key) == (sender, messages.integer(fields, "path")):
            del self._active[key]

    def _member_left(self, node: NodeId) -> None:
        self._active = {key: active for key, active in self._active.items() if active[0] != node}

    def _export(self) -> list[Any]:  # Any: what CBOR carries
        return [[*key, node.pack(), number] for key, (node, number) in self._active.items()]

    def _restore(self, value: Any) -> None:  # Any: what CBOR carries
        self._active = {(volume, host): (NodeId.unpack(node), number) for volume, host, node, number in value or ()}


@dataclass(eq=False, repr=False)
class Path:
    """``contracts.host_paths.HostPath``."""

    _paths: NodePaths
    number: int
    volume: UUID
    host: str
    user: str
    superseded: Callable[[], None]
    ended: Callable[[str], None]

    def __post_init__(self) -> None:
        self.key: Key = self.volume.bytes, self.host
        self.has_claimed = False
        self.writer: Volume | None = None  # while the path is active

    async def open(self) -> Volume:
        return await self._paths.open(self, read_only=True)

    async def activate(self, *, if_vacant: bool = False) -> Volume | None:
        assert self.writer is None, f"the path of {self.user} is active already"
        return await self._paths.activate(self, if_vacant)

    def close(self) -> None:
        self._paths.close(self)

    def abandon(self) -> bool:
        """The gateway sends no more writes of this path. Returns whether it was active."""
        writer, self.writer = self.writer, None
        if writer is not None:
            writer.abandon()
        return writer is not None
