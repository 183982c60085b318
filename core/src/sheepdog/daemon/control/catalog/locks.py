"""Volume locks, in clusters formatted with ``-l``, and the coherence state of shared locks.

A lock belongs to the sheep that the client talked to. The name is looked up and the table changed under one
cluster-wide lock, so locking cannot fall between the two halves of a snapshot. The change is a transition of
``VdiState``, which all members apply in the same order.

A lock is released as soon as its sheep leaves the cluster. A sheep that only lost its session still has clients, and
names their locks when it rejoins. It gets them back in the event that makes it a member, and so before it serves those
clients, except for volumes that another sheep has locked meanwhile.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any

import anyio

from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.data.requests.decoding import sized
from sheepdog.daemon.interfaces import Spawn
from sheepdog.errors import ClusterError, InvalidParameters, ProtocolError, VdiLocked, VdiNotFound
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.inode import InodeHeader
from sheepdog.model.node import NodeId
from sheepdog.model.vdi_state import LockType, SharedState, VdiState
from sheepdog.wire.header import Request, Response
from sheepdog.wire.payloads import CheckpointRequest, CoherenceRequest, VdiRequest, unpack_names
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

LOCKED = "lock.taken"
RELEASED = "lock.released"
COHERENCE = "lock.coherence"
RETRY_S = 0.5  # between attempts to release a lock while the cluster cannot be told
MOVES_MAX = 64  # snapshots between a lock's volume and the one it went to


class Locks:
    """LOCK_VDI, RELEASE_VDI, INODE_COHERENCE, VDI_STATE_CHECKPOINT_CTL."""

    def __init__(self, vdis: Vdis, membership: Membership, spawn: Spawn) -> None:
        self._vdis = vdis
        self._membership = membership
        self._spawn = spawn
        self.outdated: dict[int, object] = {}
        """Shared volumes whose inode our clients must read again, whatever the table says (``Coherence``)."""
        self._given_up: set[int] = set()  # normal locks that no local client needs, and that could not be released
        membership.extra("abandoned", self._export, self._restore)
        membership.on_returned(self._returned)
        self._state = vdis.state
        self._sequencer = vdis.sequencer
        self._sequencer.register(LOCKED, self._apply_locked)
        self._sequencer.register(RELEASED, self._apply_released)
        self._sequencer.register(COHERENCE, self._apply_coherence)

    @property
    def enforced(self) -> bool:
        """The cluster was formatted with locks."""
        return bool(self._state.flags & ClusterFlag.USE_LOCK)

    async def lock_vdi(self, request: Request) -> Response:
        """LOCK_VDI: only a lookup where locks are not enforced."""
        wanted = VdiRequest.unpack(request.variant or b"")
        name, tag = unpack_names(request.body)
        vid, header, refused = await self._lock(name, tag, wanted.snapid, _lock_type(wanted.lock_type))
        reply = self._vdis.reply(vid, header)
        if refused is not None:
            reply.result = refused.result  # beside the number of the volume, as the original has it
        return reply

    async def lock(self, name: bytes) -> None:
        """See ``VdiControl.lock``. It also locks a volume that is being filled."""
        _, _, refused = await self._lock(name, b"", 0, LockType.NORMAL, incomplete=True)
        if refused is not None:
            raise refused

    async def keep(self, vid: int) -> None:
        """Checks that this sheep still has the volume's normal lock, or has regained it after rejoining.

        :raises VdiLocked: another sheep has it now, or had it since.
        """
        known = self._state.vdis.get(vid)
        if self.enforced and (known is None or known.owner != self._state.me.id):
            raise VdiLocked(f"the lock of vid={vid:x} was lost with the session, and another client has held it since")

    async def _lock(
        self, name: bytes, tag: bytes, snap_id: int, kind: LockType, *, incomplete: bool = False
    ) -> tuple[int, InodeHeader, VdiLocked | None]:
        if not self.enforced:
            return *await self._vdis.find(name, tag, snap_id, incomplete=incomplete), None
        if not incomplete:
            self._vdis.refuse_incomplete(name, tag, snap_id)
        async with self._sequencer.exclusive() as lock:
            vid, header = (await self._vdis.lookup(lock, name, tag, snap_id)).found()
            try:
                await lock.finish(LOCKED, vid=vid, type=int(kind))
            except VdiLocked as error:
                return vid, header, error
            self._given_up.discard(vid)
        return vid, header, None

    async def release_vdi(self, request: Request) -> Response:
        """RELEASE_VDI: always SUCCESS, as clients expect."""
        wanted = VdiRequest.unpack(request.variant or b"")
        kind = LockType.SHARED if wanted.lock_type == LockType.SHARED else LockType.NORMAL
        if self.enforced:
            await self._sequencer.submit(RELEASED, vid=wanted.base_vdi_id, type=int(kind))
        return Response()

    async def give_up(self, vid: int) -> None:
        """Releases this sheep's normal lock, now or as soon as the cluster can be reached."""
        if not self.enforced:
            return
        try:
            await self._release_own(vid)
        except ClusterError as error:
            logger.info("the lock of vid=%x will be released later: %s", vid, error)
            known = self._state.vdis.get(vid)
            if known is not None and not self._membership.admitted:
                # This sheep claims the locks in its table when it rejoins.
                self._state.vdis.put(known.release(self._state.me.id, LockType.NORMAL, own=True))
            if not self._given_up:
                self._spawn(self._release_later)
            self._given_up.add(vid)

    async def _release_own(self, vid: int) -> None:
        await self._sequencer.submit(RELEASED, vid=vid, type=int(LockType.NORMAL), own=True)

    async def _release_later(self) -> None:
        while self._given_up:
            await anyio.sleep(RETRY_S)
            await self._membership.reached(0)
            for vid in sorted(self._given_up):
                try:
                    await self._release_own(vid)
                except ClusterError:
                    break
                self._given_up.discard(vid)

    async def inode_coherence(self, request: Request) -> Response:
        """INODE_COHERENCE, from another sheep or a client of ours."""
        wanted = CoherenceRequest.unpack(request.variant or b"")
        await self.coherence(wanted.vid, validate=bool(wanted.validate))
        return Response()

    async def coherence(self, vid: int, *, validate: bool) -> None:
        """The clients of this sheep have read the inode again (``validate``), or are about to change its map.

        Returns when every member knows it. One that lagged would serve an outdated map, or change the map unannounced.

        :raises VdiNotFound: this sheep does not share the volume.
        """
        await self._sequencer.submit(COHERENCE, vid=vid, validate=validate)
        await self._vdis.barrier.confirm()

    async def checkpoint_ctl(self, request: Request) -> Response:
        """VDI_STATE_CHECKPOINT_CTL: the present state stands for any epoch that has begun."""
        wanted = CheckpointRequest.unpack(request.variant or b"")
        if not wanted.get:
            return Response()
        if wanted.tgt_epoch > self._state.epoch:
            return Response(Result.AGAIN)
        known = self._state.vdis.get(wanted.vid)
        if known is None:
            return Response(Result.NO_CHECKPOINT_ENTRY)
        return sized(request, known.pack())

    # ---- steps on every member

    async def _apply_locked(self, fields: Fields, sender: NodeId) -> None:
        known = self._known(fields)
        kind = _lock_type(messages.integer(fields, "type"))
        self._state.vdis.put(known.lock(sender, kind))
        if sender == self._state.me.id:
            self.outdated.pop(known.vid, None)
        logger.info("vid=%x is locked by node=%s (%s)", known.vid, sender.text, kind.name.lower())

    async def _apply_released(self, fields: Fields, sender: NodeId) -> None:
        kind = _lock_type(messages.integer(fields, "type"))
        vid, own = messages.integer(fields, "vid"), bool(messages.integer(fields, "own"))
        moved = self._vdis.steps.moved_locks
        for _ in range(MOVES_MAX):
            known = self._state.vdis.get(vid)
            if known is None:
                return
            released = known.release(sender, kind, own=own)
            if released is not known:
                self._state.vdis.put(released)
                logger.info("vid=%x is unlocked by node=%s (%s)", vid, sender.text, kind.name.lower())
                return
            if kind is not LockType.NORMAL or vid not in moved:
                logger.debug("vid=%x has no such lock", vid)
                return
            # The client did not notice a snapshot: its lock went to the working volume.
            vid = moved.pop(vid)

    async def _apply_coherence(self, fields: Fields, sender: NodeId) -> None:
        known = self._known(fields)
        validate = messages.integer(fields, "validate")
        if not validate and sender == self._state.me.id and known.participant(sender) is SharedState.INVALIDATED:
            self.outdated[known.vid] = object()  # becoming the modifier does not bring us the changes of others
        self._state.vdis.put(known.validate(sender) if validate else known.invalidate_others(sender))

    # ---- membership

    def _returned(self, node: NodeId, known: Sequence[VdiState]) -> None:
        """Restores the locks that a rejoining node claims. It runs on every member."""
        vdis, moved = self._state.vdis, self._vdis.steps.moved_locks
        locks = []
        for state in known:
            vid = state.vid
            for _ in range(MOVES_MAX):
                if state.owner != node or vid in vdis.abandoned or vid not in moved:
                    break
                vid = moved[vid]  # a snapshot was taken meanwhile
            locks.append((vid, state))
        vdis.return_node(node, locks)

    def _export(self) -> list[list[Any]]:
        return [[vid, node.pack()] for vid, node in sorted(self._state.vdis.abandoned.items())]

    def _restore(self, value: Any) -> None:
        abandoned = {}
        for entry in value or ():
            if not isinstance(entry, list) or len(entry) != 2 or not isinstance(entry[1], bytes):
                raise ProtocolError("an abandoned lock is malformed")
            abandoned[int(entry[0])] = NodeId.unpack(entry[1])
        self._state.vdis.abandoned = abandoned

    def _known(self, fields: Fields) -> VdiState:
        vid = messages.integer(fields, "vid")
        known = self._state.vdis.get(vid)
        if known is None:
            raise VdiNotFound(f"no vdi vid={vid:x}")
        return known


def _lock_type(number: int) -> LockType:
    try:
        return LockType(number)
    except ValueError:
        raise InvalidParameters(f"no lock type {number}") from None
