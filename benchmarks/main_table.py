"""The main benchmark: Sheepdog on a separate data disk beside Ceph, with full objects, after a restart.

The command prepares only the volumes that the chosen rows need. ``NOTES`` says what is real about them, and is printed
with the tables. ``sites`` describes the disks.
"""

from __future__ import annotations

import sys
import time
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

from .fio import Cluster, Guest, Volume, measure_load, measure_new, new_volume
from .full_layouts import fill_layouts
from .product import Sheepdog
from .rows import (
    FIO_ROWS,
    OBJECT_BYTES,
    KiB,
    MiB,
    Plan,
    Results,
    Row,
    Sample,
    markdown,
    side_by_side,
    significant,
    take_turns,
)
from .sites import HOSTS, Kind, Site, open_site
from .space import BLOCK_BYTES, WideVolume, scatter

WIDE = "wide-"
WIDE_MIB = 256 * 1024
GUESTS, SNAPSHOTS = 16, 5
AGED = Row("aged", "1 MiB sequential reads after five snapshots", "read", MiB, 4)
SIXTEEN = Row("sixteen", "16 guests, 8 KiB random, 70 % reads", "randrw", 8 * KiB, 1)
NEIGHBOUR = Row("neighbour", "4 KiB random reads beside a guest that streams writes", "randread", 4 * KiB, 1)
STREAM = Row("stream", "the neighbour's writes", "write", MiB, 8)
WIDE_ROWS = tuple(
    replace(row, name=WIDE + row.name, title=f"{row.title}, wide volume", align_bytes=OBJECT_BYTES)
    for row in FIO_ROWS
    if row.name in ("r1", "r16", "w1", "w16", "snap")
)
ROWS = (*FIO_ROWS, AGED, SIXTEEN, NEIGHBOUR, *WIDE_ROWS)
DEFAULT_ROWS = "wide-r16,wide-w1,wide-w16,r16,r1m,w1,w16,w64k,w1m,snap"  # as many as fit into ten minutes
NOTES = """\
Each load ran for {seconds:g} s, in {rounds} round(s), {restart}. The scrub was off.
* The data was on the real file system. With `--disk` and for Ceph, all other files were on a loop device.
* The full volume has {full:,} MiB, all really written. Its metadata fits into the servers' own caches.
* `aged`, `snap` and `clone` use a really written volume of half that size, which has five snapshots.
* The wide volume has {wide:,} objects. Only the first 4 KiB of each are really written, and all requests go there.
  Sheepdog's index was edited so that each object has the layout of a full one, whose other blocks are holes in the
  packs. The file system thus maps few blocks. Ceph's objects have 4 KiB, so it has less metadata than for full ones.
* The page cache was emptied before each load. During loads that only read, the packs were evicted from it repeatedly.
  Ceph bypasses it, and keeps its own cache within 1 GiB for each OSD.
* CPU is that of all servers, until they were idle again. It leaves out the client, and with it librbd.
"""


@dataclass(frozen=True)
class Setup:
    """Which clusters to measure. ``top`` holds their directories."""

    top: Path
    kinds: Sequence[Kind]
    size_bytes: int
    wide_bytes: int
    restart: bool


