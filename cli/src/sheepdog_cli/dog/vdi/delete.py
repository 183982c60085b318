"""``dog vdi delete``: the sheep deletes; dog waits until the space is free.

For a sheep without management commands (the original), dog clears the block map first.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Annotated, NamedTuple

from typer import Option, Typer

from sheepdog.client import volume
from sheepdog.client.management import Job, JobFailed, SheepTooOld
from sheepdog.errors import (
    InvalidParameters,
    ProtocolError,
    RequestError,
    SheepdogError,
    TransportError,
    VdiLocked,
    VdiNotFound,
)
from sheepdog.model.temporary_snapshots import is_temporary
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import api_name, cluster, snapshot_ref, users
from sheepdog_cli.dog.output import QUESTION, Progress, confirm
from sheepdog_cli.dog.session import (
    EXIT_FAILURE,
    EXIT_MISSING,
    EXIT_SUCCESS,
    Quit,
    Session,
    Usage,
    advise,
    classic_words,
    complain,
    describe,
    fail,
    name_bytes,
)
from sheepdog_cli.dog.values import NO_SELECTOR, Selector, count_parser
from sheepdog_cli.dog.vdi.common import as_tag, complain_object, open_failure
from sheepdog_cli.dog.vdi.options import Batch, ForceOpen, Interval, Labels, Snapshot, VolumeNames
from sheepdog_cli.dog.vdi.selection import chosen

NOT_OPENED = (
    Result.NO_VDI, Result.NO_TAG, Result.INVALID_PARMS, Result.WAIT_FOR_FORMAT, Result.WAIT_FOR_JOIN, Result.SHUTDOWN,
    Result.KILLED, Result.NOT_PERMITTED, Result.VER_MISMATCH,
)  # fmt: skip

app = Typer()


class Pace(NamedTuple):
    """How fast the space of a deleted volume is reclaimed: ``-B`` and ``-I``."""

    batch: int | None = None
    pause_s: int = 0


FULL_SPEED = Pace()


@app.command("delete", context_settings=classic("safphTBIm"))
def delete_volumes(
    session: Session,
    given: VolumeNames = None,
    selector: Snapshot = NO_SELECTOR,
    force: ForceOpen = False,
    batch: Batch = None,
    pause_s: Interval = 0,
    entries_max: Annotated[
        int | None,
        Option(
            "-m",
            "--max-reclaim",
            metavar="max",
            parser=count_parser("maximum number of reclamation"),
            help="maximum number of block map entries to reclaim",
        ),
    ] = None,
    label: Labels = None,
    permanent: Annotated[bool, Option("--permanent", help="bypass the trash, if the cluster has one")] = False,
) -> None:
    """Delete a volume or a snapshot."""
    if label:
        names = chosen(session, given, label)
    elif given:
        names = list(dict.fromkeys(name for name in given if name)) or given[:1]
    else:
        raise Usage
    if label and not force:
        confirm(f"This deletes {', '.join(names)}.\n{QUESTION}")
    if len(names) > 1:
        _check_all_there(session, names, selector)
    pace = Pace(batch, pause_s)
    codes = [
        _delete_one(session, name, selector, entries_max, pace, force=force, trash=not permanent) for name in names
    ]
    if any(codes):
        raise Quit(next(code for code in codes if code))


def _delete_one(
    session: Session, shown: str, selector: Selector, entries_max: int | None, pace: Pace, *, force: bool, trash: bool
) -> int:
    """Deletes one volume or snapshot and returns the exit code, so that a failure does not stop the others."""
    try:
        if entries_max is None:
            if not delete(session, shown, selector, force=force, temporary=not selector, trash=trash, pace=pace):
                return EXIT_FAILURE
            if selector:
                advise(f"Deleted the snapshot {os.fsdecode(selector.tag) or selector.snap_id} of the volume {shown}.")
        else:
            _clear_some(session, shown, selector, entries_max, pace=pace, force=force)
    except Quit as quit_:
        return quit_.code
    return EXIT_SUCCESS


def _check_all_there(session: Session, names: Sequence[str], selector: Selector) -> None:
    """Ends the command before anything is deleted if a name is unknown: it may be meant as a tag of the first."""
    for shown in names:
        try:
            volume.find_vdi(session.call, name_bytes(shown), snap_id=selector.snap_id, tag=selector.tag)
        except RequestError as error:
            if as_tag(session, shown, selector, error) is None:
                complain(open_failure(shown, selector, describe(error.result)))
                complain("Nothing was deleted. To delete a snapshot, use -s: 'dog vdi delete -s SNAPSHOT NAME'.")
                raise Quit(EXIT_MISSING if error.result == Result.NO_VDI else EXIT_FAILURE) from None
        except TransportError:
            fail(open_failure(shown, selector, describe(Result.EIO)))


class NotOpened(Quit):
    """The command ends because the volume or snapshot could not be opened."""


def delete(
    session: Session,
    shown: str,
    selector: Selector = NO_SELECTOR,
    *,
    force: bool = False,
    missing_ok: bool = False,
    inode: volume.Inode | None = None,
    temporary: bool = False,
    trash: bool = False,
    pace: Pace = FULL_SPEED,
) -> bool:
    """Deletes the volume or snapshot, and waits until its space is free. Returns the result of ``wait_freed``.

    :param force: delete it even if a client has it open.
    :param missing_ok: a missing volume is not an error.
    :param inode: of the volume, if it was read already.
    :param temporary: also delete the snapshots that backups, mirrors and exports keep of it.
    :param trash: a volume goes into the trash, if the cluster has one.
    :raises NotOpened: it is missing or cannot be opened; the error was printed.
    :raises Quit: the sheep refused; the error was printed.
    """
    api, batch = cluster(session), pace.batch or 0
    try:
        if selector:
            job = api.delete_snapshot(
                snapshot_ref(shown, selector), force=force, missing_ok=False, batch=batch, pause_s=pace.pause_s
            )
        else:
            job = api.delete_volume(
                api_name(shown), force=force, missing_ok=False, keep_temporary=not temporary, batch=batch,
                pause_s=pace.pause_s, permanent=not trash,
            )  # fmt: skip
    except SheepTooOld:
        inode = inode or _open(session, shown, selector, missing_ok)
        if inode is not None:
            _delete_in_steps(session, shown, _of_inode(selector, inode), inode, pace=pace)
        return True
    except (TransportError, ProtocolError) as error:
        _not_opened(shown, selector, error, missing_ok)
        return True
    except VdiLocked as error:
        fail(f"Failed to delete {shown}: {error}. Use -f to delete it anyway.")
    except SheepdogError as error:
        tagged = as_tag(session, shown, selector, error)
        if tagged is not None:
            return delete(session, shown, tagged, force=force, missing_ok=missing_ok, pace=pace)
        if trash and shown and not selector and isinstance(error, InvalidParameters):
            fail(f"Failed to delete {shown}: {error}, with --permanent.")
        if error.result not in NOT_OPENED:
            complain_object(error)
            fail(f"Failed to delete {shown}: {describe(error.result)}")
        _not_opened(shown, selector, error if shown else VdiNotFound(), missing_ok)
        return True
    if temporary:
        _name_temporary(session, shown)
    return wait_freed(session, shown, job)


def _name_temporary(session: Session, shown: str) -> None:
    """Says on stderr which snapshots of backups, mirrors and exports have outlived their volume, and why."""
    api = cluster(session)
    with suppress(SheepdogError):
        for one in api.list_snapshots(api_name(shown)):
            if is_temporary(one.tag) and (found := api.snapshot_users(one)):
                complain(
                    f"The snapshot {one.tag} of {shown} was not deleted and still uses space: it is in use by "
                    + ", ".join(found)
                )


def wait_freed(session: Session, shown: str, job: Job) -> bool:
    """Waits until the space of the deleted volume is free. If that fails, it prints the reason and returns False."""
    progress = Progress(0, count=True)

    def show(state: Job) -> None:
        progress.total = state.total
        progress.set(state.done)

    try:
        show(cluster(session).wait(job, show))
    except JobFailed as error:
        complain(f"{shown} is deleted, but {error}")
        return False
    except SheepdogError:
        complain(f"{shown} is deleted, but the sheep stopped responding before it confirmed that the space is free.")
        return False
    finally:
        progress.end()
    return True


def _not_opened(shown: str, selector: Selector, error: SheepdogError, missing_ok: bool) -> None:
    if missing_ok and error.result == Result.NO_VDI:
        return
    complain_object(error)
    complain(open_failure(shown, selector, classic_words(error)))
    raise NotOpened(EXIT_MISSING if error.result == Result.NO_VDI else EXIT_FAILURE) from None


# ---- with classic requests


def _delete_in_steps(session: Session, shown: str, selector: Selector, inode: volume.Inode, *, pace: Pace) -> None:
    with _failing(shown):
        # The daemon itself removes the objects of a hypervolume; its map has no references to drop.
        if not inode.header.is_hypervolume:
            volume.clear_map(inode, batch=pace.batch or volume.RECLAIM_ENTRIES, pause_s=pace.pause_s)
        volume.delete_vdi(session.call, name_bytes(shown), snap_id=selector.snap_id, tag=selector.tag)


def _clear_some(session: Session, shown: str, selector: Selector, entries_max: int, *, pace: Pace, force: bool) -> None:
    """``-m``: clears only that many entries of the block map, and keeps the volume."""
    inode = _open(session, shown, selector, missing_ok=False)
    assert inode is not None, "a vdi that is missing is an error here"
    selector = _of_inode(selector, inode)
    with _failing(shown):
        if not force:
            refuse_used(session, shown, selector, f"Failed to delete {shown}", "Use -f to proceed anyway.")
        volume.clear_map(
            inode, batch=pace.batch or volume.RECLAIM_ENTRIES, pause_s=pace.pause_s, entries_max=entries_max
        )


def refuse_used(session: Session, shown: str, selector: Selector, failure: str, advice: str) -> None:
    """Ends the command if a client has the volume or snapshot open.

    :raises Quit: it is open; the error was printed between ``failure`` and ``advice``.
    :raises SheepdogError: the request failed.
    """
    found = users(session.call, name_bytes(shown), selector)
    if found:
        fail(f"{failure}: it is in use by {', '.join(found)}. {advice}")


@contextmanager
def _failing(shown: str) -> Iterator[None]:
    try:
        yield
    except SheepdogError as error:
        complain_object(error)
        fail(f"Failed to delete {shown}: {classic_words(error)}")


def _of_inode(selector: Selector, inode: volume.Inode) -> Selector:
    """The selector, with the id that the snapshot has: what was typed may be its tag."""
    return Selector(snap_id=inode.header.snap_id) if selector.digits else selector


def _open(session: Session, shown: str, selector: Selector, missing_ok: bool) -> volume.Inode | None:
    try:
        return volume.open_vdi(
            session.call, name_bytes(shown), snap_id=selector.snap_id, tag=selector.tag, direct=False
        )
    except (volume.OpenError, TransportError) as error:
        tagged = as_tag(session, shown, selector, error)
        if tagged is not None:
            return _open(session, shown, tagged, missing_ok)
        _not_opened(shown, selector, error, missing_ok)
        return None
