"""Write-back volumes at the gateway: which writes may be cached, and what a flush promises (docs/write-back.md).

A client may flush through another sheep than it wrote through, and objects move between the write and the flush. So a
flush does not look for the writes: one *round* asks every storage node to flush its whole cache
(``storage.write_cache``). The flushes that arrive during a round share the next one.

Each node answers with its verifier, which changes when the node may have lost its cache. The gateway caches writes only
under a *view*: the verifiers that a round has collected from all members of the present epoch. It remembers the
replicas and the view of each cached write until a later round has confirmed it:

* A node that crashes leaves the cluster, and takes the other replicas' version when it returns. One intact replica is
  then enough.
* If the cluster stopped instead, it resumes with the replicas as they are, and any one of them may win the resync. A
  single crashed replica then puts the write in doubt.

While all nodes of a write are away, it is neither confirmed nor lost: a node that has stopped cleanly returns with its
verifier. In a thin cluster, the volume's flushes then end with HALT, for which a guest waits (``volume_io.guests``).

The next flush of the volume through this sheep reports a write that can never be confirmed, once, as EIO. A flush whose
client has gone meanwhile does not count, because the client repeats it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias

from sheepdog.daemon.data.objects.attempts import Done, Parked, Repeated
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.data.objects.primary import Primary
from sheepdog.daemon.data.requests.client import Client
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.requests.retries import RETRYABLE, as_of, collect
from sheepdog.daemon.state import OK
from sheepdog.model.ids import is_data, vid_of
from sheepdog.model.node import NodeId
from sheepdog.model.settings import REMOVED
from sheepdog.wire.header import Response
from sheepdog.wire.peer_messages import CacheFlush
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

CONFIRM_S = 2.0  # between rounds that no client has asked for


@dataclass(frozen=True, slots=True, eq=False)
class View:
    """The caches of the cluster, as one round found them."""

    epoch: int
    stops: int  # how often this sheep had stopped serving
    verifiers: dict[NodeId, int]  # of the storage nodes that have a cache


_Waiting: TypeAlias = list[tuple[bytes | None, Client | None, Done]]  # with the volume to report losses of
_Writes: TypeAlias = dict[tuple[int, View], tuple[NodeId, ...]]  # (oid, view of the write) -> its replica nodes


class Flushes:
    """The flush rounds of one gateway."""

    def __init__(self, parked: Parked, placer: Placer, peers: PeerPool, primary: Primary) -> None:
        self._state = parked.state
        self._parked = parked
        self._placer = placer
        self._peers = peers
        self._primary = primary
        self._cache = primary.cache
        self._stops = 0
        self._view: View | None = None
        self._view_wanted = False
        self._written: _Writes = {}  # acknowledged since the last round began
        self._checking: _Writes = {}  # by the round that runs
        self._unreachable: _Writes = {}  # no intact replica is present, but one may return
        self._lost: set[int] = set()  # vids
        self._unconfirmed: set[int] = set()  # the vids in all of these
        self._waiting: _Waiting = []  # for the next round
        self._round: Repeated | None = None
        self._due = 0.0
        self._state.observe(self._state_changed)

    def _state_changed(self) -> None:
        state = self._state
        self._stops += state.status is not OK
        if self._view is not None and (self._view.epoch, self._view.stops) != (state.epoch, self._stops):
            self._view, self._due = None, 0.0  # confirm the cached writes before a second node can fail

    # ---- writes

    def view_for(self, oid: int) -> View | None:
        """The view under which a write to a replicated object may be cached; ``None`` if it must be durable."""
        if not is_data(oid) or self._name(vid_of(oid)) not in self._state.cached_volumes:
            return None
        self._view_wanted |= self._view is None
        return self._view

    def cached(self, oid: int, view: View, nodes: tuple[NodeId, ...]) -> None:
        """Records a write that these nodes may have cached. It is called before the write is acknowledged."""
        self._written[oid, view] = nodes
        self._unconfirmed.add(vid_of(oid))

    # ---- flushes

    def concerns(self, vid: int) -> bool:
        """Whether a flush of the volume has anything to do."""
        name = self._name(vid)
        if name is None:
            return not self._state.has_served  # a sheep that has just started does not know the volumes yet
        return name in self._state.flushed_volumes or any(self._name(other) == name for other in self._unconfirmed)

    def flush(self, vid: int, done: Done, *, report: bool = True, client: Client | None = None) -> None:
        """Calls ``done(result, None)`` when all writes to the volume that any sheep has acknowledged are durable.

        :param report: fail with EIO if writes through this sheep were lost, or with HALT and their oids if only absent
            nodes have them. Otherwise a later flush does.
        """
        if self.concerns(vid):
            self._waiting.append((self._name(vid) if report else None, client, done))
            self._start_round()
        else:
            done(0, None)

    @property
    def busy(self) -> bool:
        """Whether a round is due soon."""
        return (bool(self._written) or self._view_wanted) and self._state.status is OK

    def tick(self, now: float) -> None:
        """Starts a round for a missing view, or for writes whose client does not flush."""
        if self.busy and now >= self._due:
            self._start_round()

    def _name(self, vid: int) -> bytes | None:
        known = self._state.vdis.get(vid)
        return None if known is None or known.deleted else known.name

    def _start_round(self) -> None:
        if self._round is None:
            waiting, self._waiting = self._waiting, []
            self._checking, self._written, self._unreachable = self._unreachable | self._written, {}, {}
            self._round = Repeated(self._parked, self._ask_all, partial(self._round_ended, waiting))
            self._round.start()

    def _ask_all(self, done: Callable[[int], None]) -> None:
        """One attempt of a round."""
        state, stops, epoch, known = self._state, self._stops, self._state.epoch, self._view
        verifiers: dict[NodeId, int] = {}

        def answered(node: NodeId, one: Callable[[int], None], response: Response) -> None:
            if not response.result and (verifier := CacheFlush.verifier_of(response)):
                verifiers[node] = verifier
            one(response.result)

        def flushed(result: int) -> None:
            result = as_of(epoch, state.epoch, result) or (0 if stops == self._stops else Result.WAIT_FOR_JOIN)
            if result:
                done(result)
                return
            if known is None:
                self._view = View(epoch, stops, verifiers)
            elif known.verifiers != verifiers:  # a node has restarted within the epoch, which counts as a stop
                self._stops += 1
                self._view = None
            self._check(verifiers, done)

        nodes = [node.id for node in state.ring.with_disks] if known is None else list(known.verifiers)
        one = collect(len(nodes), flushed)
        for node in nodes:
            if node != state.me.id:
                self._peers.link(node).request(CacheFlush(), epoch, partial(answered, node, one), patient=True)
            elif self._cache is None or state.lacks_disks:
                one(0)
            else:
                verifiers[node] = self._cache.verifier
                self._cache.flush(lambda result, _: one(result))

    def _check(self, verifiers: dict[NodeId, int], done: Callable[[int], None]) -> None:
        """All present nodes have flushed. Decides what that means for each cached write."""
        moved: _Writes = {}
        for (oid, view), nodes in self._checking.items():
            if view is self._view or self._name(vid_of(oid)) is None:
                continue
            intact = [node for node in nodes if node in verifiers and verifiers[node] == view.verifiers.get(node)]
            if len(intact) == len(nodes):
                continue
            returned = any(node in verifiers and node not in intact for node in nodes)
            stays = any(node in self._placer.placement(oid).replica_nodes for node in intact)
            if stays and not (returned and view.stops != self._stops):
                continue
            if returned:
                self._lost.add(vid_of(oid))
            elif intact:
                moved[oid, view] = nodes
            else:
                self._unreachable[oid, view] = nodes
        # Only stale copies have these writes, and recovery could not tell them from the one that a crashed node will
        # bring back. So the objects are recovered now, while that node is away.
        self._checking = moved
        one = collect(len(moved), done)
        for oid, _ in moved:
            self._primary.resync(oid, self._placer, lambda result: one(result if result in RETRYABLE else 0))

    def _round_ended(self, waiting: _Waiting, result: int, data: object) -> None:
        self._written |= self._checking
        self._round, self._checking, self._view_wanted = None, {}, False
        self._due = self._parked.now + CONFIRM_S
        failed = set() if result else self._take_losses(waiting)
        self._unconfirmed = self._lost | {vid_of(oid) for oid, _ in (*self._written, *self._unreachable)}
        away: dict[bytes | None, set[int]] = {}
        for oid, _ in self._unreachable:
            away.setdefault(self._name(vid_of(oid)), set()).add(oid)
        for name, _, done in waiting:
            if result or name in failed:
                done(result or Result.EIO, result == Result.EIO or None)
            elif name is not None and name in away:
                done(Result.HALT, sorted(away[name]))
            else:
                done(0, None)
        if self._waiting:
            self._start_round()

    def _take_losses(self, waiting: _Waiting) -> set[bytes | None]:
        """The volumes that have writes which can never be confirmed.

        Forgets those writes whose loss a connected client will learn of.
        """
        hopeless = [key for key, nodes in self._unreachable.items() if not self._may_return(nodes)]
        vids = self._lost | {vid_of(oid) for oid, _ in hopeless}
        heard = {name for name, client, _ in waiting if name and (client is None or (client.open and client.patient))}
        reported = {vid for vid in vids if self._name(vid) in heard}
        for vid in sorted(reported):
            logger.error("vid=%x: a flush fails, because the nodes that had cached its writes crashed or left", vid)
        self._lost -= reported
        for key in hopeless:
            if vid_of(key[0]) in reported:
                del self._unreachable[key]
        return {self._name(vid) for vid in vids} - {None}

    def _may_return(self, nodes: tuple[NodeId, ...]) -> bool:
        """Whether the cluster waits for one of these nodes. A member that runs without its disks has lost its cache."""
        state = self._state
        removed = state.settings.of(REMOVED)
        members = {node.id for node in state.ring.nodes}
        return state.thin and any(node not in members and node.text.encode() not in removed for node in nodes)
