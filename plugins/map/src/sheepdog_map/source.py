"""Finds a volume by its stable id, and opens NBD connections that are proven to lead to it.

NBD knows exports by name only. So ``ClusterSource`` looks up the present name of the id, opens that export, and looks
the id up again. It uses the connection only if the volume has kept its name in between. All questions go to the sheep
that also serves the export, because another sheep may learn of a rename earlier or later.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from sheepdog.client import admin, orders, volume
from sheepdog.client.admin import Call
from sheepdog.client.api import IDENTITY, InodeHeader, decode_name, encode_name, within_reach
from sheepdog.client.connection import Connection, open_socket
from sheepdog.client.nbd import ExportInfo, NbdClient
from sheepdog.errors import TransportError, VdiNotFound
from sheepdog_map.records import Endpoint, Mapping, MappingError, Records, VolumeGone, VolumeId

ANSWER_S = 30.0
_VID_DIGITS = 6  # the id of a snapshot is its vid and its creation time, in hex


@dataclass(frozen=True, slots=True)
class Export:
    """A negotiated NBD connection, which the caller closes.

    :param volume: the present name, as ``name`` or ``name@snapshot``.
    """

    stream: socket.socket
    volume: str
    size_bytes: int
    flags: int


class Source(Protocol):
    """One volume or snapshot. The methods raise ``VolumeGone``, or another ``SheepdogError`` if a retry may help."""

    def open(self) -> Export:
        """Opens a new connection."""

    def changed(self) -> bool:
        """Whether the name or the size may have changed since the last ``open``. This call is cheap."""


class _Place(NamedTuple):
    """Where an id is found at one moment. ``version`` is that of the setting with the id, which a rename changes."""

    export: str
    shown: str
    version: int


class ClusterSource:
    """Implements ``Source``."""

    def __init__(self, endpoint: Endpoint, wanted: VolumeId, name: str = "") -> None:
        """:param name: what the volume was last called. Unless that is still true, all ids must be searched."""
        self._name = name
        self._endpoint = endpoint
        self._wanted = wanted
        self._seen: InodeHeader | None = None
        self._connection: Connection | None = None

    def close(self) -> None:
        """Closes the connection for questions."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def open(self) -> Export:
        self.close()  # it may lead to a sheep that has died
        with self._asking() as call, ExitStack() as on_error:
            place, header = self._locate(call)
            client = on_error.enter_context(closing(self._connect_nbd()))
            info = client.go(place.export)
            if self._locate(call)[0] != place:
                raise MappingError(f"{place.shown} was renamed while it was being opened")
            self._check_kind(info)
            on_error.pop_all()
        self._seen, self._name = header, place.shown
        return Export(client.detach(), place.shown, info.size_bytes, info.flags)

    def changed(self) -> bool:
        if self._seen is None:
            return True
        # Reading an inode involves only its replicas. A lookup by name would involve the whole cluster.
        with self._asking() as call:
            try:
                header = volume.Inode.read(call, self._seen.vdi_id, header_only=True).header
            except volume.ObjectReadError:
                return True
        return _essence(header) != _essence(self._seen)

    @contextmanager
    def _asking(self) -> Iterator[Call]:
        if self._connection is None:
            self._connection = Connection(self._endpoint.sheep, connect=connector(self._endpoint))
        try:
            yield self._connection.request
        except BaseException:
            self.close()
            raise

    def _locate(self, call: Call) -> tuple[_Place, InodeHeader]:
        wanted = self._wanted
        # This also fails while the sheep has not joined its cluster, and so may not know all volumes.
        likely = orders.settings(call, IDENTITY, b"" if wanted.snapshot else encode_name(self._name))
        if f"{admin.cluster_info(call).ctime:016x}" != wanted.cluster:
            raise VolumeGone("the sheep belongs to another cluster, or the cluster was formatted")
        if wanted.snapshot:
            return _locate_snapshot(call, wanted.volume)
        renamed = all(text != wanted.volume for _, text in likely.values())
        return _locate_volume(call, wanted.volume, orders.settings(call, IDENTITY) if renamed else likely)

    def _connect_nbd(self) -> NbdClient:
        errors = []
        for address in self._endpoint.nbd:
            try:
                return NbdClient.connect(address, structured=False, timeout_s=ANSWER_S)
            except TransportError as error:
                errors.append(str(error))
        raise TransportError(f"the sheep does not serve NBD: {'; '.join(errors)}")

    def _check_kind(self, info: ExportInfo) -> None:
        """The server resolves ``a@2`` to a volume of that name if there is one, else to a snapshot of ``a``."""
        if info.description.startswith("snapshot ") != self._wanted.snapshot:
            raise MappingError(f"the NBD export {info.name} is ambiguous; rename the volume that has this name")


