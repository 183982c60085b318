"""Export names: every volume by its name, every snapshot as ``name@tag`` or ``name@id``.

An export name that matches a volume means that volume, even if it contains ``@``. Otherwise the part after the last
``@`` names a snapshot. A decimal number is a snapshot id first and a tag second, as QEMU reads it. A name that matches
neither may end with ``+reconnect`` (see ``reconnects``).
"""

from __future__ import annotations

from collections.abc import Sequence

from sheepdog.api import Identity, InvalidParameters, TagNotFound, VdiNotFound, Volume, VolumeInfo, Volumes

RECONNECT = "+reconnect"


class OwnVolumes(Volumes):
    """The volumes that a client's certificate permits. The client cannot see any others."""

    def __init__(self, volumes: Volumes, identity: Identity) -> None:
        self._volumes = volumes
        self._identity = identity

    async def list(self) -> Sequence[VolumeInfo]:
        return [info for info in await self._volumes.list() if self._identity.may_use(info.name)]

    async def open(
        self, name: str, *, snapshot: str | int | None = None, read_only: bool = False, user: str = ""
    ) -> Volume:
        if not self._identity.may_use(name):
            raise VdiNotFound(
                f"the certificate does not permit the volume {name!r}"
                if self._identity.name
                else f"the volume {name!r} is not served here"
            )
        return await self._volumes.open(name, snapshot=snapshot, read_only=read_only, user=user)


def decode(name: bytes) -> str:
    """An export name as text. Bytes that are not valid UTF-8 survive ``encode``."""
    return name.decode("utf-8", "surrogateescape")


def encode(name: str) -> bytes:
    """An export name as bytes."""
    return name.encode("utf-8", "surrogateescape")


def export_name(info: VolumeInfo) -> str:
    """The name under which a volume or snapshot is offered: one by which ``open_export`` finds it again."""
    return f"{info.name}@{snapshot_name(info)}" if info.snapshot else info.name


def snapshot_name(info: VolumeInfo) -> str:
    """The tag or the id by which ``open_snapshot`` finds the snapshot again."""
    clear = info.tag and "@" not in info.tag and not info.tag.isdecimal()  # else it reads as an id, or is cut elsewhere
    return info.tag if clear else str(info.snap_id)


def describe(info: VolumeInfo) -> str:
    """A human-readable description of an export."""
    size = f"{info.size_bytes} bytes in objects of {info.object_bytes}"
    if info.encrypted:
        size += ", locked: no key here" if info.locked else ", encrypted"
    return f"snapshot {info.snap_id} of {info.name}, {size}" if info.snapshot else f"volume {info.vid:x}, {size}"


async def list_exports(volumes: Volumes) -> Sequence[tuple[str, str]]:
    """(name, description) of everything that can be opened."""
    found = await volumes.list()
    exports = {info.name: info for info in found if not info.snapshot}
    for info in found:
        if info.snapshot:  # a volume may have the name of a snapshot's export, and wins
            free = [name for name in (export_name(info), f"{info.name}@{info.snap_id}") if name not in exports]
            exports |= dict.fromkeys(free[:1], info)
    ordered = sorted(exports.items(), key=lambda export: (export[1].name, export[1].snap_id))
    return [(name, describe(info)) for name, info in ordered if not info.incomplete]


async def open_requested(volumes: Volumes, name: str, *, read_only: bool, user: str) -> tuple[Volume, bool]:
    """As ``open_export``, and whether the name had the suffix by which a client promises to reconnect."""
    try:
        return await open_export(volumes, name, read_only=read_only, user=user), False
    except VdiNotFound, TagNotFound, InvalidParameters:  # the suffix may make a name too long
        if not name.endswith(RECONNECT):
            raise
    return await open_export(volumes, name.removesuffix(RECONNECT), read_only=read_only, user=user), True


async def open_export(volumes: Volumes, name: str, *, read_only: bool, user: str) -> Volume:
    """The volume or snapshot of that export name.

    :raises VdiNotFound: no such volume.
    :raises TagNotFound: no such snapshot.
    :raises SheepdogError: it cannot be opened.
    """
    try:
        return await volumes.open(name, read_only=read_only, user=user)
    except VdiNotFound:
        base, at, snapshot = name.rpartition("@")
        if not at or not base or not snapshot:
            raise
    return await open_snapshot(volumes, base, snapshot, user=user)


async def open_snapshot(volumes: Volumes, name: str, snapshot: str, *, user: str) -> Volume:
    """The snapshot with that id, or else with that tag. Errors are those of ``open_export``."""
    if snapshot.isascii() and snapshot.isdecimal() and 0 < int(snapshot) < 1 << 32:
        try:
            return await volumes.open(name, snapshot=int(snapshot), user=user)
        except TagNotFound, VdiNotFound:
            pass  # then it may be a tag
    return await volumes.open(name, snapshot=snapshot, user=user)
