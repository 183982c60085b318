"""Volumes for processes that outlive their sheep (``contracts.outside``).

The sheep serves such a volume as it does for its own front ends. So all clients that have it open see the same data,
and snapshots can be taken at any time (``wire.remote_volumes``).
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

from sheepdog.client import admin, orders, volume
from sheepdog.client.absence import explained
from sheepdog.client.connection import Buffer, Connection, Response, format_address, open_socket
from sheepdog.client.gateways import Gateways
from sheepdog.client.headers import VolumeHeader, volume_headers
from sheepdog.client.jobs import JobReporter
from sheepdog.client.plain import payload_offset
from sheepdog.contracts.outside import RemoteVolume, VolumeSummary
from sheepdog.encryption.mark import payload_bytes, stored_bytes
from sheepdog.errors import (
    ConfigError,
    InvalidParameters,
    ProtocolError,
    RequestError,
    StoreError,
    TagNotFound,
    TransportError,
    VdiExists,
    VdiNotFound,
)
from sheepdog.model.inode import InodeHeader
from sheepdog.model.limits import HYPERVOLUME_BYTES_MAX, flat_bytes_max
from sheepdog.toolkit.volume_info import encode_name, info_of
from sheepdog.wire.opcodes import Op
from sheepdog.wire.remote_volumes import (
    AS_STORED,
    DATA_BYTES_MAX,
    EXTENT,
    FIELD_BYTES,
    OPEN_VOLUME,
    OPENED,
    READ_ONLY,
    Action,
)
from sheepdog.wire.results import Result, error_for, typed_error

HEADERS_AT_ONCE = 4096
EXTENTS_AT_ONCE = 1024
ZERO_BYTES_MAX = 4 << 30  # the largest range of one request, so that no answer takes long
LINKS_MAX = 31  # idle connections that are kept for one open volume

# Released names of what ``sheepdog.wire`` declares.
OP_STAT_SHEEP = Op.STAT_SHEEP


@contextmanager
def _own_errors() -> Iterator[None]:
    """Converts a ``RequestError`` from the block to the class for its result code."""
    try:
        yield
    except RequestError as error:
        raise typed_error(error) from error


def _summary(call: admin.Call, found: VolumeHeader) -> VolumeSummary:
    own, shared = found.counts or (None, 0)
    info = info_of(found.header, own)
    payload = payload_offset(call, found.header)
    if payload:
        info = replace(info, size_bytes=payload_bytes(info.size_bytes, payload), encrypted=True)
    used = info.size_bytes if own is None else min((own + shared) * info.object_bytes, info.size_bytes)
    return VolumeSummary(info, used)


class ClusterVolumes:
    """Implements ``RemoteVolumes``."""

    def __init__(
        self, address: str | Gateways, *, user: str, connect: Callable[[str], socket.socket] = open_socket
    ) -> None:
        """
        :param address: the sheep that is asked first, ``host:port``; or the sheep that another client knows.
        :param user: describes the client to operators.
        :raises InvalidParameters: ``user`` is too long.
        """
        self._gateways = Gateways(address, connect=connect) if isinstance(address, str) else address
        self._open_socket = connect
        self._user = encode_name(user)

    @property
    def address(self) -> str:
        return self._gateways.address

    @address.setter
    def address(self, address: str) -> None:
        self._gateways.address = address

    @property
    def patience_s(self) -> float:
        return self._gateways.patience_s

    @patience_s.setter
    def patience_s(self, seconds: float) -> None:
        self._gateways.patience_s = seconds

    def check(self) -> None:
        """Checks that the sheep can open volumes for other processes.

        :raises ConfigError: it is an older or an original sheep, or it requires a certificate.
        :raises RequestError: the cluster is not formatted, or the certificate does not permit it.
        :raises TransportError: no sheep answers. The call does not wait for one.
        """
        _, connection = self._gateways.connect()
        with connection:
            # No volume has an empty name. A sheep that does not know this request refuses it with another result.
            response = connection.request(OPEN_VOLUME, ec_index=Action.OPEN, body=bytes(3 * FIELD_BYTES))
        if response.result == Result.INVALID_PARMS:
            raise ConfigError(f"the sheep at {self.address} is older than this program; update it first")
        if response.result == Result.VER_MISMATCH:
            raise ConfigError(f"the sheep at {self.address} requires a certificate")
        if response.result in (Result.WAIT_FOR_FORMAT, Result.NOT_PERMITTED):
            raise error_for(response.result)

    def list(self) -> Sequence[VolumeSummary]:
        found: list[VolumeSummary] = []
        with _own_errors():
            vids = admin.used_vids(self._gateways.call)
            for start in range(0, len(vids), HEADERS_AT_ONCE):
                some = vids[start : start + HEADERS_AT_ONCE]
                room = len(some) + HEADERS_AT_ONCE
                told = volume_headers(self._gateways.call, some[0], some[-1], room=room) or {}
                found += [
                    _summary(self._gateways.call, header)
                    for vid in some
                    if (header := told.get(vid) or self._read(vid)) is not None and header.header.name
                ]
        return sorted(found, key=lambda summary: (summary.info.name, summary.info.snap_id))

    def _read(self, vid: int) -> VolumeHeader | None:
        """The header from the inode itself; ``None`` if the inode is lost.

        :raises ObjectAbsent: hosts or disks that are away may have it.
        """
        try:
            return VolumeHeader(volume.Inode.read(self._gateways.call, vid, header_only=True).header, None)
        except volume.ObjectReadError as error:
            if error.absent or explained(self._gateways.call, error).absent:
                raise typed_error(error) from error
            return None

    def find(self, name: str, *, snapshot: str | int | None = None) -> VolumeSummary:
        snap_id, tag = _snapshot(snapshot)
        with _own_errors():
            try:
                vid = volume.find_vdi(self._gateways.call, encode_name(name), snap_id=snap_id, tag=tag).vid
            except RequestError as error:
                raise explained(self._gateways.call, error) from None
            told = volume_headers(self._gateways.call, vid, vid, room=1) or {}
        header = told.get(vid) or self._read(vid)
        if header is None:
            raise StoreError(f"the inode of the volume {name} cannot be read; see 'dog cluster health'")
        if not header.header.name:
            raise VdiNotFound(f"volume {name} was deleted")
        return _summary(self._gateways.call, header)

    def call(self, opcode: int, /, **fields: Any) -> Response:  # Any: those of Connection.request
        """As ``Connection.request``, through whichever sheep answers. It may be carried out twice.

        :raises TransportError: none did for ``patience_s``.
        """
        return self._gateways.call(opcode, **fields)

    def open(
        self, name: str, *, snapshot: str | int | None = None, read_only: bool = False, as_stored: bool = False
    ) -> OpenVolume:
        """:param as_stored: an encrypted volume is not decrypted by the sheep (``client.plain.PlainDisk`` does it)."""
        snap_id, tag = _snapshot(snapshot)
        how = (READ_ONLY if read_only or snapshot is not None else 0) | (AS_STORED if as_stored else 0)
        body = b"".join(field.ljust(FIELD_BYTES, b"\0") for field in (encode_name(name), tag, self._user))
        return OpenVolume(self._gateways, body, snap_id, how)

    def create(self, name: str, size_bytes: int) -> None:
        turn = self._gateways.turn
        try:
            with _own_errors():
                volume.create_vdi(self._gateways.call, encode_name(name), size=size_bytes)
        except VdiExists:
            if turn == self._gateways.turn:
                raise
            # The request was resent after its answer was lost, so the first attempt has created this volume.

    def grow(self, name: str, size_bytes: int) -> None:
        with _own_errors():
            inode = volume.open_vdi(self._gateways.call, encode_name(name), header_only=True)
            header: InodeHeader = inode.header
            payload = payload_offset(self._gateways.call, header)
            if payload:
                size_bytes = stored_bytes(size_bytes, payload)
            limit = HYPERVOLUME_BYTES_MAX if header.is_hypervolume else flat_bytes_max(header.block_size_shift)
            if size_bytes > limit:
                raise InvalidParameters(f"volume {name} can have {limit} bytes at most")
            if size_bytes > header.vdi_size:
                inode.write_header(replace(header, vdi_size=size_bytes))

    def delete(self, name: str, *, snapshot: str | int | None = None) -> None:
        snap_id, tag = _snapshot(snapshot)
        turn = self._gateways.turn
        try:
            with _own_errors():
                orders.delete(self._gateways.call, encode_name(name), snap_id=snap_id, tag=tag)
        except VdiNotFound:
            if turn == self._gateways.turn:
                raise
            # As with ``create``.

    def space(self) -> tuple[int, int]:
        size = free = 0
        for node in admin.node_list(self._gateways.call):
            try:
                with Connection(format_address(node.id.host, node.id.port), connect=self._open_socket) as connection:
                    response = connection.request(Op.STAT_SHEEP)
            except (TransportError, ProtocolError):
                continue  # it has no space that could be used now
            if response.result == Result.SUCCESS:
                space = admin.node_space(response)
                size, free = size + space.size, free + space.free
        return size, free

    def job(
        self, what: str, *, unit: str = "bytes", total: int = 0, volumes: Sequence[str] | None = None
    ) -> JobReporter:
        """Returns a ``JobReporter``, which shows long work to operators."""
        return JobReporter(self._gateways.call, what, unit=unit, total=total, volumes=volumes)

    def close(self) -> None:
        """Closes the idle connections. Open volumes stay open."""
        self._gateways.close()


def _snapshot(snapshot: str | int | None) -> tuple[int, bytes]:
    """Id and tag as requests name them; both empty for the working volume."""
    if isinstance(snapshot, int):
        if not 0 < snapshot < 1 << 32:
            raise InvalidParameters(f"no snapshot has the id {snapshot}")
        return snapshot, b""
    if snapshot == "":
        raise TagNotFound("no snapshot is found by an empty tag")  # which would mean the working volume
    return 0, b"" if snapshot is None else encode_name(snapshot)


class _Link(NamedTuple):
    """One connection with the volume open. One request at a time."""

    turn: int
    connection: Connection
    number: int


class OpenVolume(RemoteVolume):
    """Implements ``RemoteVolume``: each thread that has a request under way uses a connection of its own."""

    def __init__(self, gateways: Gateways, names: bytes, snap_id: int, how: int) -> None:
        """
        :param how: READ_ONLY, AS_STORED.
        :raises SheepdogError: as ``RemoteVolumes.open``.
        """
        self._gateways = gateways
        self._names = names
        self._snap_id = snap_id
        self._how = how
        self._idle: list[_Link] = []
        self._closed = False
        self._vid = self.size_bytes = self.object_bytes = 0
        self.refresh()

    def read_into(self, offset: int, buffer: memoryview) -> None:
        for at in range(0, len(buffer), DATA_BYTES_MAX):
            part = buffer[at : at + DATA_BYTES_MAX]
            self._ask(Action.READ, oid=offset + at, data_length=len(part), into=part)

    def write(self, offset: int, data: Buffer) -> None:
        if len(data) <= DATA_BYTES_MAX:
            self._ask(Action.WRITE, oid=offset, body=data)
            return
        view = memoryview(data)
        for at in range(0, len(view), DATA_BYTES_MAX):
            self._ask(Action.WRITE, oid=offset + at, body=view[at : at + DATA_BYTES_MAX])

    def write_zeroes(self, offset: int, length: int, *, may_free: bool) -> None:
        for at in range(offset, offset + length, ZERO_BYTES_MAX):
            part = min(ZERO_BYTES_MAX, offset + length - at)
            self._ask(Action.ZERO, oid=at, cow_oid=part, copies=int(may_free))

    def flush(self) -> None:
        self._ask(Action.FLUSH)

    def extents(self, offset: int, length: int) -> Sequence[tuple[int, bool]]:
        response = self._ask(Action.EXTENTS, oid=offset, cow_oid=length, data_length=EXTENTS_AT_ONCE * EXTENT.size)
        if len(response.body) % EXTENT.size:
            raise ProtocolError(f"{len(response.body)} bytes are not a valid list of extents")
        return [(count, bool(data)) for count, data in EXTENT.iter_unpack(response.body)]

    def refresh(self) -> None:
        self._told(self._ask(Action.REFRESH))

    def close(self) -> None:
        self._closed = True
        while (link := self._rested()) is not None:
            try:
                if link.turn == self._gateways.turn:
                    link.connection.request(OPEN_VOLUME, ec_index=Action.CLOSE, tgt_epoch=link.number)
            except (TransportError, ProtocolError):
                pass  # closing the connection also closes the volume
            link.connection.close()

    def _told(self, response: Response) -> int:
        number, self._vid, self.size_bytes, shift = OPENED.unpack_from(response.header, 20)
        self.object_bytes = 1 << shift
        return int(number)

    def _ask(self, action: Action, **fields: Any) -> Response:  # Any: those of Connection.request
        """Sends a request, and returns its successful answer.

        :raises SheepdogError: the request was refused, or no sheep answers.
        """
        response = self._gateways.insist(lambda: self._attempt(action, fields))
        if response.result:
            error = error_for(response.result)
            raise error if action is Action.FLUSH else typed_error(explained(self._gateways.call, error))
        return response

    def _attempt(self, action: Action, fields: dict[str, Any]) -> Response:  # Any: as above
        link = self._link()
        if isinstance(link, Response):
            return link
        request = link.connection.request
        try:
            response = request(OPEN_VOLUME, ec_index=action, tgt_epoch=link.number, **fields)
        except (TransportError, ProtocolError):
            link.connection.close()
            self._gateways.leave(link.turn)
            raise
        if self._closed or len(self._idle) >= LINKS_MAX:
            link.connection.close()
        else:
            self._idle.append(link)
        return response

    def _rested(self) -> _Link | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None

    def _link(self) -> _Link | Response:
        """Returns a connection for exclusive use, or the answer of a sheep that refuses to open the volume."""
        while (link := self._rested()) is not None:
            if link.turn == self._gateways.turn:
                return link
            link.connection.close()
        turn, connection = self._gateways.connect()
        try:
            response = connection.request(
                OPEN_VOLUME, ec_index=Action.OPEN, oid=self._snap_id, cow_oid=self._vid, copies=self._how,
                body=self._names,
            )  # fmt: skip
        except (TransportError, ProtocolError):
            connection.close()
            self._gateways.leave(turn)
            raise
        if response.result:
            connection.close()
            if response.result == Result.INVALID_PARMS:  # the names are valid, so the sheep lacks this request
                self._gateways.leave(turn)
                raise TransportError("a sheep is older than this program and cannot open volumes for it")
            return response
        return _Link(turn, connection, self._told(response))


def user_at(place: str) -> str:
    """Describes the front end at ``place`` on this host to operators, as the user of the volumes that it opens."""
    text = f"{place} on {socket.gethostname()}"
    return os.fsencode(text)[: FIELD_BYTES - 1].decode("utf-8", "ignore")
