"""The sheep's reports on itself and the cluster, and the maintenance of single objects.

No response is longer than the request allows. If it does not fit, the result is BUFFER_SMALL, and dog asks again with a
larger size. Requests that need only memory are answered at once. Those that touch disks run on worker threads.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass, replace

import cbor2
from anyio.lowlevel import checkpoint

from sheepdog.contracts.services import Clock
from sheepdog.contracts.store import REPLICA, ObjectStore, ShardKey
from sheepdog.daemon.config import LOGGING_LEVELS
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.data.requests.decoding import sized
from sheepdog.daemon.interfaces import Backend
from sheepdog.daemon.repair.scrub.repair import Repairs
from sheepdog.daemon.state import SheepState
from sheepdog.errors import InvalidParameters, ObjectNotFound
from sheepdog.model.clusterinfo import ClusterFlag, ClusterInfo, ClusterStatus, cluster_info_bytes, mode_flag
from sheepdog.model.epochs import EpochLogEntry, EpochRecord, epoch_entry_bytes, pack_epoch_log
from sheepdog.model.ids import always_replicated, vid_of
from sheepdog.model.limits import VDI_BITMAP_BYTES
from sheepdog.model.node import pack_nodes
from sheepdog.model.ordering import in_order
from sheepdog.model.vdi_state import VDI_STATE_BYTES, pack_vdi_states
from sheepdog.toolkit.held import digest
from sheepdog.wire.extensions import OBJECT_PAGE, WITHOUT_ZEROS
from sheepdog.wire.header import Request, Response
from sheepdog.wire.payloads import (
    STORE_LIST_BYTES,
    THROTTLE_BYTES,
    ClusterDefaultResponse,
    ClusterRequest,
    ForwRequest,
    HashResponse,
    NodeResponse,
    RecoveryState,
    Stat,
    Throttle,
    pack_i32,
    pack_oids,
    pack_store_list,
    unpack_i32,
    unpack_oids,
)
from sheepdog.wire.results import Result

EPOCHS_BYTES_MAX = 64 << 20  # of one STAT_CLUSTER answer, whatever room is announced
_STATUS_RESULT = {
    ClusterStatus.OK: Result.SUCCESS,
    ClusterStatus.SHUTDOWN: Result.SHUTDOWN,
    ClusterStatus.KILLED: Result.SYSTEM_ERROR,
}


@dataclass(eq=False, repr=False)
class Info:
    """The handlers of all queries, and of GET_HASH, REPAIR_REPLICA and similar requests."""

    _state: SheepState
    _membership: Membership
    _backend: Backend
    _clock: Clock
    _repairs: Repairs | None

    # ---- the cluster

    def cluster_default(self, request: Request) -> Response:
        state = self._state
        return Response(variant=ClusterDefaultResponse(state.copies, state.copy_policy, state.block_size_shift).pack())

    def node_list(self, request: Request) -> Response:
        nodes = self._state.ring.nodes
        return sized(request, pack_nodes(nodes, self._state.mode), NodeResponse(nr_nodes=len(nodes)).pack())

    def cluster_info(self, request: Request) -> Response:
        state = self._state
        if request.data_length < cluster_info_bytes(state.mode):
            return Response(Result.BUFFER_SMALL)
        flags = state.flags
        if not state.ctime:  # 'dog cluster format' asks every sheep how it was started, and they may differ until then
            flags &= ~ClusterFlag.AUTO_VNODES
            flags |= ClusterFlag.AUTO_VNODES if self._membership.auto_vnodes else ClusterFlag(0)
        return Response(
            body=ClusterInfo(
                disable_recovery=state.recovery_disabled,
                epoch=state.epoch,
                ctime=state.ctime,
                flags=flags | mode_flag(state.mode),  # it decides how long the records are
                copies=state.copies,
                copy_policy=state.copy_policy,
                status=state.status,
                block_size_shift=state.block_size_shift,
                default_store=state.store_name,
                nodes=self._membership.epoch_nodes,
            ).pack()
        )

    async def driver_status(self, request: Request) -> Response:
        """DRIVER_STATUS: the session with the cluster driver, and the members as this sheep sees them, oldest first."""
        status = await self._membership.driver_status(self._clock.monotonic)
        status["members"] = [member.node.id.text for member in self._membership.members()]
        return sized(request, cbor2.dumps(status))

    async def stat_cluster(self, request: Request) -> Response:
        """STAT_CLUSTER: the newest epochs, as many as fit; the result is the status of the cluster."""
        state = self._state
        slots = ClusterRequest.unpack(request.variant or b"").nodes_nr
        room = min(request.data_length, EPOCHS_BYTES_MAX) // epoch_entry_bytes(slots, state.mode)
        wanted = list(range(state.epoch, max(0, state.epoch - room), -1))
        entries: list[EpochLogEntry] = []
        for epoch in wanted:
            record: EpochRecord | None = EpochRecord((), 0)
            if slots:
                record = await self._membership.log.read(epoch)
                if record is None:
                    await self._membership.complete_epochs()
                    record = await self._membership.log.read(epoch)
                if record is None:
                    break  # no member has this epoch any more
                if len(record.nodes) > slots:
                    return Response(Result.BUFFER_SMALL, body=pack_epoch_log(entries, slots, state.mode))
            assert record is not None
            entry = EpochLogEntry(record.time, epoch, record.nodes)
            if not entries:
                entry = replace(
                    entry,
                    ctime=state.ctime,
                    disable_recovery=state.recovery_disabled,
                    copies=state.copies,
                    copy_policy=state.copy_policy,
                    flags=state.flags,
                    store=state.store_name,
                )
            entries.append(entry)
        result = _STATUS_RESULT.get(state.status)
        if state.status is ClusterStatus.OK and not state.serving:
            result = Result.WAIT_FOR_JOIN  # the others may have expelled this sheep, so it serves no I/O
        if result is None:
            result = Result.WAIT_FOR_JOIN if state.formatted else Result.WAIT_FOR_FORMAT
        return Response(result, body=pack_epoch_log(entries, slots, state.mode))

    async def get_epoch(self, request: Request) -> Response:
        """GET_EPOCH: one log entry of this sheep."""
        record = await self._membership.log.read(request.tgt_epoch) if request.tgt_epoch else None
        if record is None:
            return Response(Result.NO_TAG)
        return sized(request, record.pack(self._state.mode))

    # ---- volumes

    def read_vdis(self, request: Request) -> Response:
        if request.data_length != VDI_BITMAP_BYTES:
            return Response(Result.INVALID_PARMS)
        state = self._state
        if state.has_served and not state.serving:  # the client's next reads would hang until this sheep rejoins
            return Response(Result.WAIT_FOR_JOIN)
        return Response(body=state.vdis.in_use.pack())

    def read_del_vdis(self, request: Request) -> Response:
        if request.data_length != VDI_BITMAP_BYTES:
            return Response(Result.INVALID_PARMS)
        return Response(body=self._state.vdis.deleted.pack())

    def vdi_copies(self, request: Request) -> Response:
        """GET_VDI_COPIES: the states of all volumes."""
        if len(self._state.vdis) * VDI_STATE_BYTES > request.data_length:
            return Response(Result.BUFFER_SMALL)
        return Response(body=pack_vdi_states(self._state.vdis.states()))

    # ---- this sheep

    async def stat_sheep(self, request: Request) -> Response:
        """STAT_SHEEP: bytes of storage in all and free. The space that the sheep reserves for itself counts as free."""
        if self._backend.store is None:
            return Response(variant=NodeResponse().pack())
        reserved = self._backend.storedir.reserved_bytes
        usage, own = await self._backend.use(lambda store: (store.usage(), sum(map(reserved, store.weights()))))
        free = usage.free_bytes + own
        return Response(variant=NodeResponse(store_size=usage.used_bytes + free, store_free=free).pack())

    def store_list(self, request: Request) -> Response:
        body = pack_store_list(self._backend.store_names)
        return Response(body=body.ljust(STORE_LIST_BYTES, b"\0")[: request.data_length])

    def stat_recovery(self, request: Request) -> Response:
        now = self._backend.recovery.status()
        return sized(request, RecoveryState(int(now.in_recovery), now.phase, now.finished, now.total).pack())

    def stat(self, request: Request) -> Response:
        return sized(request, Stat(*self._backend.stats.counters()).pack())

    def get_log_level(self, request: Request) -> Response:
        """GET_LOGLEVEL: that of the root logger, which is the one in force."""
        level = logging.getLogger().level
        number = next((at for at, one in enumerate(LOGGING_LEVELS) if one <= level), len(LOGGING_LEVELS) - 1)
        return sized(request, pack_i32(number))

    def set_log_level(self, request: Request) -> Response:
        level = unpack_i32(request.body)
        if not 0 <= level < len(LOGGING_LEVELS):
            raise InvalidParameters(f"no log level {level}")
        logging.getLogger().setLevel(LOGGING_LEVELS[level])
        return Response()

    def get_throttle(self, request: Request) -> Response:
        """GET_RECOVERY."""
        count, interval_ms, on = self._backend.recovery.throttle()
        return sized(request, Throttle(count, interval_ms, int(on)).pack())

    def set_throttle(self, request: Request) -> Response:
        """SET_RECOVERY."""
        if len(request.body) < THROTTLE_BYTES:
            raise InvalidParameters(f"a throttle has {THROTTLE_BYTES} bytes, not {len(request.body)}")
        wanted = Throttle.unpack(request.body)
        # dog leaves the flag 0 and means the numbers: both 0 is off.
        on = wanted.max_exec_count > 0 and wanted.interval_ms > 0
        self._backend.recovery.set_throttle(wanted.max_exec_count, wanted.interval_ms, on)
        return Response()

    def get_vnodes(self, request: Request) -> Response:
        return sized(request, pack_i32(self._state.me.vnodes))

    def success(self, request: Request) -> Response:
        """Operations that have nothing to do any more."""
        return Response()

    # ---- objects of this sheep

    async def object_list(self, request: Request) -> Response:
        """GET_OBJ_LIST: oids held here, live and stale, ascending."""
        if self._backend.store is None:
            return Response()
        first, paged, _ = OBJECT_PAGE.unpack_from((request.variant or b"").ljust(OBJECT_PAGE.size, b"\0"))
        room = request.data_length // 8
        lacking = self._backend.recovery.lacking

        def answer(store: ObjectStore) -> Response:
            oids = _all_oids(store)
            if not paged:
                if len(oids) > room:
                    return Response(Result.BUFFER_SMALL)
                return Response(body=pack_oids(oids), variant=OBJECT_PAGE.pack(0, False, lacking))
            start = bisect_left(oids, first)
            end = start + room
            left = end < len(oids)
            page = OBJECT_PAGE.pack(oids[end] if left else 0, left, lacking)
            return Response(body=pack_oids(oids[start:end]), variant=page)

        return await self._backend.use(answer)

    async def exist(self, request: Request) -> Response:
        missing = await self._missing([request.oid])
        return Response(Result.NO_OBJ if missing else Result.SUCCESS)

    async def oids_exist(self, request: Request) -> Response:
        """OIDS_EXIST: those of the listed objects that this sheep does not hold."""
        body, missing, step = memoryview(request.body), bytearray(), 64 * 1024
        for at in range(0, len(body), step):
            missing += pack_oids(await self._missing(unpack_oids(body[at : at + step])))
            await checkpoint()
        return Response(Result.NO_OBJ if missing else Result.SUCCESS, body=missing)

    async def _missing(self, oids: list[int]) -> list[int]:
        if self._backend.store is None:
            return oids
        return await self._backend.use(lambda store: [oid for oid in oids if self._key(store, oid) is None])

    def _key(self, store: ObjectStore, oid: int) -> ShardKey | None:
        """The shard of ``oid`` that is stored here; on a worker thread."""
        for index in self._indexes(oid):
            if store.exists(ShardKey(oid, index)):
                return ShardKey(oid, index)
        return None

    def _indexes(self, oid: int) -> Iterable[int]:
        known = self._state.vdis.scheme_of(vid_of(oid))
        copies, policy = known[:2] if known is not None else (self._state.copies, self._state.copy_policy)
        if always_replicated(oid) or not policy:
            return (REPLICA,)
        return range(copies)

    async def get_hash(self, request: Request) -> Response:
        """GET_HASH: SHA-1 of the live shard held here, or of the stale version of an epoch.

        With the flag ``WITHOUT_ZEROS``, it is the digest of a live replica's content without its zeros.
        """
        if self._backend.store is None:
            return Response(Result.NO_OBJ)
        oid, epoch = request.oid, request.tgt_epoch
        cache = self._state.vdis.readonly(vid_of(oid)) and not always_replicated(oid)
        without_zeros = bool(request.flags & WITHOUT_ZEROS)

        def work(store: ObjectStore) -> bytes:
            if without_zeros:
                return digest(store, ShardKey(oid), without_zeros=True)
            key = self._key(store, oid)
            if key is not None:
                return store.digest(key, cache=cache)
            for index in self._indexes(oid):
                try:
                    return store.digest(ShardKey(oid, index), epoch=epoch)
                except ObjectNotFound:
                    continue
            raise ObjectNotFound(f"oid={oid:016x} is not here, nor its version of epoch={epoch}")

        await self._backend.changes_ended(ShardKey(oid))
        return Response(variant=HashResponse(await self._backend.use(work), without_zeros).pack())

    async def repair_replica(self, request: Request) -> Response:
        """REPAIR_REPLICA: replaces the local replica with the majority's version.

        The node that the request names as source is not asked: what the client saw may be out of date (see ``repair``).
        """
        oid = ForwRequest.unpack(request.variant or b"").oid
        if self._repairs is None or self._backend.store is None:
            return Response(Result.NO_OBJ)
        return await self._repairs.repair(oid)


def _all_oids(store: ObjectStore) -> list[int]:
    oids = {key.oid for key in store.keys()}  # noqa: SIM118  a store is no mapping
    oids.update(key.oid for key, _ in store.stale_keys())
    return list(in_order(oids))
