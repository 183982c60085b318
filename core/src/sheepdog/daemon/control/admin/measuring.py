"""Collects this sheep's counters and measurements for front ends (``contracts.measurements``).

Values in memory are read at once. The disks and the cluster driver may be slow or hang, so at most one query of them
runs at a time, and no caller waits for it longer than ``PATIENCE_S``.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import anyio

from sheepdog.contracts.measurements import (
    DiskUse,
    Load,
    Measurements,
    ProtocolCounters,
    RecoveryProgress,
    ScrubProgress,
)
from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.metadata.settings import Settings
from sheepdog.daemon.data.requests.latencies import Latencies
from sheepdog.daemon.data.requests.loads import Loads, Times
from sheepdog.daemon.data.requests.stats import Requests, Stats
from sheepdog.daemon.interfaces import Backend, Spawn
from sheepdog.daemon.state import SheepState
from sheepdog.daemon.vdi_table import VdiTable
from sheepdog.model.protection import KINDS, unpack_last_good

logger = logging.getLogger(__name__)

PATIENCE_S: Final = 1.0
STEP_S: Final = 0.25  # between two samples of the event loop's delay
AT_ONCE: Final = 2000  # volumes that are processed before other tasks may run


@dataclass(eq=False, repr=False)
class Measuring:
    """The measurements of one sheep.

    :param _queues: as ``Measurements.queues``.
    :param _scrub: returns ``Scrubber.status``.
    """

    _state: SheepState
    _membership: Membership
    _backend: Backend
    _stats: Stats
    _clock: Clock
    _spawn: Spawn
    _version: str
    _queues: Callable[[], Mapping[str, int]]
    _scrub: Callable[[], Mapping[str, Any]]
    _settings: Settings
    _latencies: Latencies

    def __post_init__(self) -> None:
        self._loads = self._stats.loads = Loads(self._clock.monotonic, lambda _: b"")  # for the pace of recovery
        self._watching = False
        self._delay = Times()
        self._query_ended: anyio.Event | None = None  # set when the running query has ended
        self._disks: Sequence[DiskUse] = ()
        self._driver: Mapping[str, Any] = {}
        self._short = 0
        self._last_good: dict[str, dict[str, float]] = {}

    async def measure(self) -> Measurements:
        """See ``contracts.measurements.Measure``."""
        self._begin()
        if self._query_ended is None:
            self._query_ended = anyio.Event()
            self._spawn(self._query, self._query_ended)
        with anyio.move_on_after(PATIENCE_S) as patience:
            await self._query_ended.wait()
        return self._now(stale=patience.cancelled_caught)

    def loads(self) -> dict[str, Load]:
        """``Measurements.loads``, which are counted from now on if they were not before."""
        self._begin()
        return self._loads.total()

    def volume_loads(self) -> Mapping[bytes, Mapping[str, Load]]:
        """As ``loads``, by the name of the volume."""
        self._begin()
        return self._loads.snapshot()[1]

    def _begin(self) -> None:
        """Starts to measure the load of each volume and the delay of the event loop."""
        if not self._watching:
            self._watching = True
            self._loads = self._stats.loads = Loads(self._clock.monotonic, self._name)
            self._spawn(self._watch_loop)

    def _now(self, *, stale: bool) -> Measurements:
        state, recovery = self._state, self._backend.recovery.status()
        loads, volumes = self._loads.snapshot()
        return Measurements(
            node=state.me.id.text,
            version=self._version,
            time=self._clock.time(),
            status=state.status.name,
            serving=state.serving,
            formatted=state.formatted,
            epoch=state.epoch,
            members=len(state.members),
            zones=_zones(state),
            awaited=[node.text for node in self._membership.awaited()],
            short_volumes=self._short,
            loads=loads,
            volumes={name.decode("utf-8", "surrogateescape"): kinds for name, kinds in volumes.items()},
            protocol={"clients": _protocol(self._stats.gateway), "sheep": _protocol(self._stats.peer)},
            queues=self._queues(),
            loop_delay=self._delay.durations(),
            recovery=RecoveryProgress(
                recovery.in_recovery, recovery.unfinished, state.recovery_disabled, recovery.finished, recovery.total
            ),
            scrub=_scrub(self._scrub()),
            disks=self._disks,
            driver=self._driver,
            stale=stale,
            last_good=self._last_good,
            slow={node.text: slowness.its_s for node, slowness in self._latencies.slow.items()},
        )

    def _name(self, vid: int) -> bytes:
        known = self._state.vdis.get(vid)
        return b"" if known is None else known.name

    # ---- slow queries

    async def _query(self, ended: anyio.Event) -> None:
        try:
            needs, zones = await zones_needed(self._state.vdis), _zones(self._state)
            self._short = sum(count for copies, count in needs.items() if copies > zones > 0)
            self._last_good = {kind: await self._times(subject) for kind, subject in KINDS.items()}
            backend = self._backend
            self._driver = await self._membership.driver_words()
            used = await backend.store_executor.run(backend.store.disks) if backend.store is not None else ()
            self._disks = [
                DiskUse(disk.path, disk.usage.used_bytes + disk.usage.free_bytes, disk.usage.free_bytes)
                for disk in used
            ] + [DiskUse(path, failure=why) for path, why in backend.failed.items()]
        except Exception as error:  # the last values stay; the failure is reported elsewhere
            logger.debug("the disks or the cluster driver do not report their state", exc_info=error)
        finally:
            self._query_ended = None
            ended.set()

    async def _times(self, subject: str) -> dict[str, float]:
        found = {}
        for count, (name, setting) in enumerate(list(self._settings.of(subject).items()), 1):
            if (last := unpack_last_good(setting.text)) is not None:
                found[name.decode("utf-8", "surrogateescape")] = last.time
            if count % AT_ONCE == 0:
                await anyio.lowlevel.checkpoint()
        return found

    async def _watch_loop(self) -> None:
        now = self._clock.monotonic
        while True:
            due = now() + STEP_S
            await anyio.sleep(STEP_S)
            self._delay.add(max(0.0, now() - due))


def _zones(state: SheepState) -> int:
    return len({node.zone for node in state.ring.nodes if node.vnodes})


async def zones_needed(vdis: VdiTable) -> Counter[int]:
    """How many volumes and snapshots need so many zones."""
    needs: Counter[int] = Counter()
    schemes = list(vdis.schemes.items())
    for start in range(0, len(schemes), AT_ONCE):
        needs.update(scheme[0] for vid, scheme in schemes[start : start + AT_ONCE] if vid not in vdis.deleted)
        await anyio.lowlevel.checkpoint()  # lets other tasks run
    return needs


def _protocol(requests: Requests) -> ProtocolCounters:
    return ProtocolCounters(
        requests.active, requests.reads, requests.writes, requests.removes, requests.rx_bytes, requests.tx_bytes
    )


def _scrub(status: Mapping[str, Any]) -> ScrubProgress:  # Any: as Scrubber.status says
    return ScrubProgress(
        running=status["running"],
        started=status["started"],
        finished=status["finished"],
        objects=status["done"],
        total=status["total"],
        bytes=status["bytes"],
        found=status["found"],
        repaired=status["repaired"],
        unrepairable=len(status["unrepairable"]),
    )
