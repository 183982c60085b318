"""Gives read-only vids another redundancy in place (docs/internals/recovery.md#changing-the-redundancy).

An object has the redundancy of the vid in its id, so block maps, references and open volumes are not touched. The
members first stage the new shards beside the old ones (``recovery.transfer.staging``). One broadcast then changes the
volume table and starts an epoch, provided that the epoch of the staging still stands. Recovery marks the old shards
stale, and removes them when the epoch is clean.

The number of that epoch is the *revision* of the vid. After a total outage the highest revision wins.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from itertools import count

import anyio

from sheepdog.daemon.control.catalog.deleted_inode import leave_header
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.catalog.vdi_steps import CHANGED, SWITCH
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.data.requests.member_commands import ask_member
from sheepdog.daemon.interfaces import Backend, PeerCaller
from sheepdog.daemon.repair.recovery.transfer.staging import Staging
from sheepdog.daemon.vdi_table import VdiTable
from sheepdog.errors import RequestError
from sheepdog.model.anchors import RECORD_END, with_record
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.ids import inode_oid
from sheepdog.model.inode import COPY_POLICY_OFFSET, InodeHeader
from sheepdog.model.node import NodeId
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.reshaping import Pass, replicas_between
from sheepdog.wire import commands
from sheepdog.wire.results import Result

POLL_S = 0.1
VIDS_MAX = 4000  # in one broadcast

Report = Callable[[int, int], None]  # objects done, of how many; it raises if the work is no longer wanted


class SchemeSwitch:
    """The leader's side, and the step on every member."""

    def __init__(self, vdis: Vdis, staging: Staging | None, backend: Backend, peers: PeerCaller) -> None:
        """:param staging: ``None`` on a gateway."""
        self._vdis = vdis
        self._state = vdis.state
        self._staging = staging
        self._backend = backend
        self._peers = peers
        self._turn = anyio.Lock()  # each switch starts an epoch, which would void the passes of another one
        self._passes = count()
        self._recorded: dict[int, int] = {}  # vid -> the revision that its inode is known to have
        vdis.sequencer.register(SWITCH, self._apply)

    def retain(self, tokens: Collection[str]) -> None:
        """Keeps the staged shards of these moves, and removes those of all others."""
        if self._staging is not None and self._staging.retain(frozenset(tokens)) and self._state.serving:
            self._backend.recovery.membership_changed(self._state.ring, False)

    async def step(self, token: str, vids: Collection[int], wanted: CopyPolicy, report: Report) -> bool:
        """Brings some of the vids closer to that redundancy. Returns False if all have it, and recovery has finished.

        :raises SheepdogError: that is not possible now.
        """
        table = self._state.vdis
        await self._record(vids)
        others = sorted(vid for vid in vids if vid not in table.spent and _redundancy(table, vid) != wanted)
        coded = [vid for vid in others if wanted.policy and _redundancy(table, vid).policy]
        between = replicas_between((_redundancy(table, vid) for vid in coded), wanted)
        async with self._turn:
            for some, target in ((coded, between), (sorted(set(others) - set(coded)), wanted)):
                for start in range(0, max(len(some), 1), VIDS_MAX):  # an empty pass waits for recovery
                    if await self._switch(token, some[start : start + VIDS_MAX], target, report):
                        return True
        return False

    async def undo_raise(self, token: str, vids: Collection[int], wanted: CopyPolicy) -> None:
        """Gives the vids fewer replicas at once, if recovery has not yet made those that the move has added.

        This needs neither space nor a clean epoch, which that recovery may never reach on a full cluster.
        """
        state, clean_epoch = self._state, self._backend.recovery.clean_epoch
        known = filter(None, map(state.vdis.get, sorted(vids)))
        raised = [one for one in known if one.revision > clean_epoch and not one.copy_policy]
        lowered = [one.vid for one in raised if one.copies > wanted.copies]
        for start in range(0, len(lowered), VIDS_MAX):
            async with self._vdis.sequencer.exclusive() as lock:
                some = lowered[start : start + VIDS_MAX]
                await lock.change(SWITCH, token=token, epoch=state.epoch, copies=wanted.copies, policy=0, vids=some)
                await self._vdis.barrier.wait()

    async def _switch(self, token: str, vids: Sequence[int], target: CopyPolicy, report: Report) -> bool:
        """Returns False if these are only deleted vids that have no objects left."""
        state = self._state
        order = {"token": token, "epoch": state.epoch, "copies": target.copies, "policy": target.policy, "vids": vids}
        order |= {"unit_shift": target.unit_shift} if target.unit_shift else {}
        nodes = [node.id for node in state.ring.with_disks]
        await self._pass(nodes, order, Pass.PRIMARIES, report)
        checked = await self._pass(nodes, order, Pass.ALL, lambda _, total: report(total, total))
        if not any(answer["found"] for answer in checked) and all(vid in state.vdis.deleted for vid in vids):
            return False
        async with self._vdis.sequencer.exclusive() as lock:
            last = await self._pass(nodes, order, Pass.ATTRIBUTES, lambda _, total: report(total, total))
            if [answer["calm"] for answer in last] != [answer["calm"] for answer in checked]:
                raise RequestError("the cluster is recovering", result=Result.NODE_IN_RECOVERY)
            stored = {vid for answer in last for vid in answer["found"]}
            order["vids"] = [vid for vid in vids if vid in stored or vid not in state.vdis.deleted]
            await lock.change(SWITCH, **order)
            await self._vdis.barrier.wait()
        return True

    async def _pass(self, nodes: Sequence[NodeId], order: Fields, kind: Pass, report: Report) -> list[Fields]:
        """Returns the last answer of each node, when all have finished."""
        command = commands.Stage(**order, pass_kind=int(kind), number=f"{self._state.me.id.text} {next(self._passes)}")
        while True:
            answers = [await self._ask(node, command) for node in nodes]
            shares = max(min(len(nodes), self._width(order["vids"])), 1)
            report(sum(one["done"] for one in answers) // shares, sum(one["total"] for one in answers) // shares)
            if all(answer["finished"] for answer in answers):
                return answers
            await anyio.sleep(POLL_S)

    def _width(self, vids: Sequence[int]) -> int:
        """How many members count each object."""
        return next((known.copies for known in map(self._state.vdis.get, vids) if known is not None), 1)

    async def _ask(self, node: NodeId, command: commands.Stage) -> Fields:
        if node == self._state.me.id and self._staging is not None:
            return await self._staging.stage(command)
        return await ask_member(self._peers, node, command)

    async def _apply(self, fields: Fields, sender: NodeId) -> None:
        state, copies, policy = self._state, messages.integer(fields, "copies"), messages.integer(fields, "policy")
        if state.status is not ClusterStatus.OK or messages.integer(fields, "epoch") != state.epoch:
            raise RequestError("the members are changing", result=Result.AGAIN)
        vids, revision = messages.sequence(fields, "vids"), state.epoch + 1
        unit_shift = messages.integer(fields, "unit_shift", 0)

        def switch() -> None:
            for known in filter(None, map(state.vdis.get, vids)):
                switched = replace(known, copies=copies, copy_policy=policy, unit_shift=unit_shift, revision=revision)
                state.vdis.put(switched)
            if self._staging is not None:
                self._staging.switched(messages.text(fields, "token"))

        replicated = (one for one in filter(None, map(state.vdis.get, vids)) if not (one.copy_policy or policy))
        lowered = {one.vid: copies for one in replicated if copies < one.copies}
        await self._vdis.membership.begin_epoch(switch)
        if lowered:
            await self._backend.recovery.note_lowered(lowered)
        # The switch is durable before this member can learn that the old shards may go.
        self._vdis.settings.record()
        await self._vdis.settings.ensure_stored()

    async def record_all(self) -> None:
        """Completes the records of moves that ended right after a switch, for example by a deletion.

        :raises SheepdogError: an inode cannot be read or written now.
        """
        await self._record([known.vid for known in self._state.vdis.states() if known.revision])

    async def _record(self, vids: Collection[int]) -> None:
        """Writes the table's redundancy into the inodes."""
        state, objects = self._state, self._vdis.objects
        for vid in vids:
            known = state.vdis.get(vid)
            if known is None or known.revision == self._recorded.get(vid, 0):
                continue
            if await self._outdated(vid) is not None:  # usually it is not, and then no lock is needed
                async with self._vdis.sequencer.exclusive() as lock:
                    if (found := await self._outdated(vid)) is not None:
                        header, record, data = found
                        if header.is_deleted and not header.vdi_size:
                            await leave_header(objects, vid, header, record)
                        else:
                            await objects.write(inode_oid(vid), COPY_POLICY_OFFSET, data)
                        await lock.finish(CHANGED, vid=vid)
            self._recorded[vid] = known.revision

    async def _outdated(self, vid: int) -> tuple[InodeHeader, bytes, bytes] | None:
        """The header, its anchor record and the bytes to write, unless the inode has them already."""
        stored = bytes(await self._vdis.objects.read(inode_oid(vid), 0, RECORD_END))
        if vid in self._state.vdis.spent:
            return None
        copies, policy, *_ = self._state.vdis.schemes[vid]
        header = replace(InodeHeader.unpack(stored), nr_copies=copies, copy_policy=policy)
        fields, record = header.pack()[COPY_POLICY_OFFSET : COPY_POLICY_OFFSET + 3], self._state.anchor_record(vid)
        data = with_record(fields + stored[COPY_POLICY_OFFSET + 3 :], COPY_POLICY_OFFSET, record)
        return None if data == stored[COPY_POLICY_OFFSET:] else (header, record, bytes(data))


def _redundancy(table: VdiTable, vid: int) -> CopyPolicy:
    copies, policy, _, unit_shift = table.schemes[vid]
    return CopyPolicy(copies, policy, unit_shift)
