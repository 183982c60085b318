"""Removes objects that no volume refers to any more, hundreds with each message, commit and flush.

The path is that of a single removal: from the gateway to the object's primary, through the object's queue there, and
to all its nodes. Each step has one batch under way, and collects the next one meanwhile. A removal can be repeated, so
whatever goes wrong with a batch, its objects take the single path, which has the rules for retries and resyncs.

A batch does not mark its objects as possibly divergent. If a crash leaves some of their replicas, no client reads
those, and the sweep removes them (``recovery.run.sweep``).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from sheepdog.contracts.store import REPLICA, ShardKey
from sheepdog.daemon.data.objects.placement import Placement, Placer
from sheepdog.daemon.data.objects.primary import Primary
from sheepdog.daemon.data.objects.queues import Done
from sheepdog.daemon.data.requests.peers import PeerLink, PeerPool
from sheepdog.daemon.data.requests.retries import as_of, collect
from sheepdog.daemon.data.runtime.unexpected import failure_result
from sheepdog.daemon.data.storage.waves import Waves
from sheepdog.daemon.state import SheepState, always
from sheepdog.wire.peer_messages import REMOVALS_MAX, BatchRemoval
from sheepdog.wire.results import Result


class _Removal(NamedTuple):
    oid: int
    done: Done
    wanted: Callable[[], bool]


class Removals:
    """The batched removals of one sheep, as a gateway and as a primary."""

    def __init__(
        self, state: SheepState, placer: Placer, primary: Primary, peers: PeerPool, singly: Callable[..., None]
    ) -> None:
        """:param singly: as ``Gateway.submit_remove``."""
        self._state = state
        self._placer = placer
        self._primary = primary
        self._peers = peers
        self._singly = singly
        self._submitted = Waves(peers.batcher, self._route, REMOVALS_MAX)
        self._ordered = Waves(peers.batcher, self._fan_out, REMOVALS_MAX)

    # ---- as a gateway

    def submit(self, oid: int, done: Done, wanted: Callable[[], bool] = always) -> None:
        """As ``Gateway.submit_remove``, for an object that is never created again. A missing one may count as done."""
        self._submitted.add(_Removal(oid, done, wanted))

    def _route(self, removals: list[_Removal], wave_ended: Callable[[], None]) -> None:
        by_primary: dict[PeerLink | None, list[_Removal]] = {}
        for removal in removals:
            placement = self._placement(removal.oid)
            if placement is None or not removal.wanted():
                self._ended([removal], Result.OLD_NODE_VER)
            else:
                by_primary.setdefault(placement.primary_link, []).append(removal)
        answered = collect(len(by_primary), lambda _: wave_ended())

        def ended(batch: list[_Removal], result: int) -> None:
            answered(0)
            self._ended(batch, result)

        for link, batch in by_primary.items():
            if link is None:
                self.order([removal.oid for removal in batch], partial(ended, batch))
            else:
                keys = BatchRemoval.pack((removal.oid, REPLICA) for removal in batch)
                self._send(link, BatchRemoval(keys, forwarded=True), partial(ended, batch))

    def _placement(self, oid: int) -> Placement | None:
        try:
            placement = self._placer.placement(oid)
        except Exception as error:  # of a redundancy plugin
            failure_result(error, f"placing oid={oid:016x}")
            return None
        return placement if placement.replica_nodes and self._state.serving else None

    def _send(self, link: PeerLink, message: BatchRemoval, done: Done) -> None:
        link.request(message, self._state.epoch, lambda response: done(response.result))

    def _ended(self, batch: Sequence[_Removal], result: int) -> None:
        for oid, done, wanted in batch:
            if result and wanted():
                self._singly(oid, done, wanted=wanted)
            else:
                done(result)

    # ---- as a primary

    def order(self, oids: Sequence[int], done: Done) -> None:
        """Removes objects whose primary is this sheep. After a failure the caller removes each one by itself."""
        queues, ended = self._primary.queues, collect(len(oids), done)

        def left(oid: int, result: int) -> None:
            queues.leave(oid)
            ended(0 if result == Result.NO_OBJ else result)

        for oid in oids:
            placement = self._placement(oid)
            if placement is not None and placement.here and queues.join(oid, None):
                self.remove_now(placement, partial(left, oid))
            else:
                ended(Result.AGAIN)  # not queued, because the change ahead may be waiting for this batch

    def remove_now(self, placement: Placement, done: Done) -> None:
        """As ``Primary.remove_now``, in the next batch."""
        self._ordered.add((placement, done))

    def _fan_out(self, ordered: list[tuple[Placement, Done]], wave_ended: Callable[[], None]) -> None:
        primary, epoch, batch = self._primary, self._state.epoch, []
        for placement, done in ordered:
            if refused := primary.refusal(placement.replica.oid, placement):
                done(refused)
            else:
                batch.append((placement, done))
        if not batch:
            wave_ended()
            return
        here: list[ShardKey] = []
        elsewhere: dict[PeerLink, list[tuple[int, int]]] = {}
        for placement, _ in batch:
            placement.writes_well = False
            oid, identical = placement.replica.oid, placement.identical
            here.append(placement.replica if identical else ShardKey(oid, placement.index))
            for index, link in zip(list(placement.positions)[1:], placement.links, strict=True):
                elsewhere.setdefault(link, []).append((oid, REPLICA if identical else index))

        def finish(result: int) -> None:
            wave_ended()
            failed = as_of(epoch, self._state.epoch, result)
            for placement, done in batch:
                if failed:
                    primary.remove_now(placement.replica.oid, placement, done)
                else:
                    primary.divergent.resynced(placement.replica.oid)
                    done(0)

        ended = collect(1 + len(elsewhere), finish)
        for link, keys in elsewhere.items():
            self._send(link, BatchRemoval(BatchRemoval.pack(keys)), ended)
        primary.shards.remove_many(here, lambda result, _: ended(result))
