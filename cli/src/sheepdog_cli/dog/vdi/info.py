"""``dog vdi info``: one volume as a whole."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import asdict

from typer import Typer

from sheepdog.client.management import SavedState, VolumeDetails
from sheepdog.model import labels
from sheepdog.model.census_health import counts_text
from sheepdog.model.disk_classes import ANY
from sheepdog.model.plural import plural
from sheepdog.model.sizes import format_bytes, format_size
from sheepdog.model.trash import NAME_PREFIX
from sheepdog_cli.dog.management import api_name, cluster, failing
from sheepdog_cli.dog.options import Json
from sheepdog_cli.dog.output import minute_text, print_json
from sheepdog_cli.dog.session import Session, as_text
from sheepdog_cli.dog.vdi.options import VolumeName

SNAPSHOTS_MAX = 10  # the newest ones are listed

app = Typer()


@app.command("info")
def info(session: Session, shown: VolumeName, as_json: Json = False) -> None:
    """Show the size, redundancy, snapshots, attachments, jobs and last backup of a volume."""
    with failing(f"describe {shown}"):
        found = cluster(session).volume_details(api_name(shown))
    if as_json:
        print_json(asdict(found))
    else:
        sys.stdout.writelines(f"{title:14}{as_text(text)}\n" for title, text in _lines(found))


def _lines(found: VolumeDetails) -> Iterator[tuple[str, str]]:
    volume = found.volume
    yield "Name", volume.name
    yield "Id", f"{volume.id} (vid {volume.vid:x})"
    yield "State", f"{volume.state}: {volume.reason}" if volume.reason else volume.state
    yield "Size", f"{format_size(volume.size_bytes)} in objects of {format_size(volume.object_bytes)}"
    yield "Stored", _stored(found)
    yield "Redundancy", _redundancy(found)
    yield "Objects", "not counted; see 'dog cluster health'" if found.objects is None else counts_text(found.objects)
    yield "Class", volume.disk_class or ANY
    yield "Encrypted", "yes" if volume.encrypted else "no"
    yield "Cache", "write-back" if volume.write_back else "write-through"
    yield "Parent", _parent(found)
    yield "Snapshots", str(len(found.snapshots))
    for snapshot in sorted(found.snapshots, key=lambda one: -one.number)[:SNAPSHOTS_MAX]:
        yield "", f"{snapshot.number}  {minute_text(snapshot.taken)}  {snapshot.tag}".rstrip()
    if len(found.snapshots) > SNAPSHOTS_MAX:
        yield "", f"and {plural(len(found.snapshots) - SNAPSHOTS_MAX, 'older one')}"
    attached = volume.attachments
    hosts = "any host may write" if attached is None else f"{', '.join(attached.hosts) or 'none'} ({attached.mode})"
    yield "Attachments", hosts
    yield "Limits", str(volume.limits)
    yield "Labels", labels.shown(volume.labels) or "none"
    jobs = [job.what + (f" ({100 * job.done // job.total} %)" if job.total else "") for job in found.jobs]
    for number, text in enumerate(jobs or ["none"]):
        yield "" if number else "Jobs", text
    yield "Last backup", _saved(found.backup)
    if found.mirror is not None:
        yield "Last mirror", _saved(found.mirror)


def _stored(found: VolumeDetails) -> str:
    own, shared = found.volume.allocated_bytes, found.volume.shared_bytes
    if found.real_bytes is not None:
        alone = "" if found.exclusive_bytes is None else f", of which {format_bytes(found.exclusive_bytes)} exclusive"
        return f"{format_bytes(found.real_bytes)} real{alone}"
    if own is None or shared is None:
        return "unknown"
    return f"{format_size(own)} in its own objects, and {format_size(shared)} in shared ones"


def _redundancy(found: VolumeDetails) -> str:
    declared = found.volume.redundancy
    others = [f"{plural(count, 'object')} with {its}" for its, count in found.redundancies.items() if its != declared]
    return f"{declared}, but {' and '.join(others)}" if others else declared


def _parent(found: VolumeDetails) -> str:
    if found.parent is None:
        return "none"
    trashed = found.parent.startswith(NAME_PREFIX.decode())
    return "a volume in the trash" if trashed else f"snapshot {found.parent_snapshot} of {found.parent}"


def _saved(state: SavedState | None) -> str:
    return "none" if state is None else f"{minute_text(state.time)}, {state.where}"
