"""This sheep's own record of the cluster: the config file and the log of epochs.

Epochs that began while this sheep was not there are asked from other members. The times of epochs are made equal on all
members (``stamp``), so that every sheep reports the same history.

Two epochs can have the same number: one that an outage cut off before the other hosts had logged it, and the one in
which those hosts continued. The metadata tells which one counts (``MetadataPort.supersedes``), or else the time.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from sheepdog.contracts.cluster import PAYLOAD_BYTES_MAX
from sheepdog.daemon.control.cluster.messages import Greeting
from sheepdog.daemon.data.requests.retries import RETRYABLE
from sheepdog.daemon.interfaces import Backend, PeerCaller
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ProtocolError, TransportError
from sheepdog.model.clusterinfo import ClusterFlag, ClusterStatus, DiskConfig
from sheepdog.model.disk_classes import NO_CLASSES, ClassMap
from sheepdog.model.epochs import EpochRecord, epoch_after
from sheepdog.model.node import Node, NodeId, VnodeMode
from sheepdog.model.ring import Ring
from sheepdog.wire.header import Request
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

RECORD_BYTES_MAX = max(mode.nodes_max * mode.record_bytes for mode in VnodeMode) + 8 + PAYLOAD_BYTES_MAX
STAMPED_EPOCHS = 4  # how many of the newest epochs the oldest member states the time of


def _ids(nodes: Sequence[Node]) -> set[NodeId]:
    return {node.id for node in nodes}


class EpochLog:
    """Config and epochs of one sheep. Everything is on disk when a method returns."""

    def __init__(self, state: SheepState, backend: Backend, peers: PeerCaller) -> None:
        self.own_ctime = 0  # of the cluster that this sheep's disks belong to, 0 for none
        self.own_epoch = 0  # the newest epoch that this sheep took part in
        self.clean = False  # the last run ended in an orderly shutdown
        self._doubtful = 0  # logged epochs up to this one may be of a history that a forced recovery cut off
        self._agreed: dict[int, set[NodeId]] = {}  # the members of an epoch on which another log may differ
        self._times: dict[int, int] = {}
        self._state = state
        self._backend = backend
        self._peers = peers

    async def load_config(self) -> bool:
        """Loads the configuration of the disks' cluster into the state, and returns whether there is one."""
        config, state = await self._backend.executor.run(self._backend.storedir.read_config), self._state
        if config is None or not config.ctime:
            return False
        self.own_ctime, self.clean = config.ctime, config.shutdown
        state.ctime, state.flags = config.ctime, config.flags
        state.copies, state.copy_policy = config.copies, config.copy_policy
        state.block_size_shift, state.store_name = config.block_size_shift, config.default_store
        return True

    async def load_newest(self) -> tuple[int, tuple[Node, ...], ClassMap]:
        """The newest epoch of this sheep, its members and its disk classes; 0 without any."""
        storedir = self._backend.storedir

        def read() -> tuple[int, EpochRecord | None]:
            for epoch in reversed(storedir.epochs()):
                record = storedir.read_epoch(epoch)
                if record is not None:
                    return epoch, record
            return 0, None

        epoch, record = await self._backend.executor.run(read)
        self.own_epoch = epoch
        if record is None:
            return 0, (), NO_CLASSES
        self._times[epoch] = record.time
        return epoch, record.nodes, record.classes

    async def last_with_disks(self) -> tuple[int, Node | None]:
        """``own_epoch`` and this sheep's record there, or the last ones before it began to run without its disks."""
        storedir, me, newest = self._backend.storedir, self._state.me.id, self.own_epoch

        def find() -> tuple[int, Node | None]:
            for epoch in range(newest, 0, -1):
                record = storedir.read_epoch(epoch)
                own = None if record is None else next((node for node in record.nodes if node.id == me), None)
                if not (epoch < newest if own is None else own.lacks_disks):
                    return epoch, own
            return min(newest, 1), None

        return await self._backend.executor.run(find)

    async def write_config(self, *, clean: bool = False) -> None:
        """Writes the state's configuration to the config file.

        :param clean: this is a clean shutdown.
        """
        state, storedir = self._state, self._backend.storedir
        space = state.me.space

        def write() -> None:
            old = storedir.read_config()
            storedir.write_config(
                DiskConfig(
                    ctime=state.ctime,
                    flags=state.flags,
                    copies=state.copies,
                    default_store=state.store_name,
                    shutdown=clean,
                    copy_policy=state.copy_policy,
                    block_size_shift=state.block_size_shift,
                    space=space or (old.space if old is not None else 0),
                )
            )

        await self._backend.executor.run(write)
        self.own_ctime = state.ctime
        await self._backend.convert()  # the sheep may just have learned that its cluster is thin

    async def become_thin(self) -> None:
        """Makes the cluster thin, which is permanent."""
        state = self._state
        if not state.thin:
            state.flags |= ClusterFlag.THIN
            if state.status is ClusterStatus.OK:  # otherwise the config is written when the sheep begins to serve
                await self.write_config()

    async def read(self, epoch: int) -> EpochRecord | None:
        """The record in this sheep's log; ``None`` if it is missing or damaged."""
        return await self._backend.executor.run(partial(self._backend.storedir.read_epoch, epoch))

    async def _store(self, epoch: int, record: EpochRecord) -> None:
        await self._backend.executor.run(partial(self._backend.storedir.write_epoch, epoch, record))

    async def write(self, epoch: int, nodes: tuple[Node, ...], time: int, classes: ClassMap) -> None:
        """Logs ``epoch``, in which this sheep takes part."""
        await self._store(epoch, EpochRecord(nodes, time, classes))
        self._times[epoch] = time
        self.own_epoch = epoch

    def is_newer(self, greeting: Greeting, members: Sequence[Node]) -> bool:
        """Whether the joiner's epoch supersedes that of the waiting cluster, which has these members."""
        epoch = self._state.epoch
        if greeting.epoch == epoch and _ids(greeting.members) != _ids(members):
            return greeting.epoch_time > self.time(epoch)
        return epoch_after(greeting.epoch, epoch)

    async def catch_up(self, before: tuple[Node, ...], epoch: int, *, advanced: bool, gateway: bool) -> None:
        """Aligns the directory with the running cluster: marks outdated shards stale, or erases another cluster's.

        :param before: the members of the epoch whose data is valid.
        :param epoch: the newest epoch of the cluster; with ``advanced`` it is the one after that of ``before``.
        """
        state, backend, valid = self._state, self._backend, epoch - advanced
        if self.own_ctime == state.ctime:
            was_absent = all(node.id != state.me.id or node.lacks_disks for node in before)
            if not was_absent and 0 < self.own_epoch < valid:  # its last session may have ended during its join
                was_absent = (await self.last_with_disks())[0] < valid - 1
            if self.own_epoch and was_absent:
                ours = await self.read(valid) if self.own_epoch >= valid > 1 else None
                if ours is not None and _ids(ours.nodes) != _ids(before):
                    # Recovery would take our shards for those of the cluster's epoch with that number.
                    await self.forget(valid - 1)
                    self.own_epoch = valid - 1
                # This sheep has missed an epoch. Its shards may be outdated, but others may need them.
                if not state.lacks_disks:
                    await backend.recovery.retire_outdated((await self.last_with_disks())[0], before, epoch)
            await self.forget(epoch)
            self._agreed = {valid: _ids(before)}
        else:
            await self.forget(0)
            if not gateway:
                await backend.switch(state.store_name)  # this erases the disks
        await self.write_config()

    async def forget(self, after: int) -> None:
        """Removes the epochs above ``after`` from the log."""
        storedir = self._backend.storedir
        await self._backend.executor.run(partial(storedir.remove_epochs, after))
        self._doubtful, self._agreed = min(self.own_epoch, after), {}
        self._times = {epoch: time for epoch, time in self._times.items() if epoch <= after}

    # ---- times

    def time(self, epoch: int) -> int:
        """When ``epoch`` began, 0 when this sheep was not there."""
        return self._times.get(epoch, 0)

    def learn_time(self, epoch: int, time: int) -> None:
        """Records that ``epoch`` began at ``time``, as one of its members has reported."""
        if time:
            self._times[epoch] = time

    def stamp(self) -> list[list[int]]:
        """The times of the newest epochs, for the other members."""
        return [[number, self._times[number]] for number in sorted(self._times)[-STAMPED_EPOCHS:]]

    async def stamped(self, entries: Any) -> None:
        """Adopts the times that another member has broadcast.

        :raises ProtocolError: they are malformed.
        """
        for entry in entries if isinstance(entries, list) else ():
            if not (isinstance(entry, list) and len(entry) == 2 and all(isinstance(number, int) for number in entry)):
                raise ProtocolError("an epoch time is malformed")
            epoch, time = entry
            if self._times.get(epoch, time) == time or epoch > self._state.epoch:
                continue
            record = await self.read(epoch)
            if record is not None:
                await self._store(epoch, replace(record, time=time))
                self._times[epoch] = time

    # ---- history

    async def complete(self, members: Sequence[NodeId]) -> None:
        """Fetches the missing epochs, up to the current one, from the members that have logged them.

        :param members: whom to ask, the likeliest to know first.
        """
        state, storedir = self._state, self._backend.storedir
        ctime = state.ctime
        await self._compare(members)
        known = set(await self._backend.executor.run(storedir.epochs))
        for epoch in range(state.epoch, 0, -1):
            if epoch in known:
                continue
            record = await self.fetch(members, epoch)
            if state.ctime != ctime:
                return  # formatted meanwhile: these epochs are history of another cluster
            if record is not None:
                await self._store(epoch, record)

    async def try_complete(self, members: Callable[[], Sequence[NodeId]]) -> None:
        """As ``complete``, but only logs a failure. STAT_CLUSTER tries again."""
        try:
            await self.complete(members())
        except Exception as error:
            logger.warning("older epochs could not be fetched: %s", error)

    async def _compare(self, members: Sequence[NodeId]) -> None:
        """Replaces the logged epochs on which other members differ, until several in a row agree.

        This sheep may have left too soon to get the times of its last epochs, and one of those may agree by chance.
        """
        same = 0
        while self._doubtful and members:
            epoch = self._doubtful
            ours = await self.read(epoch)
            theirs = await self.fetch(members, epoch)
            if self._doubtful != epoch:
                continue  # another task is ahead, or the cluster was formatted
            same = same + 1 if ours == theirs else 0
            if ours is None or theirs is None or same == STAMPED_EPOCHS:
                self._doubtful = 0
                return
            if ours.nodes != theirs.nodes:
                logger.warning("epoch=%d was logged in a history that the cluster does not share, replacing it", epoch)
            if not same:
                await self._store(epoch, theirs)
                if epoch in self._times:
                    self._times[epoch] = theirs.time
            self._doubtful = epoch - 1

    async def ring(self, epoch: int, members: Sequence[NodeId], *, strict: bool = False) -> Ring | None:
        """The ring of an epoch, from this log or a member's; ``None`` if no log has it.

        :raises TransportError: as ``fetch``.
        """
        record = await self.read(epoch)
        if record is None:
            record = await self.fetch(members, epoch, strict=strict)
        return None if record is None else Ring(record.nodes, record.classes)

    async def fetch(self, members: Sequence[NodeId], epoch: int, *, strict: bool = False) -> EpochRecord | None:
        """The record of the first of these members that has stored the epoch.

        :raises TransportError: with ``strict``, if only a member that does not answer may have it.
        """
        silent = None
        for node in members:
            request = Request(Op.GET_EPOCH, tgt_epoch=epoch, data_length=RECORD_BYTES_MAX)
            try:
                response = await self._peers.call(node, request)
                if response.result == Result.SUCCESS:
                    record = EpochRecord.unpack(bytes(response.body), self._state.mode)
                    if epoch not in self._agreed or self._agreed[epoch] == _ids(record.nodes):
                        return record
                elif response.result in RETRYABLE:  # it is stopping or joining
                    silent = node
            except TransportError:
                silent = node
            except ProtocolError:
                continue  # another member may know
        if strict and silent is not None:
            raise TransportError(f"node {silent.text} does not answer, and may know the members of epoch {epoch}")
        return None