def measure(setup: Setup, plan: Plan) -> dict[str, str]:
    """The tables by their names in the page. The caller removes the clusters, or keeps them."""
    began = time.monotonic()
    sites = [open_site(setup.top, kind, (setup.size_bytes, setup.wide_bytes)) for kind in setup.kinds]
    with ThreadPoolExecutor(len(sites)) as pool:
        clusters = list(pool.map(lambda site, kind: _prepare(site, kind, plan.rows, setup.restart), sites, setup.kinds))
    systems = {}
    for kind, site, cluster in zip(setup.kinds, sites, clusters, strict=True):
        systems[kind.title] = Prepared(cluster, site.volumes)
        _progress(kind, f"ready after {time.monotonic() - began:.0f} s; pids {' '.join(map(str, cluster.pids()))}")
    results = take_turns(systems, replace(plan, cold=True))
    restart = "after a restart of all servers" if setup.restart else "without a restart of kept servers"
    sizes = {"full": setup.size_bytes // MiB, "wide": setup.wide_bytes // OBJECT_BYTES}
    print(NOTES.format(seconds=plan.seconds, rounds=plan.rounds, restart=restart, **sizes))
    tables = {"main": side_by_side(results, cpu_ratios=True), "main-limits": _limits(results)}
    return tables | ({"main-wide": table} if (table := _cost_of_size(results)) else {})


def _progress(kind: Kind, text: str) -> None:
    print(f"{kind.title}: {text}", file=sys.stderr, flush=True)


def _prepare(site: Site, kind: Kind, rows: Sequence[Row], restart: bool) -> Cluster:
    """Adds the volumes that these rows need, and then restarts the servers."""
    kept = site.cluster is not None
    _progress(kind, "using the kept cluster" if kept else "setting up three hosts")
    cluster = site.set_up(kind)
    needed = set(map(_volumes_of, rows))
    missing = [name for name in MAKERS if name in needed and name not in site.volumes]
    if kept and missing and restart:  # its servers may have ended
        cluster.stop()
        cluster.start()
    for name in missing:
        _progress(kind, f"writing the volume '{name}'")
        site.volumes[name] = MAKERS[name](cluster, f"{name}{uuid.uuid4().hex[:6]}", *site.sizes)
        site.save()
    if restart or missing or not kept:
        _progress(kind, "restarting")
        cluster.stop()
        cluster.start()
    return cluster


def _volumes_of(row: Row) -> str | None:
    """The key of the volumes that the row needs."""
    if row.volume == "new":
        return None
    if row in WIDE_ROWS:
        return "wide"
    if row == SIXTEEN:
        return "guests"
    return "aged" if row == AGED or row.volume != "filled" else "full"


def _full(cluster: Cluster, name: str, size_bytes: int, wide_bytes: int) -> list[Volume]:
    return [Volume(cluster, name, size_bytes)]


def _guests(cluster: Cluster, name: str, size_bytes: int, wide_bytes: int) -> list[Volume]:
    each_bytes = max(1, size_bytes // (4 * GUESTS) // OBJECT_BYTES) * OBJECT_BYTES
    return [Volume(cluster, f"{name}-{number}", each_bytes) for number in range(GUESTS)]


def _aged(cluster: Cluster, name: str, size_bytes: int, wide_bytes: int) -> list[Volume]:
    """After each snapshot, one block in 256 is written."""
    volume = Volume(cluster, name, max(1, size_bytes // 2 // OBJECT_BYTES) * OBJECT_BYTES)
    for number in range(SNAPSHOTS):
        cluster.take_snapshot(name, f"age{number}")
        scatter(cluster, name, volume.size_bytes, volume.size_bytes // BLOCK_BYTES // 256)
    return [volume]


def _wide(cluster: Cluster, name: str, size_bytes: int, wide_bytes: int) -> list[Volume]:
    if not isinstance(cluster, Sheepdog):
        # An object map would add a write for each new object, and plays no part in requests to existing ones.
        return [WideVolume(cluster, name, wide_bytes, ["--image-feature", "layering,exclusive-lock"])]
    volume = WideVolume(cluster, name, wide_bytes)
    fill_layouts(cluster, name, HOSTS * wide_bytes // OBJECT_BYTES)
    return [volume]


# The wide volume comes last, because it leaves Sheepdog stopped.
MAKERS: dict[str, Callable[[Cluster, str, int, int], list[Volume]]] = {
    "full": _full,
    "guests": _guests,
    "aged": _aged,
    "wide": _wide,
}


@dataclass(frozen=True)
class Prepared:
    """A running cluster with the volumes for the rows."""

    cluster: Cluster
    volumes: dict[str, list[Volume]]

    def measure(self, row: Row, plan: Plan) -> Sample:
        key = _volumes_of(row)
        if key is None:
            return measure_new(self.cluster, row, plan)
        guests = [Guest(volume.name, volume.size_bytes, row) for volume in self.volumes[key]]
        if row == SIXTEEN:
            return measure_load(self.cluster, guests, plan)
        if row == NEIGHBOUR:
            size_bytes = guests[0].size_bytes // 4
            with new_volume(self.cluster, size_bytes) as loud:
                return measure_load(self.cluster, [*guests, Guest(loud, size_bytes, STREAM, counts=False)], plan)
        return self.volumes[key][0].measure(row, plan)


def _limits(results: Results) -> str:
    """The longest request, and the CPU time of the busiest thread for each request."""
    head = ["row"]
    for name in next(iter(results.values())):
        head += [f"{name}: longest, ms", "busiest thread, µs"]
    lines = [
        [
            f"`{row.name}`",
            *(significant(figure) for one in samples.values() for figure in (one.longest_ms, one.thread_us)),
        ]
        for row, samples in results.items()
    ]
    return markdown(head, lines, 1)


def _cost_of_size(results: Results) -> str | None:
    """The CPU time on the wide volume divided by that on the full one, for the loads that ran on both."""
    by_name = {row.name: samples for row, samples in results.items()}
    lines = [
        [f"`{name}`", *(significant(wide[system].cpu_us / one.cpu_us, 2) for system, one in samples.items())]
        for name, samples in by_name.items()
        if (wide := by_name.get(WIDE + name))
    ]
    head = ["row", *(f"{system}: CPU, wide / full" for system in next(iter(results.values())))]
    return markdown(head, lines, 1) if lines else None
