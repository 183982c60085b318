"""Who may ask for what, where the transport tells who is there.

Each operation has one row in ``LEAST``; what has none is served to nobody who has shown a certificate, so one that is
added needs a decision. Connections of which nothing is known (``Channel.identity``) never come here.

A client has the volumes that its certificate names: it reads and writes their objects, and reads the data objects that
they have in common with the snapshots that they were made of. Of their maps it changes entries to its own objects or to
none, nothing else: neither reference counts nor headers, and no objects of others. Hypervolumes, whose maps are trees,
it can only read, and write where there are objects already.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from enum import IntEnum
from typing import Any, Protocol

from sheepdog.contracts.transport import Channel
from sheepdog.daemon.state import SheepState
from sheepdog.errors import InvalidParameters
from sheepdog.model.identity import Identity, Role
from sheepdog.model.ids import is_attribute, is_data, is_inode, is_ledger, vid_of
from sheepdog.model.inode import MAP_ENTRY_BYTES, MAP_OFFSET, REFS_OFFSET
from sheepdog.wire import extensions as own
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Flag, Op, op_name
from sheepdog.wire.payloads import VdiRequest, unpack_names
from sheepdog.wire.remote_volumes import OPEN_VOLUME
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)


class Least(IntEnum):
    """Who may do it at least; those above may, too."""

    CLIENT = 0  # as far as it concerns his volumes
    ADMINISTRATOR = 1
    NODE = 2


_RANK = {Role.STRANGER: -1, Role.CLIENT: Least.CLIENT, Role.ADMINISTRATOR: Least.ADMINISTRATOR, Role.NODE: Least.NODE}

JOINING = (0xD0, 0xD1)  # FETCH_STATE and BARRIER of daemon/cluster, which is above this room

LEAST: dict[int, Least] = {
    **dict.fromkeys(
        (
            Op.READ_OBJ, Op.WRITE_OBJ, Op.CREATE_AND_WRITE_OBJ, Op.DISCARD_OBJ, Op.LOCK_VDI, Op.RELEASE_VDI,
            Op.GET_VDI_INFO, Op.FLUSH_VDI,
        ),
        Least.CLIENT,
    ),
    **dict.fromkeys(
        (
            Op.REMOVE_OBJ, Op.NEW_VDI, Op.READ_VDIS, Op.DEL_VDI, Op.GET_CLUSTER_DEFAULT, Op.GET_NODE_LIST, Op.MAKE_FS,
            Op.SHUTDOWN, Op.STAT_SHEEP, Op.STAT_CLUSTER, Op.GET_VDI_ATTR, Op.FORCE_RECOVER, Op.GET_STORE_LIST,
            Op.CLEANUP, Op.TRACE_STATUS, Op.TRACE_READ_BUF, Op.TRACE_ENABLE, Op.TRACE_DISABLE, Op.STAT_RECOVERY,
            Op.FLUSH_DEL_CACHE, Op.NOTIFY_VDI_DEL, Op.NOTIFY_VDI_ADD, Op.KILL_NODE, Op.GET_OBJ_LIST, Op.GET_EPOCH,
            Op.ENABLE_RECOVER, Op.DISABLE_RECOVER, Op.GET_VDI_COPIES, Op.DELETE_CACHE, Op.MD_INFO, Op.MD_PLUG,
            Op.MD_UNPLUG, Op.GET_HASH, Op.REWEIGHT, Op.STAT, Op.GET_LOGLEVEL, Op.SET_LOGLEVEL, Op.EXIST,
            Op.CLUSTER_INFO, Op.ALTER_CLUSTER_COPY, Op.ALTER_VDI_COPY, Op.DECREF_OBJ, Op.REPAIR_REPLICA, Op.OIDS_EXIST,
            Op.VDI_STATE_CHECKPOINT_CTL, Op.INODE_COHERENCE, Op.READ_DEL_VDIS, Op.GET_RECOVERY, Op.SET_RECOVERY,
            Op.SET_VNODES, Op.GET_VNODES,
            # 'dog vdi check' looks at single copies, and mends them
            Op.READ_PEER, Op.CREATE_AND_WRITE_PEER, own.COMPARE, own.SETTLE,
            own.SCRUB, own.VOLUME_ORDER, own.VOLUMES_AWAY, own.VOLUME_HEADERS, own.DRIVER_REPLACE, own.DRIVER_STATUS,
            own.HEALTH, OPEN_VOLUME,
        ),
        Least.ADMINISTRATOR,
    ),
    **dict.fromkeys(
        (
            Op.WRITE_PEER, Op.REMOVE_PEER, Op.DECREF_PEER, Op.COMPLETE_RECOVERY,
            *JOINING, own.HELLO, own.FENCE, own.FENCE_ASK, own.FENCE_MARK, own.VOLUME_USERS,
            own.VOLUME_HEADERS_HERE, own.COPY_SHARD, own.INSPECT, own.FORWARD_CREATE, own.FORWARD_WRITE,
            own.FORWARD_REMOVE, own.FORWARD_DECREF, own.FORWARD_READ, own.DISCARD, own.LOW_WATER, own.REPAIR,
            own.LEND, own.RECALL, own.PROBE, own.PROBE_BACK, own.START_REFUSED,
            own.RECOVERY_POINT, own.STRIP_STATE, own.STRIP_DECIDE, own.STRIP_WRITE, own.STRIP_HELLO,
        ),
        Least.NODE,
    ),
}  # fmt: skip


class Answering(Protocol):
    """A connection, as far as this module knows it."""

    @property
    def channel(self) -> Channel: ...
    def reply(self, request: Request, result: int) -> None:
        """The answer to ``request`` leaves with this pass."""


class Gate:
    """Stands between one connection and the handlers."""

    def __init__(self, identity: Identity, state: SheepState, handle: Callable[[Any, Request], None]) -> None:
        """:param handle: where permitted requests go, with the connection."""
        self._identity = identity
        self._state = state
        self._handle = handle
        self._permitted = {opcode for opcode, least in LEAST.items() if _RANK[identity.role] >= least}
        self._of_client: dict[int, Callable[[Request], bool]] | None = None
        if identity.role is Role.CLIENT:
            self._of_client = {
                Op.READ_OBJ: lambda request: self._readable(request.oid),
                Op.WRITE_OBJ: self._may_write,
                Op.CREATE_AND_WRITE_OBJ: self._may_create,
                Op.DISCARD_OBJ: lambda request: is_data(request.oid) and self._own(vid_of(request.oid)),
                Op.LOCK_VDI: self._named,
                Op.GET_VDI_INFO: self._named,
                Op.RELEASE_VDI: lambda request: self._own(VdiRequest.unpack(request.variant or b"").base_vdi_id),
                Op.FLUSH_VDI: lambda request: self._own(vid_of(request.oid)),
            }
        self._heirs: dict[int, int] = {}  # a snapshot -> the volume of his that was made on top of it
        self._told: set[int] = set()  # opcodes of which a refusal is in the log

    def handle(self, connection: Answering, request: Request) -> None:
        """The request goes on, or is refused. Never raises."""
        opcode = request.opcode
        if opcode in self._permitted and (self._of_client is None or self._of_client[opcode](request)):
            self._handle(connection, request)
        else:
            self._refuse(connection, request)

    def _refuse(self, connection: Answering, request: Request) -> None:
        opcode, role = request.opcode, self._identity.role
        if opcode not in self._told and role is not Role.STRANGER:  # of whom the transport has told
            self._told.add(opcode)
            logger.warning(
                "client=%s (%s) is refused op=%s oid=%016x",
                connection.channel.remote, self._identity, op_name(opcode), request.oid,
            )  # fmt: skip
        if role is Role.STRANGER:
            connection.reply(request, Result.VER_MISMATCH)  # tools of any age have words for that
            if LEAST.get(opcode) is Least.NODE:
                # A sheep would pass the answer on to its clients. A broken connection it tries again.
                connection.channel.close()
        elif opcode not in LEAST and role is not Role.CLIENT:
            connection.reply(request, Result.INVALID_PARMS)  # as from a sheep that does not know it
        else:
            connection.reply(request, Result.NOT_PERMITTED)

    # ---- volumes of a client

    def _own(self, vid: int) -> bool:
        known = self._state.vdis.get(vid)
        return known is not None and not known.deleted and known.name in self._identity.volumes

    def _readable(self, oid: int) -> bool:
        vid = vid_of(oid)
        if is_attribute(oid) or is_ledger(oid):
            return False
        return self._own(vid) or (is_data(oid) and self._inherited(vid))

    def _inherited(self, vid: int) -> bool:
        heir = self._heirs.get(vid)
        if heir is None or not self._own(heir):
            heir = next((other for other in self._state.vdis.living(vid) if self._own(other)), None)
            if heir is None:
                return False
            self._heirs[vid] = heir
        return True

    def _may_create(self, request: Request) -> bool:
        source = request.cow_oid if request.flags & Flag.COW else 0
        return is_data(request.oid) and self._own(vid_of(request.oid)) and (not source or self._readable(source))

    def _may_write(self, request: Request) -> bool:
        vid = vid_of(request.oid)
        if not self._own(vid):
            return False
        if is_data(request.oid):
            return True
        begin, length = request.offset, len(request.body)
        if not is_inode(request.oid) or begin < MAP_OFFSET or begin + length > REFS_OFFSET:
            return False
        if (begin - MAP_OFFSET) % MAP_ENTRY_BYTES or length % MAP_ENTRY_BYTES:
            return False
        return all(entry in (0, vid) for entry in memoryview(request.body).cast("B").cast("I"))

    def _named(self, request: Request) -> bool:
        try:
            name, _ = unpack_names(request.body)
        except InvalidParameters:
            return False
        return name in self._identity.volumes
