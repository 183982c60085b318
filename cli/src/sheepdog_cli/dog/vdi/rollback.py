"""``dog vdi rollback``: rolls a volume back to a snapshot."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import NoReturn

from typer import Typer

from sheepdog.client.management import Incomplete, SheepTooOld
from sheepdog.errors import ProtocolError, SheepdogError, TransportError, VdiLocked
from sheepdog.model.inode import InodeHeader
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import api_name, cluster
from sheepdog_cli.dog.options import Raw, Verbose
from sheepdog_cli.dog.output import confirm
from sheepdog_cli.dog.session import EXIT_FAILURE, REQUEST_ERRORS, Quit, Session, classic_words, complain, fail, misuse
from sheepdog_cli.dog.values import NO_SELECTOR
from sheepdog_cli.dog.vdi.common import complain_object, create_like, open_inode
from sheepdog_cli.dog.vdi.delete import Pace, delete, refuse_used, wait_freed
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
        with suppress(*REQUEST_ERRORS):  # no working volume, or an error that the rollback reports too
            refuse_used(session, shown, NO_SELECTOR, f"Failed to roll {shown} back", ADVICE)
        confirm(QUESTION)
    try:
        # By the id that was looked up, because another snapshot may have the tag by now.
        done = cluster(session).roll_back(
            (api_name(shown), header.snap_id), force=force, batch=batch or 0, pause_s=pause_s
        )
    except SheepTooOld:
        vid = _in_steps(session, shown, header, Pace(batch, pause_s))
    except SheepdogError as error:
        _refused(shown, error)
    else:
        vid = done.vid
        if done.old_passphrases:
            complain(f"{shown} now opens with the passphrases that it had when the snapshot was made.")
        wait_freed(session, f"The former state of {shown}", done.job)
    if verbose:
        prefix = "" if raw else "New VDI ID of rollbacked VDI: "
        sys.stdout.write(f"{prefix}{vid:x}\n")


def _refused(shown: str, error: SheepdogError) -> NoReturn:
    if isinstance(error, VdiLocked):
        fail(f"Failed to roll {shown} back: {error}" + ("" if isinstance(error, Incomplete) else f". {ADVICE}"))
    if error.unwritten:
        complain_object(error)
        complain(f"Failed to delete {shown}: {classic_words(error)}")
        fail("Failed to delete the current state")
    complain(f"Failed to create VDI {shown}: {classic_words(error)}")
    if isinstance(error, TransportError | ProtocolError):
        raise Quit(EXIT_FAILURE)
    fail("The current state is unchanged")


def _in_steps(session: Session, shown: str, header: InodeHeader, pace: Pace) -> int:
    """Rolls back with classic requests."""
    try:
        # The working volume is missing if an earlier rollback was interrupted after this step.
        delete(session, shown, missing_ok=True, pace=pace)
    except Quit:
        fail("Failed to delete the current state")
    return create_like(session, shown, header, base_vid=header.vdi_id)
