"""Map leases: one gateway at a time may change a volume's block map, in the order in which gateways asked.

All members keep the table (``sequencer``). A gateway gets a free lease when a client opens the volume there. Otherwise
it asks when it must allocate, copy or free an object, and waits for the gateways before it. A sheep that leaves the
cluster loses its leases, and the new epoch rejects its changes in flight. The table is not stored, because no volume
stays open when all sheep stop.

Clients of the classic protocol know nothing of leases. Their sheep asks on their behalf (``ClassicMaps``), as a
different *party* from its own open volumes.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, TypeAlias

import anyio

from sheepdog.daemon.control.catalog.interface import MapLeaseListener
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.cluster.sequencer import Sequencer
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ClusterUnavailable, ProtocolError, SessionLost, VdiNotFound
from sheepdog.model.node import NodeId

TAKEN = "map.taken"
GIVEN = "map.given"
RETRY_S = 0.1  # while the cluster service does not answer


class Party(IntEnum):
    """Who changes maps through a gateway."""

    OPEN_VOLUMES = 0
    CLASSIC_CLIENTS = 1


Lessee: TypeAlias = tuple[NodeId, Party]


class MapLeases:
    """The table of map leases, and the local parties that wait for one."""

    def __init__(self, state: SheepState, sequencer: Sequencer, membership: Membership) -> None:
        self._state = state
        self._sequencer = sequencer
        self._queues: dict[int, list[Lessee]] = {}  # the first has the lease, the others wait
        self._got = 0
        self._ours: dict[tuple[int, Party], int] = {}  # what this sheep has, numbered
        self._giving: set[tuple[int, Party]] = set()  # being released, while the table still lists this sheep
        self._turns: dict[tuple[int, Party], anyio.Event] = {}
        self.listeners: dict[Party, MapLeaseListener] = {}
        sequencer.register(TAKEN, self._apply_taken)
        sequencer.register(GIVEN, self._apply_given)
        membership.extra("map_rights", self._export, self._restore)
        membership.on_left(self._member_left)

    # ---- here

    def right(self, vid: int, party: Party) -> int:
        """0 without the lease, or else a number that changes each time the party gets it."""
        return self._ours.get((vid, party), 0)

    def contended(self, vid: int, party: Party) -> bool:
        """Whether others wait for the lease, which is this party's."""
        return (vid, party) in self._ours and len(self._queues.get(vid, ())) > 1

    async def take(self, vid: int, party: Party, *, wait: bool = True) -> bool:
        """Acquires the lease for the party. Without ``wait``, returns False if it is not free.

        :raises VdiNotFound: the vid is a snapshot or deleted.
        :raises SessionLost: this sheep left the cluster.
        :raises ClusterUnavailable: it is no member.
        """
        key = (vid, party)
        while key not in self._ours:
            if key in self._giving:
                await self._turn(key)
                continue
            await self._sequencer.submit(TAKEN, vid=vid, party=int(party), wait=wait)
            # Another local caller may already be releasing the lease that this request has got.
            if key not in self._ours and not wait:
                return False
            while key not in self._ours and (self._state.me.id, party) in self._queues.get(vid, ()):
                await self._turn(key)
        return True

    async def _turn(self, key: tuple[int, Party]) -> None:
        """Waits for a change of the party's lease."""
        await self._turns.setdefault(key, anyio.Event()).wait()

    async def give(self, vid: int, party: Party) -> None:
        """Releases the lease, however long the cluster driver takes for that. It does nothing without one."""
        if self._ours.pop((vid, party), 0):
            self._giving.add((vid, party))
            try:
                await self._tell_given(vid, party)
            finally:
                self._giving.discard((vid, party))
                self._wake(vid, party)

    async def _tell_given(self, vid: int, party: Party) -> None:
        while True:
            try:
                await self._sequencer.submit(GIVEN, vid=vid, party=int(party))
                return
            except SessionLost:
                return  # a sheep that leaves loses its leases anyway
            except ClusterUnavailable:
                # The release was not delivered. Without a retry, the others would wait for ever.
                await anyio.sleep(RETRY_S)

    # ---- on every member alike

    async def _apply_taken(self, fields: Fields, sender: NodeId) -> bool:
        vid, lessee = _lessee(fields, sender)
        if self._state.vdis.readonly(vid) or vid in self._state.vdis.deleted:
            raise VdiNotFound(f"vid={vid:x} is a snapshot or deleted")
        queue = self._queues.setdefault(vid, [])
        if lessee not in queue and (not queue or messages.integer(fields, "wait")):
            queue.append(lessee)
        self._serve_queue(vid)
        return queue[0] == lessee

    async def _apply_given(self, fields: Fields, sender: NodeId) -> None:
        vid, lessee = _lessee(fields, sender)
        self._drop(vid, lessee)

    def _drop(self, vid: int, lessee: Lessee) -> None:
        queue = self._queues.get(vid, [])
        if lessee in queue:
            queue.remove(lessee)
            self._serve_queue(vid)

    def _member_left(self, node: NodeId) -> None:
        for vid in list(self._queues):
            for party in Party:
                self._drop(vid, (node, party))

    def retired(self, vid: int, heir: int) -> None:
        """Moves the lease and its queue to ``heir``, the new working volume."""
        queue = self._queues.pop(vid, None)
        if queue:
            self._queues[heir] = queue
            self._serve_queue(heir)
        self._forget(vid)

    def deleted(self, vid: int) -> None:
        """Drops the lease and the queue of a deleted volume."""
        self._queues.pop(vid, None)
        self._forget(vid)

    def _serve_queue(self, vid: int) -> None:
        """Takes the lease if a local party is first in the queue, and tells that party if others wait."""
        queue = self._queues[vid]
        if not queue:
            del self._queues[vid]
            return
        node, party = queue[0]
        if node != self._state.me.id or (vid, party) in self._giving:
            return
        if (vid, party) not in self._ours:
            self._got += 1
            self._ours[vid, party] = self._got
            self._wake(vid, party)
        if len(queue) > 1 and party in self.listeners:
            self.listeners[party].map_wanted(vid)

    def _wake(self, vid: int, party: Party) -> None:
        turn = self._turns.pop((vid, party), None)
        if turn is not None:
            turn.set()

    def _forget(self, vid: int) -> None:
        for party in Party:
            self._ours.pop((vid, party), None)
            self._wake(vid, party)

    def reset(self) -> None:
        """The cluster was formatted: there is no volume."""
        for vid in list(self._queues):
            self.deleted(vid)

    # ---- state transfer

    def _export(self) -> list[Any]:
        return [
            [vid, [[node.pack(), int(party)] for node, party in queue]] for vid, queue in sorted(self._queues.items())
        ]

    def _restore(self, value: Any) -> None:
        queues: dict[int, list[Lessee]] = {}
        try:
            for vid, queue in value or ():
                queues[int(vid)] = [(NodeId.unpack(node), Party(party)) for node, party in queue]
        except (TypeError, ValueError) as error:
            raise ProtocolError(f"the map leases are malformed: {error}") from None
        self._queues = queues
        self._ours.clear()
        for vid, party in list(self._turns):
            self._wake(vid, party)
        for listener in self.listeners.values():
            listener.rejoined()


def _lessee(fields: Fields, sender: NodeId) -> tuple[int, Lessee]:
    try:
        return messages.integer(fields, "vid"), (sender, Party(messages.integer(fields, "party")))
    except ValueError as error:
        raise ProtocolError(str(error)) from None
