"""The nodes that may still serve reads from replicas that a new epoch has taken from them.

A sheep learns of a new epoch in its own time. Until then it answers reads from replicas that may no longer belong to
the object's placement, and that a change would not reach. So the primary holds a change back until it knows that each
former replica node has reached the present epoch.
"""

from __future__ import annotations

from functools import partial

from sheepdog.daemon.data.objects.divergent import DivergentObjects
from sheepdog.daemon.data.objects.placement import Placement
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.state import OK, SheepState
from sheepdog.model.moves import moves
from sheepdog.model.node import NodeId
from sheepdog.model.ring import Ring
from sheepdog.wire.header import Response
from sheepdog.wire.peer_messages import LowWater
from sheepdog.wire.results import Result

FORMER_MAX = 64
UNKNOWN = Ring(())  # stands for rings of which nothing is known here


class FormerReplicas:
    """Tracks the former replica nodes of the objects whose primary is this sheep."""

    def __init__(self, state: SheepState, peers: PeerPool, divergent: DivergentObjects, *, stores: bool) -> None:
        """:param stores: this sheep has a store; otherwise it is never a primary."""
        self._state = state
        self._peers = peers
        self._divergent = divergent
        self._ring = state.ring
        self._former: list[Ring] = []  # older rings
        self.behind: dict[NodeId, None] = {}
        """The sheep that may still serve under an older ring."""
        self._asking: set[NodeId] = set()
        self._asked = True  # since the epoch began
        if stores:
            state.observe(self._changed)

    def _changed(self) -> None:
        """Finds the nodes that may be behind. Unless recovery reports them (``met``), a change or a tick asks them."""
        state = self._state
        if state.status is not OK:
            self._ring = UNKNOWN  # the others may go through epochs that this sheep misses
            return
        ring, self._ring = self._ring, state.ring
        if ring is self._ring:
            return
        if state.epoch == 1:
            self._former, self.behind = [], {}
            return  # no ring of this cluster is older
        self._former.append(ring)
        if len(self._former) > FORMER_MAX:
            self._former = [UNKNOWN]
        self.behind = self._relieved()
        if not self.behind:
            self._former.clear()
        self._asked = False

    def _relieved(self) -> dict[NodeId, None]:
        """The members that had a replica of one of our objects under a former ring, and have none now."""
        me = self._state.me.id
        relieved: set[NodeId] = set()
        for ring in self._former:
            moved = moves(ring, self._ring, self._state.widths)
            if moved is None:
                relieved.update(node.id for node in self._ring.with_disks)
                break
            for before, now in moved:
                if now[0] == me:
                    relieved.update(node for node in before if node not in now)
        return dict.fromkeys(node.id for node in self._ring.with_disks if node.id in relieved and node.id != me)

    def may_serve(self, oid: int, placement: Placement) -> bool:
        """Whether a former replica node may still answer reads of the object."""
        behind = [node for node in self.behind if node not in placement.replica_nodes]
        if not behind:
            return False  # a present replica node responds to the change only when it has reached this epoch
        served = any(
            not ring.storage or any(node in behind for node in placement.replica_nodes_in(ring))
            for ring in self._former
        )
        if served and not self._asked:
            self.ask()
        return served

    def ask(self) -> None:
        """Sends each of these sheep a request, because every response carries its sender's epoch."""
        self._asked = True
        message = LowWater(self._divergent.low_water)
        for node in list(self.behind):
            if node not in self._asking:
                self._asking.add(node)
                self._peers.link(node).request(message, self._state.epoch, partial(self._answered, node))

    def _answered(self, node: NodeId, response: Response) -> None:
        self._asking.discard(node)
        if response.result != Result.NETWORK_ERROR:
            self.met(node, response.epoch)

    def met(self, node: NodeId, epoch: int) -> None:
        """Records that ``node`` has responded in ``epoch``."""
        if self.behind and (epoch - self._state.epoch) & 0xFFFFFFFF < 0x80000000:
            self.behind.pop(node, None)
            if not self.behind:
                self._former.clear()
