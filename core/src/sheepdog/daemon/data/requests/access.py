"""Access control by role, for connections whose transport identifies the peer.

Each operation has one row in ``LEAST``. An operation without a row is refused to every peer with a certificate, so a
new one needs a decision. Connections without an identity (``Channel.identity``) are not checked here.

The decision needs only the header, so the body of a refused request is never stored. ``client_access`` has the rules
for a client's volumes.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from enum import IntEnum
from functools import partial
from typing import Any, Protocol

from sheepdog.contracts.transport import Channel
from sheepdog.daemon.data.requests.client_access import ClientAccess, Inodes
from sheepdog.daemon.state import SheepState
from sheepdog.model.identity import Identity, Role
from sheepdog.toolkit.audit import audit
from sheepdog.wire import extensions as own
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Op, op_name
from sheepdog.wire.remote_volumes import OPEN_VOLUME
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)


class Least(IntEnum):
    """The lowest role that may use an operation."""

    CLIENT = 0  # only for its own volumes
    ADMINISTRATOR = 1
    NODE = 2


_RANK = {Role.STRANGER: -1, Role.CLIENT: Least.CLIENT, Role.ADMINISTRATOR: Least.ADMINISTRATOR, Role.NODE: Least.NODE}

STRANGER_REQUESTS_MAX = 16  # then its connection is closed
JOINING = (0xD0, 0xD1)  # FETCH_STATE and BARRIER of daemon/control/cluster, which is a higher layer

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
            # 'dog vdi check' reads and repairs single replicas
            Op.READ_PEER, Op.CREATE_AND_WRITE_PEER, own.COMPARE, own.SETTLE,
            own.SCRUB, own.VOLUME_ORDER, own.VOLUMES_AWAY, own.VOLUME_HEADERS, own.DRIVER_REPLACE, own.DRIVER_STATUS,
            own.HEALTH, own.ACCESS, own.THIN, own.CHANGED_RANGES, own.VOLUME_SPACE, OPEN_VOLUME,
        ),
        Least.ADMINISTRATOR,
    ),
    **dict.fromkeys(
        (
            Op.WRITE_PEER, Op.REMOVE_PEER, Op.DECREF_PEER, Op.COMPLETE_RECOVERY,
            *JOINING, own.HELLO, own.FENCE, own.FENCE_ASK, own.FENCE_MARK, own.VOLUME_USERS,
            own.VOLUME_HEADERS_HERE, own.COPY_SHARD, own.INSPECT, own.FORWARD_CREATE, own.FORWARD_WRITE,
            own.FORWARD_REMOVE, own.FORWARD_DECREF, own.FORWARD_READ, own.DISCARD, own.LOW_WATER, own.REPAIR,
            own.CACHE_FLUSH, own.LEND, own.RECALL, own.PROBE, own.PROBE_BACK, own.START_REFUSED,
            own.RECOVERY_POINT, own.STRIP_STATE, own.STRIP_DECIDE, own.STRIP_WRITE, own.STRIP_HELLO, own.ATTACHMENTS,
            own.CENSUS,
        ),
        Least.NODE,
    ),
}  # fmt: skip


class Answering(Protocol):
    """A connection, as far as this module knows it."""

    @property
    def channel(self) -> Channel: ...
    def reply(self, request: Request, result: int) -> None:
        """Sends the response to ``request`` at the end of this pass."""


class Gate:
    """Checks the requests of one connection before they reach the handlers."""

    def __init__(
        self, identity: Identity, state: SheepState, inodes: Inodes, handle: Callable[[Any, Request], None]
    ) -> None:
        """:param handle: where permitted requests go, with the connection."""
        self._identity = identity
        self._handle = handle
        self._permitted = {opcode for opcode, least in LEAST.items() if _RANK[identity.role] >= least}
        self._client = ClientAccess(identity.volumes, state, inodes) if identity.role is Role.CLIENT else None
        self._told: set[int] = set()  # opcodes whose refusal has been logged
        self._refused = 0

    def wants(self, request: Request) -> bool:
        """Whether the header allows the request, so that its body is worth receiving."""
        return request.opcode in self._permitted and (self._client is None or not self._client.refusal(request))

    def handle(self, connection: Answering, request: Request) -> None:
        """Passes the request to its handler, or refuses it. Never raises."""
        if request.opcode not in self._permitted:
            self._refuse(connection, request)
        elif self._client is None:
            self._handle(connection, request)
        elif refusal := self._client.refusal(request):
            self._decided(connection, request, refusal)
        else:
            self._client.check(request, partial(self._decided, connection, request))

    def _decided(self, connection: Answering, request: Request, result: int) -> None:
        if result == Result.NOT_PERMITTED:
            self._refuse(connection, request)
        elif result:
            connection.reply(request, result)
        else:
            self._handle(connection, request)

    def _refuse(self, connection: Answering, request: Request) -> None:
        opcode, role, channel = request.opcode, self._identity.role, connection.channel
        if role is Role.STRANGER:  # the transport has logged it
            connection.reply(request, Result.VER_MISMATCH)  # tools of every release can report this code
            self._refused += 1
            # A sheep would pass the refusal on to its clients, but it retries after a broken connection.
            if LEAST.get(opcode) is Least.NODE or self._refused >= STRANGER_REQUESTS_MAX:
                channel.close()
            return
        if opcode not in self._told:
            self._told.add(opcode)
            what = f"op={op_name(opcode)} oid={request.oid:016x}"
            logger.warning("client=%s (%s) is refused %s", channel.remote, self._identity, what)
            audit(str(self._identity), channel.remote, what, "not permitted")
        if opcode not in LEAST and role is not Role.CLIENT:
            connection.reply(request, Result.INVALID_PARMS)  # as from a sheep that does not know it
        else:
            connection.reply(request, Result.NOT_PERMITTED)
