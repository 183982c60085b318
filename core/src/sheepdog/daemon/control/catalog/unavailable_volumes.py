"""Reports volumes whose inode cannot be read.

All replicas of an inode may be absent, briefly or for good. The volume table still has the name, so the volume is
listed, its name stays reserved, and an operator can delete it.

The volume is *unavailable* while a sheep or a disk that may have its inode is absent, and *lost* otherwise.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from itertools import islice, takewhile
from struct import iter_unpack

import cbor2

from sheepdog.daemon.control.cluster.absentees import Absentees
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.data.requests.decoding import sized
from sheepdog.daemon.state import SheepState
from sheepdog.errors import InvalidParameters, SheepdogError
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.hashing import vdi_hash
from sheepdog.model.health import AbsentVdi
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import InodeHeader
from sheepdog.model.ring import Ring
from sheepdog.model.vdi_lookup import LookupOutcome, LookupResult, lookup
from sheepdog.model.vdi_state import VdiState
from sheepdog.wire.header import Request, Response
from sheepdog.wire.results import Result

EPOCHS_MAX = 256  # that are looked through for absent replica nodes, the newest first
VIDS_MAX = 1024  # in one request
ABSENT_MAX = 12  # in one answer


def presumed(known: VdiState) -> InodeHeader:
    """What the table knows of an inode: everything but the size, the times and the tag."""
    return InodeHeader(
        name=known.name,
        snap_ctime=int(known.snapshot),
        copy_policy=known.copy_policy,
        nr_copies=known.copies,
        block_size_shift=known.block_size_shift,
        snap_id=known.snap_id,
        vdi_id=known.vid,
        parent_vdi_id=known.parent_vid,
    )


async def find_volume(
    state: SheepState,
    read: Callable[[int], Awaitable[InodeHeader]],
    name: bytes,
    tag: bytes,
    snap_id: int,
    known: Mapping[int, InodeHeader],
) -> LookupResult:
    """Looks up a name, even if its volume is unreadable.

    :param read: the header of a volume.
    :param known: headers that need not be read, as far as a search looks at them.
    :raises SheepdogError: a volume that may be the one cannot be read.
    """
    vdis = state.vdis
    unread: dict[int, SheepdogError] = {}  # of this name

    async def header(vid: int) -> InodeHeader:
        try:
            found = await read(vid)
        except SheepdogError as error:
            known = vdis.get(vid)
            if error.result not in (Result.NO_OBJ, Result.EIO) or known is None or not (known.name or known.snap_id):
                raise
            if known.name == name:
                unread[vid] = error
            return presumed(known)
        vdis.learn(vid, found)
        return found

    async def search(strays: Sequence[int]) -> LookupResult:
        steps = lookup(name, tag, snap_id, in_use=vdis.in_use, deleted=vdis.deleted, recycle=recycle, strays=strays)
        try:
            vid = next(steps)
            while True:
                at_hand = known.get(vid)
                vid = steps.send(await header(vid) if at_hand is None else at_hand)
        except StopIteration as stop:
            found: LookupResult = stop.value
            return found

    recycle, strays = bool(state.flags & ClusterFlag.RECYCLE_VID), vdis.strays.get(name, ())
    result = await search(strays)
    doubtful = result.outcome is not LookupOutcome.FOUND or vdis.first_free(result.free) != result.free
    if doubtful and result.free and not recycle and state.thin:
        # If the cluster has lost its record of spent vids, the run of this name has gaps.
        run = range(vdi_hash(name) or 1, result.free)
        if beyond := {one.vid for one in vdis.named(name) if one.vid not in run}.difference(strays):
            result = await search((*strays, *sorted(beyond)))
            result = replace(result, free=vdis.first_free(result.free) or vdis.first_free(1) or 0)
    if result.outcome is LookupOutcome.FOUND:
        return replace(result, unreadable=unread.get(result.vid))
    if tag and unread:
        raise next(iter(unread.values()))  # only its inode knows the tag of a snapshot
    return result


class Absence:
    """Reports on volumes whose inode a client could not read."""

    def __init__(self, state: SheepState, membership: Membership, absentees: Absentees) -> None:
        self._absentees = absentees
        self._state = state
        self._membership = membership

    async def volumes_away(self, request: Request) -> Response:
        """VOLUMES_AWAY: ``volumes``, a list of maps with the fields of ``AbsentVdi``, for those that are asked for.

        ``name`` is empty when the volume was deleted, by all that is known. If no vid is asked for,
        ``absent`` has the fields of each ``Absentee`` that may have the request's object, or any object if that is 0.
        """
        if len(request.body) % 4:
            raise InvalidParameters(f"{len(request.body)} bytes are not a valid list of vids")
        # Behind the list is room for the answer.
        vids = list(islice(takewhile(bool, (vid for (vid,) in iter_unpack("<I", request.body))), VIDS_MAX + 1))
        if len(vids) > VIDS_MAX:
            raise InvalidParameters(f"at most {VIDS_MAX} vids can be asked for at once")
        if not vids:
            absent = await self._absentees.of([request.oid] if request.oid else ())
            return sized(request, cbor2.dumps({"volumes": [], "absent": absent[:ABSENT_MAX]}))
        volumes = await self.away(vids)
        return sized(request, cbor2.dumps({"volumes": [volume._asdict() for volume in volumes]}))

    async def away(self, vids: Sequence[int]) -> list[AbsentVdi]:
        """The reports on those of the volumes that are in this sheep's table."""
        volumes = []
        rings: list[Ring] = []
        for vid in vids:
            known = self._state.vdis.get(vid)
            if known is None or not (known.name or known.snap_id):
                continue
            rings = rings or await self._rings()
            away = self._away(vid, rings) or tuple(map(str, await self._absentees.of([inode_oid(vid)])))
            volumes.append(
                AbsentVdi(
                    vid=vid,
                    name=known.name,
                    snapshot=known.snapshot,
                    snap_id=known.snap_id,
                    copies=known.copies,
                    policy=known.copy_policy,
                    shift=known.block_size_shift,
                    state="unavailable" if away else "lost",
                    away=away,
                )
            )
        return volumes

    async def _rings(self) -> list[Ring]:
        epoch = self._state.epoch
        found = [await self._membership.epoch_ring(older) for older in range(epoch, max(epoch - EPOCHS_MAX, 0), -1)]
        return [ring for ring in found if ring is not None]

    def _away(self, vid: int, rings: Sequence[Ring]) -> tuple[str, ...]:
        """The absent replica nodes of the inode in the newest epoch that had any."""
        copies = (self._state.vdis.scheme_of(vid) or (0,))[0] or self._state.copies
        present = {node.id for node in self._state.members}
        for ring in rings:
            replica_nodes = self._state.vdis.placing.nodes_of(ring, inode_oid(vid), copies)
            away = tuple(node.id.text for node in replica_nodes if node.id not in present)
            if away:
                return away
        return ()
