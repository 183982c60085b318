"""Times probes of several storage nodes at once, with and without a flush of their disks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import anyio

from sheepdog.daemon.data.requests.peers import PeerPool
from sheepdog.daemon.data.requests.probes import Probes
from sheepdog.daemon.state import SheepState
from sheepdog.errors import TransportError
from sheepdog.model.node import NodeId
from sheepdog.model.sickness import Symptom, Timings, symptoms

PROBES = 8  # of each kind, for each node
PAUSE_S = 0.3
LAST_S = 1.0  # for the last probes to end
NODES_MAX = 6  # in one trial: the suspects, and others to compare them with


@dataclass(slots=True)
class _Probed:
    """The begin and the end of each probe of one node, without and with a flush. An end of 0 has not come."""

    times: tuple[list[list[float]], list[list[float]]] = field(default_factory=lambda: ([], []))
    disks: Counter[str] = field(default_factory=Counter)
    work: list[tuple[int, int]] = field(default_factory=list)  # the counters in each answer

    def timings(self, now_s: float) -> Timings:
        answers_s, flushes_s = ([(end or now_s) - begin for begin, end in some] for some in self.times)
        rates = ((max(counts) - min(counts)) / (PROBES * PAUSE_S) for counts in zip(*self.work, strict=True))
        return Timings(answers_s, flushes_s, max(self.disks, key=self.disks.__getitem__, default=""), *rates)


@dataclass(eq=False, repr=False)
class Trials:
    """Of one sheep."""

    _state: SheepState
    _peers: PeerPool
    _probes: Probes

    async def run(self, suspects: Sequence[NodeId] = ()) -> dict[NodeId, Symptom]:
        """Probes the suspects and the nodes for which requests wait longest, and returns those that are too slow."""
        state, clock = self._state, self._peers.clock
        waits = {link.node: link.longest_wait_s(clock.monotonic()) for link in self._peers.links()}
        zones = {node.id: node.zone for node in state.ring.with_disks if node.vnodes or node.id in suspects}
        ranked = sorted(zones, key=lambda node: (node not in suspects, node != state.me.id, -waits.get(node, 0.0)))
        probed = {node: _Probed() for node in ranked[:NODES_MAX]}

        async def probe(node: NodeId, flush: bool) -> None:
            its = probed[node]
            its.times[flush].append(times := [clock.monotonic(), 0.0])
            with suppress(TransportError):
                disk, requests, guest_bytes = await self._probes.timed(node, flush=flush)
                times[1] = clock.monotonic()
                its.disks.update([disk] if disk else [])
                its.work.append((requests, guest_bytes))

        async with anyio.create_task_group() as tasks:
            for _ in range(PROBES):
                for node in probed.keys() & {member.id for member in state.members}:
                    tasks.start_soon(probe, node, True)
                    if node != state.me.id:
                        tasks.start_soon(probe, node, False)
                await anyio.sleep(PAUSE_S)
            tasks.cancel_scope.deadline = anyio.current_time() + LAST_S
        now_s, members = clock.monotonic(), {member.id for member in state.members}
        return symptoms({node: its.timings(now_s) for node, its in probed.items() if node in members}, zones)