def source_of(mapping: Mapping, records: Records) -> ClusterSource:
    """The source for a mapper, which tries the name in the last report first."""
    last = records.status(mapping.name)
    return ClusterSource(mapping.endpoint, mapping.volume, last.volume if last else "")


def _essence(header: InodeHeader) -> tuple[bytes, int, bool, int]:
    return header.name, header.vdi_size, header.is_snapshot, header.create_time


def _locate_volume(call: Call, identity: str, ids: dict[bytes, tuple[int, str]]) -> tuple[_Place, InodeHeader]:
    for name, (version, text) in ids.items():
        if text == identity:
            header = volume.open_vdi(call, name, header_only=True).header
            return _Place(decode_name(name), decode_name(name), version), header
    raise VolumeGone("the volume was deleted")


def _locate_snapshot(call: Call, identity: str) -> tuple[_Place, InodeHeader]:
    vid, created = int(identity[:_VID_DIGITS], 16), int(identity[_VID_DIGITS:], 16)
    if vid in admin.used_vids(call):
        header = volume.Inode.read(call, vid, header_only=True).header
        if header.name and header.create_time == created:
            name = decode_name(header.name)
            return _Place(f"{name}@{header.snap_id}", f"{name}@{decode_name(header.tag) or header.snap_id}", 0), header
    raise VolumeGone("the snapshot was deleted")


def connector(endpoint: Endpoint, answer_s: float = ANSWER_S) -> Callable[[str], socket.socket]:
    """Returns a function that connects to a sheep, with the endpoint's certificate if it has one."""

    def connect(address: str) -> socket.socket:
        if address.startswith("unix:"):
            try:
                with within_reach(address.removeprefix("unix:")) as path:
                    stream = open_socket(f"unix:{path}")
            except OSError as error:
                raise TransportError(f"failed to connect to {address}: {error.strerror}") from error
        elif endpoint.certificate:
            from sheepdog.client.tls import Credentials, secure

            stream = secure(Credentials(endpoint.certificate))(address)
        else:
            stream = open_socket(address)
        stream.settimeout(answer_s)
        return stream

    return connect


def identify(endpoint: Endpoint, name: str, snapshot: str | int | None = None) -> VolumeId:
    """The stable id of a volume, or of its snapshot with that tag or number. A volume without an id gets one.

    :raises RequestError: with the result NO_VDI or NO_TAG if there is no such volume or snapshot.
    :raises TransportError: the sheep does not answer.
    """
    from sheepdog.client.states import VolumeStates

    snap_id, tag = (snapshot, b"") if isinstance(snapshot, int) else (0, encode_name(snapshot or ""))
    with Connection(endpoint.sheep, connect=connector(endpoint)) as connection:
        vid = volume.find_vdi(connection.request, encode_name(name), snap_id=snap_id, tag=tag).vid
        known = orders.settings(connection.request, IDENTITY, encode_name(name))
    with closing(VolumeStates(endpoint.sheep, connect=connector(endpoint))) as states:
        state = states.state(vid)
        if snap_id or tag:
            return VolumeId(states.identity(), state.identity, snapshot=True)
        identity = known[encode_name(name)][1] if known else states.identities([state._replace(name=name)]).get(name)
        if identity is None:
            raise VdiNotFound(f"{name} was renamed or deleted")
        return VolumeId(states.identity(), identity)
