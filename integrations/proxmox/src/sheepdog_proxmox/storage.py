"""The operations that the Perl module asks for. Names are those of the cluster, with the storage's prefix."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress

from sheepdog.client.copies import move_copy
from sheepdog.client.management import Client, Volume, object_bytes_for
from sheepdog.errors import InvalidParameters, SheepdogError, TagNotFound, VdiLocked, VdiNotFound
from sheepdog_proxmox import devices, streams
from sheepdog_proxmox.local_node import LocalNode
from sheepdog_proxmox.qemu import Guest

BASE_TAG = "__base__"  # the snapshot from which a template is cloned; no snapshot of Proxmox VE starts with "_"
CLOSE_S = 5.0  # a node notices a little later that a client has ended
GROW_S = 60.0


class Storage:
    """The cluster as one host of Proxmox VE uses it. Each public method is an operation, and returns what JSON holds.

    All attachments are shared ones, so that a migration never has to change a mode. The host that owns a guest fences
    the others by detaching them.
    """

    def __init__(self, cluster: Client, node: LocalNode) -> None:
        self._cluster = cluster
        self._node = node

    # ---- queries

    def status(self, redundancy: str, disk_class: str) -> dict[str, int]:
        """The bytes that guests could store on the empty disks of the class, and can still store."""
        space = self._cluster.capacity(brief=True)
        if disk_class:
            if disk_class not in space.classes:
                raise InvalidParameters(f"no disk has the class {disk_class}; 'dog cluster df' lists the classes")
            space = space.classes[disk_class]
        return {
            "total": space.with_redundancy(space.usable_bytes, redundancy),
            "available": space.with_redundancy(space.available_bytes, redundancy),
        }

    def volumes(self, prefixes: list[str]) -> list[dict[str, object]]:
        """Describes the volumes whose names have one of the prefixes."""
        return [_described(volume) for prefix in prefixes for volume in self._cluster.list_volumes(prefix=prefix)]

    def describe(self, name: str) -> dict[str, object]:
        """Describes one volume."""
        return _described(self._cluster.get_volume(name))

    def snapshots(self, name: str) -> dict[str, object]:
        """The id and the time of each snapshot by its tag; none for a volume that does not exist."""
        with suppress(VdiNotFound):
            found = [one for one in self._cluster.list_snapshots(name) if one.tag not in ("", BASE_TAG)]
            return {one.tag: {"id": one.id, "timestamp": int(one.taken)} for one in found}
        return {}

    # ---- volumes

    def create(self, name: str, size_bytes: int, redundancy: str, disk_class: str) -> None:
        """Creates a volume, with larger objects if its size needs them. An existing volume is an error."""
        object_bytes = object_bytes_for(size_bytes)
        self._cluster.create_volume(
            name, size_bytes, redundancy=redundancy, disk_class=disk_class, object_bytes=object_bytes, exclusive=True
        )

    def delete(self, name: str, permanent: bool) -> None:
        """Deletes a volume with its snapshots, unless it is in use. The cluster frees the space afterwards.

        :param permanent: the volume bypasses the trash.
        """
        with suppress(VdiNotFound):
            volume = self._unused(name)
            for snapshot in self._cluster.list_snapshots(volume):  # first, so that the call can be repeated
                self.unmap(name, snapshot.tag)
                self._cluster.delete_snapshot(snapshot)
            self._cluster.delete_volume(volume, permanent=permanent)

    def rename(self, name: str, target: str) -> None:
        """Renames a volume, unless it is in use: QEMU would reconnect by the old name."""
        self._cluster.rename_volume(self._unused(name), target)

    def resize(self, name: str, size_bytes: int, monitor: str) -> None:
        """Grows a volume, and returns when this host's device and QEMU have the new size.

        :param monitor: the QMP socket of the virtual machine that uses the volume; empty if none runs.
        """
        with ExitStack() as stack:
            guest = stack.enter_context(closing(Guest(monitor, name))) if monitor else None
            self._cluster.resize_volume(name, size_bytes)
            if guest is not None:
                guest.reconnect()
        if not _becomes_true(lambda: devices.has_size(name, size_bytes), GROW_S):
            raise SheepdogError("the volume has grown, but its device has not; see 'dog vdi mapped'")

    # ---- snapshots and templates

    def take_snapshot(self, name: str, tag: str) -> None:
        """Takes a snapshot. A tag that is in use is an error."""
        self._cluster.take_snapshot(name, tag, exclusive=True)

    def delete_snapshot(self, name: str, tag: str) -> None:
        """Deletes a snapshot, if it exists."""
        self.unmap(name, tag)
        self._cluster.delete_snapshot((name, tag))

    def roll_back(self, name: str, tag: str) -> None:
        """Rolls a volume back, unless it is in use."""
        snapshot = self._cluster.get_snapshot((name, tag))
        self._cluster.roll_back(snapshot, vid=self._unused(name).vid)

    def make_template(self, name: str, target: str) -> None:
        """Gives the volume the name ``target``. No host can write to it afterwards."""
        volume = self._unused(name)
        if volume.attachments is None:  # only a volume that has been attached can be detached
            self._cluster.attach(volume, self._node.host, shared=True)
            self._cluster.detach(volume, None)
        self._cluster.rename_volume(volume, target)
        with suppress(SheepdogError):  # Proxmox VE must learn the new name, and the first clone can make up for this
            self._cluster.take_snapshot(target, BASE_TAG)

    def clone(self, name: str, tag: str, target: str, redundancy: str, disk_class: str) -> None:
        """Creates a volume that shares its data with a snapshot, or without a tag with a template.

        A move to another redundancy continues in the background, because the caller holds the lock of the storage.
        """
        try:
            snapshot = self._cluster.get_snapshot((name, tag or BASE_TAG))
        except TagNotFound:
            if tag:
                raise
            snapshot = self._cluster.take_snapshot(name, BASE_TAG)  # a template never changes, so it is not too late
        made = self._cluster.clone_snapshot(snapshot, target, exclusive=True, disk_class=disk_class or None)
        try:
            job = move_copy(self._cluster, made, redundancy)
        except BaseException:  # Proxmox VE does not learn the name, so it would not remove the volume
            self._cluster.delete_volume(made, permanent=True)
            raise
        if job is not None:
            sys.stderr.write(
                f"the source has the redundancy {made.redundancy}; 'dog cluster jobs' shows the {job.what}\n"
            )

    # ---- access from this host

    def activate(self, name: str, fence: bool) -> None:
        """Lets this host write. With ``fence``, no write of another host can be applied any more."""
        volume = self._cluster.get_volume(name)
        for host in _attached(volume) if fence else ():
            if host != self._node.host:
                self._cluster.detach(volume, host)
        # Also if it is attached already, because this call completes a fence that was interrupted.
        self._cluster.attach(volume, self._node.host, shared=True)

    def deactivate(self, name: str) -> None:
        """Removes this host's devices, and its access too unless a client on this host still has the volume open."""
        self.unmap(name, "")
        devices.unmap_idle_snapshots(name)
        with suppress(VdiNotFound):
            volume, host = self._cluster.get_volume(name), self._node.host
            if host in _attached(volume) and _becomes_true(lambda: host not in self._users(volume), CLOSE_S):
                self._cluster.detach(volume, host)

    def map(self, name: str, tag: str, read_only: bool, nbd_socket: str) -> str:
        """Returns the path of a block device for the volume, or for its snapshot if there is a tag."""
        return devices.map_volume(self._node.socket, nbd_socket, name, tag, read_only=read_only)

    def unmap(self, name: str, tag: str) -> None:
        """Removes that device, if there is one. A device that is in use is an error."""
        devices.unmap(name, tag, CLOSE_S)

    # ---- streams

    def export_stream(self, name: str, tag: str, descriptor: int) -> None:
        """Writes the volume or its snapshot to the file descriptor, in the format ``raw+size``."""
        opened = self._cluster.open_volume(name, snapshot=tag or None, read_only=True, user="an export of Proxmox VE")
        with closing(opened) as volume, open(descriptor, "wb") as stream:
            streams.send(volume, stream)

    def import_stream(self, name: str, redundancy: str, disk_class: str, descriptor: int) -> None:
        """Creates a volume from a stream in the format ``raw+size``. A failure leaves no volume."""
        with open(descriptor, "rb", buffering=0) as stream:
            self.create(name, streams.read_size(stream), redundancy, disk_class)
            try:
                with closing(self._cluster.open_volume(name, user="an import of Proxmox VE")) as volume:
                    streams.receive(stream, volume)
            except BaseException:
                self._cluster.delete_volume(name, force=True, permanent=True)
                raise

    # ---- helpers

    def _users(self, volume: Volume) -> list[str]:
        return self._cluster.usage(vid=volume.vid).hosts.get(volume.vid, [])

    def _unused(self, name: str) -> Volume:
        """Returns the volume when no host has it open or attached, so that no later step needs force.

        :raises VdiLocked: a client has it open. Its attachments are unchanged.
        """
        self.unmap(name, "")
        devices.unmap_idle_snapshots(name)
        volume = self._cluster.get_volume(name)
        if not _becomes_true(lambda: not self._users(volume), CLOSE_S) and (hosts := self._users(volume)):
            raise VdiLocked(f"it is in use on {', '.join(hosts)}; stop its guest, or run 'dog vdi unmap {name}' there")
        if _attached(volume):
            self._cluster.detach(volume, None)
        return volume


def _described(volume: Volume) -> dict[str, object]:
    used_bytes = min(volume.size_bytes, (volume.allocated_bytes or 0) + (volume.shared_bytes or 0))
    return {"name": volume.name, "size": volume.size_bytes, "used": used_bytes, "ctime": int(volume.since)}


def _attached(volume: Volume) -> tuple[str, ...]:
    return volume.attachments.hosts if volume.attachments else ()


def _becomes_true(condition: Callable[[], bool], timeout_s: float) -> bool:
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(devices.POLL_S)
    return True
