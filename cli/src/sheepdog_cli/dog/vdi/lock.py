"""``dog vdi lock``: lists and releases the locks of volumes."""

from __future__ import annotations

import sys
from collections.abc import Iterable

from typer import Typer

from sheepdog.client import admin, volume
from sheepdog.errors import RequestError, TransportError
from sheepdog.model.inode import InodeHeader
from sheepdog.model.node import NodeId
from sheepdog.model.vdi_state import LockState, SharedState, VdiState
from sheepdog.wire.opcodes import Op
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.options import Json
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import (
    EXIT_SYSTEM,
    Session,
    classic_words,
    column_width,
    ending,
    fail,
    name_bytes,
    name_text,
    pad,
)
from sheepdog_cli.dog.values import NO_SELECTOR, Selector
from sheepdog_cli.dog.vdi.common import as_tag, failing_with, flag_of
from sheepdog_cli.dog.vdi.options import Snapshot, VolumeName
from sheepdog_cli.dog.vdi.walk import walk

LOCK_NORMAL = 0
LOCK_SHARED = 1

app = Typer(
    name="lock",
    help="List or release volume locks.",
    context_settings=classic("saphT", synopsis="<vdiname>", forgotten="s"),
)


def node_text(node: NodeId) -> str:
    """A node as the daemon's log spells it."""
    host = node.host
    return f"IPv{6 if ':' in host else 4} ip:{host} port:{node.port}"


def _states(session: Session) -> dict[int, VdiState]:
    with ending("Failed to get VDI state", EXIT_SYSTEM):
        return {state.vid: state for state in admin.vdi_states(session.call)}


def _owners(state: VdiState) -> list[tuple[NodeId, str]]:
    if state.lock_state is LockState.LOCKED and state.owner is not None:
        return [(state.owner, "")]
    names = {SharedState.MODIFIED: "modified", SharedState.SHARED: "shared", SharedState.INVALIDATED: "invalidated"}
    return [(one.node, names[one.state]) for one in state.participants]


@app.command("list")
def list_locks(session: Session, as_json: Json = False) -> None:
    """List the locked volumes."""
    states = _states(session)
    out = sys.stdout.write
    locked = {vid for vid, state in states.items() if state.lock_state is not LockState.UNLOCKED}
    headers: Iterable[InodeHeader] = (one.header for one in walk(session, maps=True) if one.header.vdi_id in locked)
    names, tags = 8, 13
    if sys.stdout.isatty():
        headers = list(headers)
        names = column_width((name_text(header.name) for header in headers), names)
        tags = column_width((name_text(header.tag) for header in headers), tags)
    if not as_json:
        out(f"  {'Name':{names}}     Id  VDI id  {'Tag':{tags}}  Owner node(s)\n")
    documents = []
    for header in headers:
        state = states[header.vdi_id]
        snap_id = header.snap_id if header.is_snapshot else 0
        name, tag = name_text(header.name), name_text(header.tag)
        owners = _owners(state)
        if as_json:
            documents.append(
                {
                    "name": name,
                    "snap_id": snap_id,
                    "vid": f"{header.vdi_id:x}",
                    "tag": tag,
                    "shared": state.lock_state is LockState.SHARED,
                    "owners": [{"host": node.host, "port": node.port, "state": word} for node, word in owners],
                }
            )
            continue
        out(f"{flag_of(header)} {pad(name, names)}  {snap_id:5d}  {header.vdi_id:6x}  {pad(tag, tags)} ")
        for node, word in owners:
            out(f" {node_text(node)}" + (f"({word})" if word else ""))
        out("\n")
    if as_json:
        print_json(documents)


def _description(name: str, selector: Selector, vid: int | None) -> str:
    parts = []
    if selector.tag:
        parts.append(f"tag={name_text(selector.tag)}")
    elif selector.snap_id:
        parts.append(f"snapid={selector.snap_id}")
    if vid is not None:
        parts.append(f"vid={vid:x}")
    return f"{name} ({', '.join(parts)})" if parts else name


@app.command("unlock")
def unlock(session: Session, name: VolumeName, selector: Snapshot = NO_SELECTOR) -> None:
    """Release a lock by force."""
    try:
        vid = volume.find_vdi(session.call, name_bytes(name), snap_id=selector.snap_id, tag=selector.tag).vid
    except (RequestError, TransportError) as error:
        tagged = as_tag(session, name, selector, error)
        if tagged is not None:
            unlock(session, name, tagged)
            return
        fail(f"Failed to find VDI {_description(name, selector, None)}: {classic_words(error)}")
    state = _states(session).get(vid)
    if state is None or state.lock_state is LockState.UNLOCKED:
        fail(f"VDI {_description(name, selector, vid)} is not locked")
    kind = LOCK_NORMAL if state.lock_state is LockState.LOCKED else LOCK_SHARED
    with failing_with(None):
        session.simple(Op.RELEASE_VDI, variant=volume.pack_vdi_variant(base_vid=vid, lock_type=kind))
