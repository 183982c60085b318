"""``dog store``: inspects the directories of stopped nodes, without a cluster and without changing them."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Annotated

from typer import Argument, Option, Typer

from sheepdog.errors import SheepdogError
from sheepdog.model.inert import inert
from sheepdog.model.plural import plural
from sheepdog.model.policy import redundancy_text
from sheepdog.model.sizes import format_size
from sheepdog.toolkit.directories import may_exist
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.output import Progress
from sheepdog_cli.dog.session import (
    EXIT_EXISTS,
    EXIT_MISSING,
    EXIT_SYSTEM,
    EXIT_USAGE,
    complain,
    fail,
    name_bytes,
    name_text,
    pad,
    reporting,
)
from sheepdog_cli.dog.snapshot_names import splits
from sheepdog_cli.dog.values import NO_SELECTOR, Selector, parse_snapshot

if TYPE_CHECKING:
    from sheepdog.daemon.data.storage.offline.node import StoppedNode
    from sheepdog.daemon.repair.recovery.offline.volumes import OfflineVolumes, Piece, Volume

app = Typer(name="store")

Paths = Annotated[list[str], Argument(metavar="<path>...")]


def _open(paths: Sequence[str]) -> list[StoppedNode]:
    from sheepdog.daemon.data.storage.offline.node import StoppedNode
    from sheepdog.plugins import read_stopped_disk

    with reporting(SheepdogError, code=EXIT_USAGE):
        return [StoppedNode(path, read_stopped_disk) for path in paths]


def _gather(paths: Sequence[str]) -> OfflineVolumes:
    from sheepdog import plugins
    from sheepdog.daemon.repair.recovery.offline.volumes import OfflineVolumes

    nodes = _open(paths)
    with reporting(SheepdogError, code=EXIT_USAGE):
        offline = OfflineVolumes(nodes, plugins.installed_redundancies())
    problems = [problem for source in offline.ages.sources for problem in source.node.problems]
    for line in problems + offline.ages.remarks:
        complain(inert(line))
    return offline


@app.command("check", context_settings=classic("hT"))
def check_store(paths: Paths) -> None:
    """Verify the files and the data of stopped nodes.

    Each path is that of one node, as given to ``sheep``: BASE or BASE,DISK,... The directory of its journal may
    stand among the disks. If anything is damaged, it exits with 1.
    """
    from sheepdog.daemon.data.storage.offline.checking import check, live_keys
    from sheepdog.toolkit.filestore.disk import file_name

    damaged = False
    for node in _open(paths):
        progress, lines, unchecked = Progress(len(live_keys(node)), count=True), list(node.problems), 0
        for key, unreadable, doubtful, without_checksums in check(node):
            if unreadable:
                lines.append(f"{file_name(key)}: {plural(unreadable, 'block is', 'blocks are')} missing or corrupt")
            elif doubtful:
                lines.append(f"{file_name(key)}: {plural(doubtful, 'block')} may be outdated")
            unchecked += bool(without_checksums)
            progress.advance(1)
        for line in lines:
            print(inert(line))
        shards, verdict = (
            plural(progress.total, "replica or shard", "replicas and shards"),
            plural(len(lines), "problem"),
        )
        print(f"{node.base}: {shards}, {unchecked} without checksums, {verdict}")
        damaged = damaged or bool(lines)
    if damaged:
        fail("A node repairs itself from the other hosts when it starts. 'dog store export' saves what is readable.")


@app.command("list", context_settings=classic("hT"))
def list_store(
    paths: Paths,
    objects: Annotated[bool, Option("--objects", help="list the replicas and shards instead")] = False,
) -> None:
    """List the volumes and snapshots in the directories of stopped nodes.

    The last column says of how many of a volume's objects these directories have a replica or shard.
    """
    if objects:
        _list_objects(_open(paths))
        return
    offline = _gather(paths)
    volumes, unreadable = offline.volumes()
    rows = [("Name", "Snapshot", "Tag", "Size", "VDI id", "Copies", "Objects")]
    for volume in sorted(volumes, key=lambda one: (one.header.name, one.header.snap_id)):
        header, found = volume.header, "?"
        try:
            named, unsure, _ = offline.block_map(volume)
            if all(unsure.values()):
                found = f"{len(offline.oids.intersection(named.values()))}/{len(named)}"
        except SheepdogError as error:
            complain(f"{name_text(header.name)}: {error}")
        snapshot, tag = (str(header.snap_id), name_text(header.tag)) if header.is_snapshot else ("-", "")
        size, copies = format_size(header.vdi_size), redundancy_text(volume.copies, volume.policy)
        rows.append((name_text(header.name), snapshot, tag or "-", size, f"{header.vdi_id:x}", copies, found))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        print("  ".join(map(pad, row, widths, strict=False)).rstrip())
    for vid in unreadable:
        complain(f"the inode of the volume with the id {vid:x} cannot be read")


def _list_objects(nodes: Iterable[StoppedNode]) -> None:
    from sheepdog.toolkit.filestore.disk import file_name

    for node in nodes:
        for key, versions in sorted(node.versions.items()):
            for one in versions:
                state = "kept" if one.superseded else "live" if one.stale is None else f"stale.{one.stale}"
                print(file_name(key), one.size, state, node.base)


@app.command("export", context_settings=classic("sfhT"))
def export_store(
    name: Annotated[str, Argument(metavar="<vdiname>")],
    target: Annotated[str, Argument(metavar="<file>")],
    paths: Paths,
    snapshot: Annotated[
        Selector, Option("-s", "--snapshot", parser=parse_snapshot, help="snapshot, by id or tag")
    ] = NO_SELECTOR,
    force: Annotated[bool, Option("-f", "--force", help="overwrite an existing file")] = False,
) -> None:
    """Write what is readable of a volume to a raw image, from the directories of stopped nodes.

    The command lists the ranges that are unreadable or may be outdated, and then exits with 1. Unreadable ranges are
    zeros in the image. It says if the directories cannot show that they hold the cluster's last state, and exits with 1
    unless they are those of most hosts.
    """
    offline = _gather(paths)
    volume = _find(offline, name, snapshot)
    if may_exist(target) and not (force and os.path.isfile(target)):
        fail(f"{target} exists; {'it must be a regular file' if force else '-f overwrites it'}", EXIT_EXISTS)
    try:
        block_map, size = offline.block_map(volume), volume.header.vdi_size
        used = len(block_map.objects.keys() | block_map.unsure.keys()) << volume.header.block_size_shift
        progress = Progress(min(size, used) if block_map.certain else size)
        flaws = _write(target, size, offline.pieces(volume, block_map), progress)
    except SheepdogError as error:
        fail(f"cannot export {name}: {error}")
    except OSError as error:
        fail(f"cannot write {target}: {error.strerror}", EXIT_SYSTEM)
    if volume.encrypted:
        print(f"{target} is encrypted with LUKS, and opens with the volume's passphrase")
    doubt = "may be outdated or corrupt" if volume.policy else "may be outdated"
    for offset, end, unreadable in flaws:
        print(f"bytes {offset} to {end - 1} {'are unreadable' if unreadable else doubt}")
    verdict = offline.ages.last_state()
    if verdict.text:
        complain(f"These directories cannot show that they hold the cluster's last state: {verdict.text}")
    if flaws:
        amount = format_size(sum(end - offset for offset, end, _ in flaws))
        fail(f"{amount} of {target} cannot be trusted; add the directories of further hosts, if any")
    if not verdict.likely:
        fail(f"{target} has the newest data that they hold; add the directories of further hosts, if any")


def _find(offline: OfflineVolumes, name: str, snapshot: Selector) -> Volume:
    from sheepdog.daemon.repair.recovery.offline.volumes import present_one

    volumes = offline.volumes()[0]
    names = {one.header.name for one in volumes}
    if not snapshot and name_bytes(name) not in names:
        for shorter, rest in (way for way in splits(name) if name_bytes(way[0]) in names):
            name, snapshot = shorter, parse_snapshot(rest)
            break
    headers = [(one.header, one) for one in volumes if one.header.name == name_bytes(name)]
    typed = snapshot.tag or snapshot.digits
    tagged = [one for header, one in headers if header.is_snapshot and header.tag == typed]
    numbered = [one for header, one in headers if header.is_snapshot and header.snap_id == snapshot.snap_id]
    found = (numbered or tagged) if snapshot else [one for header, one in headers if not header.is_snapshot]
    if not found:
        what = f"the snapshot {name_text(typed)} of {name}" if snapshot else name
        fail(f"these directories have no inode of {what}; 'dog store list' shows what they have", EXIT_MISSING)
    return present_one(found)


def _write(target: str, size: int, pieces: Iterable[Piece], progress: Progress) -> list[tuple[int, int, bool]]:
    """Returns the ranges that cannot be trusted: their begin and end, and whether they are unreadable."""
    from sheepdog.contracts.stopped_disks import Trust
    from sheepdog.toolkit.filestore import io

    flaws: list[tuple[int, int, bool]] = []
    with open(os.open(target, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        os.fchmod(file.fileno(), 0o600)  # also if it has existed
        file.truncate(size)
        for offset, length, trust, data in pieces:
            for begin, end in io.nonzero_runs(memoryview(data), 0):
                io.write_all(file.fileno(), memoryview(data)[begin:end], offset + begin)
            if trust <= Trust.DOUBTFUL:
                joined = flaws and flaws[-1][1:] == (offset, not trust)
                flaws.append((flaws.pop()[0] if joined else offset, offset + length, not trust))
            progress.advance(length)
        os.fsync(file.fileno())
    progress.end()
    return flaws
