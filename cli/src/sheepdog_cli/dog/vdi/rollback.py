"""``dog vdi rollback``: back to a snapshot."""

from __future__ import annotations

import sys
from contextlib import suppress

from typer import Typer

from sheepdog.client import orders, volume
from sheepdog.errors import ProtocolError, RequestError, TransportError
from sheepdog.model.inode import InodeHeader
from sheepdog.model.settings import DETAILS, INCOMPLETE, Change
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.options import Raw, Verbose
from sheepdog_cli.dog.output import confirm
from sheepdog_cli.dog.session import Quit, Session, complain, describe, fail, misuse, name_bytes
from sheepdog_cli.dog.values import NO_SELECTOR
from sheepdog_cli.dog.vdi.closed_names import STREAM_RESTORE
from sheepdog_cli.dog.vdi.common import complain_object, create_like, open_inode
from sheepdog_cli.dog.vdi.delete import NotOpened, Pace, delete, refuse_used, wait_freed
from sheepdog_cli.dog.vdi.options import Batch, ForceOpen, Interval, Snapshot, VolumeName

QUESTION = "This operation discards any changes made since the previous\nsnapshot was taken.  Continue? [yes/no]: "
ADVICE = "Use -f to proceed anyway."

app = Typer()


@app.command("rollback", context_settings=classic("saphfrvTBI", forgotten="s"))
def rollback(
    session: Session,
    shown: VolumeName,
    selector: Snapshot = NO_SELECTOR,
    force: ForceOpen = False,
    batch: Batch = None,
    pause_s: Interval = 0,
    raw: Raw = False,
    verbose: Verbose = False,
) -> None:
    """Roll a volume back to a snapshot."""
    if not selector:
        misuse("Please specify the '-s' option")
    header = open_inode(session, shown, selector, header_only=True).header
    if not force:
        with suppress(RequestError, TransportError, ProtocolError):  # no working vdi; else the order says so, too
            refuse_used(session, shown, NO_SELECTOR, f"Failed to roll {shown} back", ADVICE)
        confirm(QUESTION)
    try:
        note = _interrupted_restore(session, shown)
        answer = orders.order(
            session.call,
            "rollback",
            name=name_bytes(shown),
            # By its id, which is what was looked at; another snapshot may have the tag by now.
            id=header.snap_id,
            force=force,
            batch=batch or 0,
            pause=1000 * pause_s,
        )
        if note:
            opened = [Change(INCOMPLETE, name_bytes(shown), None)]
            orders.change_each(session.call, {orders.Expected(name_bytes(shown), note=note): opened})
    except RequestError as error:
        if error.result == Result.VDI_LOCKED:
            fail(f"Failed to roll {shown} back: {error}. {ADVICE}")
        if isinstance(error.__cause__, volume.ObjectWriteError):
            complain_object(error)
            complain(f"Failed to delete {shown}: {describe(error.result)}")
            fail("Failed to delete the current state")
        complain(f"Failed to create VDI {shown}: {describe(error.result)}")
        fail("The current state is unchanged")
    except (TransportError, ProtocolError):
        fail(f"Failed to create VDI {shown}: {describe(Result.EIO)}")
    if answer is None:
        vid = _in_steps(session, shown, header, Pace(batch, pause_s))
    else:
        vid = int(answer["vid"])
        if answer.get("keys") == "snapshot":
            complain(f"{shown} now opens with the passphrases that it had when the snapshot was made.")
        if answer.get("gone"):
            wait_freed(session, f"The former state of {shown}", int(answer["gone"]))
    if verbose:
        prefix = "" if raw else "New VDI ID of rollbacked VDI: "
        sys.stdout.write(f"{prefix}{vid:x}\n")


def _interrupted_restore(session: Session, shown: str) -> str:
    """The note that ``dog vdi restore`` has left on the volume, which a rollback ends; empty if it is complete.

    :raises Quit: it is incomplete for another reason; said on stderr.
    """
    _, note = orders.settings(session.call, INCOMPLETE).get(name_bytes(shown), (0, ""))
    if note and not note.startswith(STREAM_RESTORE):
        fail(f"Failed to roll {shown} back: it {note.partition(DETAILS)[0]}")
    return note


def _in_steps(session: Session, shown: str, header: InodeHeader, pace: Pace) -> int:
    """With the protocol's own requests."""
    try:
        # Without a working vdi there is nothing to discard: an earlier rollback was interrupted behind this.
        delete(session, shown, missing_ok=True, pace=pace)
    except (NotOpened, Quit):
        fail("Failed to delete the current state")
    try:
        return create_like(session, name_bytes(shown), header, base_vid=header.vdi_id).vid
    except RequestError as error:
        fail(f"Failed to create VDI {shown}: {error}")
    except TransportError:
        fail(f"Failed to create VDI {shown}: {describe(Result.EIO)}")
