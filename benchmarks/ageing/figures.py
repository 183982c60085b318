"""What a cluster costs, as seen from outside. A figure of a host is that of the host where it is largest."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import cbor2

from sheepdog.daemon.control.metadata import log as metadata_log
from sheepdog.model.ids import is_data, vid_of
from sheepdog.model.settings import JOB, TOKEN
from sheepdog.toolkit.records import read_records
from sheepdog_store_packs.layout import HOLE, Layout, runs_without
from sheepdog_store_packs.testing import packed_shards

from ..many_volumes import command_costs
from ..rows import KiB, MiB
from ..space import resident_mib
from .site import BLOCK_BYTES, BUSY_BYTES, Site

Figures = dict[str, float]

RUNNING, RESTARTED = "memory, MiB", "memory after a restart, MiB"
FILES, PACKS, EPOCHS = "files, without those of epochs", "packs", "epochs"
STORED = "KiB in packs, checksums and the index"
RAFT, METADATA, OTHER = "KiB of Raft's files", "KiB of the file `metadata` and its copy", "KiB in other files"
INDEX_ROWS, METADATA_ROWS, JOBS = "layouts in the index", "other rows of metadata", "rows of jobs"
TOKENS = "rows of tokens"
OPEN_FILES, READS = "open files", "disk reads for each MiB of the busy volume"
LAYERS = "most layers in an object of the busy volume"
START, GREETING, JOIN = "CPU time of a start, ms", "greeting, bytes", "traffic of a join, KiB"

UNCOUNTED = re.compile(r"(sheep|audit)\.log.*|log|reserve|index\.db-wal")
"""The files of messages, and those whose size is fixed or limited whatever the cluster stores."""
REPEATS = 15  # of each command


def at_rest(site: Site) -> Figures:
    """The counts that can be read without disturbing the cluster."""
    busy = site.api.get_volume("busy").vid
    hosts = [_of_host(site, host, busy) for host in site.cluster.members]
    return {name: max(host[name] for host in hosts) for name in hosts[0]}


def of_events(site: Site) -> Figures:
    """Replaces the last host, and restarts the first one."""
    cluster = site.cluster
    figures = {RUNNING: resident_mib(cluster.network.pids(0)), JOIN: site.replace_host() / KiB}
    figures[START] = site.reboot(0) * 1e3
    figures[RESTARTED] = resident_mib(cluster.network.pids(0))
    log = (cluster.data_directory(0) / "sheep.log").read_text(errors="replace")
    return figures | {GREETING: int(re.findall(r"greeting of (\d+) bytes", log)[-1])}


def of_commands(site: Site, prefix: str) -> Figures:
    """The median CPU time of all hosts for each command."""
    cluster = site.cluster
    pids = [pid for host in cluster.members for pid in cluster.network.pids(host)]
    costs = command_costs(site.api, pids, cluster.network.host(1), prefix, REPEATS)
    return {f"CPU time to {title}, ms": cost for title, cost in costs.items()}


def _of_host(site: Site, host: int, busy: int) -> Figures:
    base, disk = site.cluster.data_directory(host), site.disks[host]
    figures: Figures = dict.fromkeys((FILES, PACKS, EPOCHS, STORED, RAFT, METADATA, OTHER), 0)
    for path, size in (*_files(base), *_files(disk)):
        if path.parent.name == "epoch" or path.name.startswith("epoch-"):
            figures[EPOCHS] += path.parent.name == "epoch"
            continue
        figures[FILES] += 1
        figures[PACKS] += path.suffix == ".pack"
        if not UNCOUNTED.fullmatch(path.name):
            kinds = {"packs": STORED, "raft": RAFT}
            figures[METADATA if path.name == "metadata" else kinds.get(path.parent.name, OTHER)] += size / KiB
    shards, tables = packed_shards(disk), _tables(base / "metadata")
    newest = [one.layout for one in shards if one.live and is_data(one.name.oid) and vid_of(one.name.oid) == busy]
    (pid,) = site.cluster.network.pids(host)
    return figures | {
        INDEX_ROWS: len(shards),
        JOBS: tables[JOB],
        TOKENS: tables[TOKEN],
        METADATA_ROWS: tables.total() - tables[JOB] - tables[TOKEN],
        OPEN_FILES: len(os.listdir(f"/proc/{pid}/fd")),
        LAYERS: max((len(set(layout.layers) - {HOLE}) for layout in newest), default=0),
        READS: sum(map(_reads, newest)) / (BUSY_BYTES // MiB),
    }


def _files(top: Path) -> Iterator[tuple[Path, int]]:
    """With their allocated bytes."""
    for directory, _, names in os.walk(top):
        for path in (Path(directory, name) for name in names):
            with suppress(FileNotFoundError):
                yield path, path.lstat().st_blocks * 512


def _tables(path: Path) -> Counter[str]:
    """The number of rows in each table of metadata."""
    data = path.read_bytes()
    stored = metadata_log.unpack(data, cbor2.loads(next(iter(read_records(data)))[0])[1])
    assert stored is not None, "the cluster is that of the first record"
    return Counter(table for table, *_ in stored.rows.all())


def _reads(layout: Layout) -> int:
    """For requests of 1 MiB, each of which reads its largest layer at once, and then each run of the others."""
    count = 0
    for first in range(0, len(layout.layers), MiB // BLOCK_BYTES):
        layers = layout.layers[first : first + MiB // BLOCK_BYTES]
        largest = max(set(layers), key=layers.count)
        count += (largest != HOLE) + sum(layer != HOLE for *_, layer in runs_without(layers, largest))
    return count
