"""Assembles the data path of one sheep."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from sheepdog.contracts.services import Clock
from sheepdog.daemon.data.objects.access import ObjectAccess
from sheepdog.daemon.data.objects.batch_decoder import BatchDecoder
from sheepdog.daemon.data.objects.changed_ranges import ChangedRanges
from sheepdog.daemon.data.objects.changes import Changes
from sheepdog.daemon.data.objects.copying import Copying
from sheepdog.daemon.data.objects.discards import Discards
from sheepdog.daemon.data.objects.divergent import DivergentObjects
from sheepdog.daemon.data.objects.gateway import Gateway
from sheepdog.daemon.data.objects.leases import Leases
from sheepdog.daemon.data.objects.missing import Recovery
from sheepdog.daemon.data.objects.peer_requests import PeerRequests
from sheepdog.daemon.data.objects.placement import Placer
from sheepdog.daemon.data.objects.primary import Primary
from sheepdog.daemon.data.objects.references import References
from sheepdog.daemon.data.objects.removals import Removals
from sheepdog.daemon.data.objects.replica import Replica
from sheepdog.daemon.data.objects.resync_scheduler import ResyncScheduler
from sheepdog.daemon.data.objects.striped import Striped
from sheepdog.daemon.data.requests.connection import AppliedLog
from sheepdog.daemon.data.requests.dispatch import Dispatcher
from sheepdog.daemon.data.requests.fencing import Fences
from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.requests.stats import Stats
from sheepdog.daemon.data.runtime.awaiting import result_of
from sheepdog.daemon.data.storage.local_store import LocalStore
from sheepdog.daemon.data.storage.shards import Shards
from sheepdog.daemon.data.storage.write_cache import IntentFile, WriteCache
from sheepdog.model.clusterinfo import ClusterFlag


class DataPath:
    """Serves the object requests of other sheep. ``ClientRequests`` adds those of classic clients."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        placer: Placer,
        peers: PeerPool,
        shards: Shards | None,
        recovery: Recovery,
        divergent: DivergentObjects,
        stats: Stats,
        clock: Clock,
        intents: IntentFile,
        *,
        start: int,
        logs: Callable[[], Iterable[AppliedLog]],
    ) -> None:
        """
        :param start: a number that grows with each start of this sheep.
        :param logs: returns each connection's log of changes that were applied and may not be complete.
        """
        state, batcher = dispatcher.state, peers.batcher
        self._state, self._batcher, self._clock = state, batcher, clock
        self._cache = cache = None if shards is None else WriteCache(shards, intents, start, clock.monotonic())
        if cache is not None:
            divergent.oids.update(dict.fromkeys(cache.crashed))
        self.primary = primary = Primary(state, shards, cache, peers, divergent, recovery)
        self.striped = striped = Striped(state, primary, peers, shards, start)
        self.fences = Fences(state, peers, dispatcher, clock)
        self.leases = Leases(state, placer, primary, peers, striped.undo)
        copying = Copying(state, placer, primary, striped, peers)

        def make_changes(gateway: Gateway) -> Changes:
            removals = Removals(state, placer, primary, peers, gateway.submit_remove)
            references = References(
                primary, gateway, removals, batcher, drop_first=lambda: bool(state.flags & ClusterFlag.RECYCLE_VID)
            )
            discards = Discards(primary, gateway, striped)
            return Changes(primary, gateway.submit_read, references, striped, discards, copying)

        self.gateway = Gateway(
            state, placer, primary, striped, self.leases, self.fences, peers, shards, batcher, clock, make_changes
        )
        self.objects = ObjectAccess(self.gateway, batcher)
        self.resync_scheduler = ResyncScheduler(
            state, divergent, primary, placer, peers, batcher, logs, striped.undo.renumber
        )
        replica = None if shards is None or cache is None else Replica(state, shards, cache, divergent, recovery)
        PeerRequests(dispatcher, self.gateway, replica, copying, stats, batcher)
        self.changed_ranges = ChangedRanges(dispatcher, placer, primary, peers, shards)
        dispatcher.cut_short(BatchDecoder(dispatcher, self.gateway, replica, stats).decode)

    def prepare_store(self, store: LocalStore) -> None:
        """Precedes ``store_reopened``, on a worker thread."""
        assert self._cache is not None, "a gateway has no store"
        self._cache.flush_left(store)
        self.striped.undo.prepare(store)

    def store_reopened(self) -> None:
        """Continues as after a crash, because the node has opened its store again."""
        assert self._cache is not None, "a gateway has no store"
        self._cache.restart(int(self._clock.time()) & 0xFFFFFFFF, self._clock.monotonic())
        self.primary.divergent.oids.update(dict.fromkeys(self._cache.crashed))
        self.striped.undo.load()

    def tick(self, now: float) -> None:
        """Runs retries and checks deadlines. It is called several times a second while ``busy``."""
        self.gateway.parked.tick(now)
        self.primary.tick()
        self.leases.tick()
        self.fences.tick(now)
        self.resync_scheduler.tick(now)
        self.gateway.flushes.tick(now)
        if self._cache is not None and not self._state.lacks_disks:
            self._cache.tick(now, self.primary.divergent.marked)

    async def close(self) -> None:
        """Makes the cached writes durable. No request may follow."""
        if self._cache is not None and not self._state.lacks_disks:
            await result_of(self._batcher, partial(self._cache.close, self.primary.divergent.marked))

    @property
    def busy(self) -> bool:
        """Whether something needs a tick soon."""
        unreached = self.leases.unreached or self.leases.granted_volumes.unreached
        retries = self.gateway.parked or unreached or self.primary.former.behind
        flushes = self.gateway.flushes.busy or (self._cache is not None and self._cache.busy)
        return bool(retries) or flushes or self.fences.busy or self.resync_scheduler.busy
