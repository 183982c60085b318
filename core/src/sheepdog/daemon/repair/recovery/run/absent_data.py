"""Keeps an epoch from becoming clean while objects may exist only on disks or hosts that are away.

Recovery restores the objects that some member lists. No member lists an object whose only shards are on absent disks,
so all could finish without it. But a clean epoch says that each member has handed over all that it held. The search
then skips the epochs before it, and would take any older version for the newest.

So a node that has lost shards announces completion only if the other hosts had every object of those epochs, or if
nothing can come back: the operator has given up its absent disks, and has removed the absent hosts. And no node
announces it while absent hosts may have all replicas of an object. A clean epoch ends the records of removals, so an
object that is removed meanwhile would return with those hosts.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from sheepdog.daemon.control.cluster.coverage import EPOCHS_MAX, find_gap, redundancies
from sheepdog.daemon.repair.recovery.shared_state import SharedState
from sheepdog.daemon.repair.recovery.transfer.fetch import RingOf
from sheepdog.daemon.state import SheepState
from sheepdog.model.node import NodeId

HasData: TypeAlias = Callable[[NodeId, int, int], bool]  # as ``HostReports.has_data``


@dataclass(eq=False, repr=False)
class AbsentData:
    """Compares what one node has stored since its last clean epoch with what the other hosts have.

    :param _ring_of: raises nothing.
    :param _former_addresses: as in ``HostReports``.
    """

    _shared: SharedState
    _state: SheepState
    _ring_of: RingOf
    _has_data: HasData
    _former_addresses: Callable[[], Collection[str]]

    async def gap(self, last: int) -> str | None:
        """Why the other hosts may lack data that this node has stored up to the epoch ``last``."""
        state, now = self._state, self._state.epoch

        def has_data(node: NodeId, epoch: int) -> bool:
            return node != state.me.id and (self._has_handed_over(node, epoch) or self._has_data(node, epoch, now))

        return await find_gap(self._epochs(last), self._ring_of, redundancies(state), has_data)

    async def awaited(self) -> str | None:
        """Why a disk or host may return with data that no member has."""
        if not (self._state.thin and self._shared.has_disks):
            return None
        return await self._lost_here() or await self._on_absent_hosts()

    async def _lost_here(self) -> str | None:
        last = self._shared.progress.unrestored_until
        if last and (self._shared.awaits_disk or await self._with_awaited_hosts(self._epochs(last))):
            return await self.gap(last)
        return None

    async def _on_absent_hosts(self) -> str | None:
        state, clean_epoch = self._state, self._shared.progress.clean_epoch
        epochs = await self._with_awaited_hosts(range(clean_epoch or state.epoch, state.epoch))
        return await find_gap(epochs, self._ring_of, redundancies(state), self._is_here) if epochs else None

    async def _with_awaited_hosts(self, epochs: range) -> Sequence[int]:
        """Those of the recent epochs in which a host has stored data that it may still bring back."""
        removed = self._shared.removed_nodes
        return [
            epoch
            for epoch in epochs[-EPOCHS_MAX:]
            if (ring := await self._ring_of(epoch)) is not None
            and not all(node.id.text in removed or self._is_here(node.id, epoch) for node in ring.storage)
        ]

    def _is_here(self, node: NodeId, epoch: int) -> bool:
        """Whether the members have what is left of the data that the node has stored in that epoch."""
        is_member = node in self._state.ring.present or node.text in self._former_addresses()
        return is_member or self._has_handed_over(node, epoch)

    def _epochs(self, last: int) -> range:
        """Not from the cluster's last clean epoch, of which this node may have been no member."""
        own = self._shared.notes.progress.clean_epoch_of.get(self._state.me.id.text)
        return range(own or max(last - EPOCHS_MAX, 0) + 1, last + 1)

    def _has_handed_over(self, node: NodeId, epoch: int) -> bool:
        return self._shared.notes.progress.clean_epoch_of.get(node.text, 0) > epoch
