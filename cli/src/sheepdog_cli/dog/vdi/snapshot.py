"""``dog vdi snapshot``: of one vdi as the original does it, of several by an order, which freezes all at one moment."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Sequence
from typing import Annotated

from typer import Option, Typer

from sheepdog.client import volume
from sheepdog.client.orders import order
from sheepdog.errors import RequestError, TransportError
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.options import Raw, Verbose
from sheepdog_cli.dog.session import Session, Usage, complain, describe, fail, misuse, name_bytes
from sheepdog_cli.dog.values import NO_SELECTOR, Selector
from sheepdog_cli.dog.vdi.common import create_like, failing_with, open_inode
from sheepdog_cli.dog.vdi.options import Labels, Snapshot, VolumeNames
from sheepdog_cli.dog.vdi.selection import chosen

app = Typer()


@app.command("snapshot", context_settings=classic("saphrvTR"))
def snapshot(
    session: Session,
    given: VolumeNames = None,
    selector: Snapshot = NO_SELECTOR,
    if_changed: Annotated[
        bool, Option("-R", "--reduce-identical-snapshots", help="no snapshot if nothing changed since the last one")
    ] = False,
    label: Labels = None,
    raw: Raw = False,
    verbose: Verbose = False,
) -> None:
    """Snapshot a volume, or several volumes at the same point in time."""
    names = chosen(session, given, label) if label else given
    if not names:
        raise Usage
    if selector.snap_id:
        misuse("Please specify a non-integer value for a snapshot tag name")
    if len(names) == 1:
        _of_one(session, names[0], selector, if_changed=if_changed, raw=raw, verbose=verbose)
        return
    if not selector.tag:
        lines = ["Snapshots of several volumes require a tag: -s TAG; nothing was done"]
        if len(names) == 2:
            typed = f"-s {shlex.quote(names[1])} {shlex.quote(names[0])}"
            lines.append(f"Perhaps you mean: dog vdi snapshot{session.target} {typed}")
        misuse(*lines)
    _of_several(session, names, selector.tag, if_changed=if_changed, raw=raw, verbose=verbose)


def _of_several(
    session: Session, names: Sequence[str], tag: bytes, *, if_changed: bool, raw: bool, verbose: bool
) -> None:
    if if_changed and not any(_has_own_objects(session, shown) for shown in names):
        if verbose:
            complain(f"{', '.join(names)} don't have their own objects, skipping creation of snapshots")
        return
    shown = ", ".join(names)
    try:
        answer = order(session.call, "snapshot", names=[name_bytes(name) for name in names], tag=tag, room=16 * 1024)
    except RequestError as error:
        fail(f"No snapshot was made of {shown}: {error}")
    except TransportError:
        fail(f"Failed to create snapshots of {shown}: {describe(Result.EIO)}")
    if answer is None:
        fail("This sheep runs a release that can snapshot only one volume at a time")
    if verbose:
        for name, (vid, frozen) in zip(names, answer["vids"], strict=True):
            if raw:
                sys.stdout.write(f"{vid:x} {frozen:x}\n")
            else:
                sys.stdout.write(
                    f"{name}: new VID of original VDI: {vid:x}, VDI ID of newly created snapshot: {frozen:x}\n"
                )


def _of_one(session: Session, shown: str, selector: Selector, *, if_changed: bool, raw: bool, verbose: bool) -> None:
    name = name_bytes(shown)
    if if_changed and not _has_own_objects(session, shown):
        if verbose:
            complain(f"VDI {shown} doesn't have its own objects, skipping creation of snapshot")
        return
    _check_tag_is_free(session, shown, name, selector.tag)
    inode = open_inode(session, shown, header_only=True)
    header = inode.header
    if header.is_hypervolume:
        fail("creating a snapshot of hypervolume is not supported")
    with failing_with(None):
        # The daemon copies the tag with the inode that it sets aside, so the tag must stand there before.
        volume.set_tag(inode, selector.tag)
    try:
        made = create_like(session, name, header, base_vid=header.vdi_id, snapshot=True)
    except RequestError as error:
        fail(f"Failed to create snapshot for {shown}: {error}")
    except TransportError:
        fail(f"Failed to create snapshot for {shown}: {describe(Result.EIO)}")
    if verbose:
        # If somebody else was quicker, the snapshot is of what was the working vdi by then, and the sheep says its id.
        frozen = made.attr_id or header.vdi_id
        if raw:
            sys.stdout.write(f"{made.vid:x} {frozen:x}\n")
        else:
            sys.stdout.write(_made(made.vid, frozen))


def _made(vid: int, frozen: int) -> str:
    return f"new VID of original VDI: {vid:x}, VDI ID of newly created snapshot: {frozen:x}\n"


def _has_own_objects(session: Session, shown: str) -> bool:
    inode = open_inode(session, shown)
    return any(vid == inode.vid for _, vid in inode.map.items())


def _check_tag_is_free(session: Session, shown: str, name: bytes, tag: bytes) -> None:
    try:
        found = volume.find_vdi(session.call, name, tag=tag)
    except TransportError:
        fail(f"Failed to create snapshot for {shown}: {describe(Result.EIO)}")
    except RequestError as error:
        if error.result == Result.NO_TAG:
            return
        fail(f"Failed to create snapshot for {shown}: {error}")
    with failing_with(f"Failed to create snapshot for {shown}: {describe(Result.EIO)}"):
        inode = volume.Inode.read(session.call, found.vid, header_only=True)
    if inode.header.is_snapshot:
        text = tag.decode(errors="surrogateescape")
        fail(f"Failed to create snapshot for {shown}, maybe snapshot id (0) or tag ({text}) is existed")
