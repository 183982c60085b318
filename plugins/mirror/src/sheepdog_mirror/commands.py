"""``dog vdi mirror``: copies of vdis in another cluster."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Collection, Iterator
from contextlib import closing, contextmanager
from typing import Annotated, NoReturn

from typer import Argument, Option, Typer

from sheepdog.client.api import format_age
from sheepdog.client.connection import DEFAULT_PORT, format_address
from sheepdog.client.states import VolumeStates
from sheepdog.errors import ConfigError, RequestError, SheepdogError, VdiExists, VdiNotFound
from sheepdog_cli.api import (
    EXIT_EXISTS,
    EXIT_FAILURE,
    EXIT_MISSING,
    EXIT_USAGE,
    Copies,
    Json,
    Labels,
    Progress,
    Quit,
    Session,
    VolumeNames,
    as_text,
    chosen_volumes,
    classic,
    complain,
    fail,
    format_redundancy,
    format_size,
    misuse,
    opener,
    pad,
    print_json,
    resolve,
    split_address,
    volume_names,
)
from sheepdog_mirror.mirrors import Mirror, copies, promote_all

CODES: dict[type, int] = {VdiExists: EXIT_EXISTS, VdiNotFound: EXIT_MISSING}

SHEEPDOG_API = (1, 3)

app = Typer(
    name="mirror",
    help="Mirror volumes to another cluster.",
    context_settings=classic("caphT", synopsis="<vdiname> ..."),
)

To = Annotated[str | None, Option("--to", metavar="host[:port]", help="address of a sheep in the other cluster")]
ToCertificate = Annotated[
    str | None, Option("--to-certificate", metavar="file", help="certificate to present to the other cluster")
]


@contextmanager
def _failing() -> Iterator[None]:
    try:
        yield
    except RequestError as error:
        _quit([error])
    except SheepdogError as error:
        fail(str(error), EXIT_USAGE if isinstance(error, ConfigError) else EXIT_FAILURE)


def _here(session: Session) -> VolumeStates:
    cluster = VolumeStates(session.address, connect=session.connect)
    cluster.reach()
    return cluster


def _there(text: str | None, certificate: str | None) -> VolumeStates:
    """Connects to the cluster that ``--to`` names."""
    if text is None:
        misuse("Specify the target cluster with --to HOST[:PORT], the address of one of its sheep")
    host, port = split_address(text)
    address = format_address(resolve(host), port or DEFAULT_PORT)
    cluster = VolumeStates(address, connect=opener(certificate))
    cluster.reach()
    return cluster


@app.command("run")
@_failing()
def run(
    session: Session,
    volumes: VolumeNames = None,
    wanted: Copies = None,
    to: To = None,
    to_certificate: ToCertificate = None,
    replace: Annotated[
        bool, Option("--replace", help="overwrite a target volume that was written to; its changes are lost")
    ] = False,
    label: Labels = None,
    as_json: Json = False,
) -> None:
    """Update the mirrors of these volumes in another cluster."""
    names = chosen_volumes(session, volumes, label)
    redundancy = None if wanted is None else format_redundancy(wanted.copies, wanted.policy)
    here, there = _here(session), _there(to, to_certificate)
    what = names[0] if len(names) == 1 else f"{len(names)} volumes"
    with (
        here.job(f"copy of {what} to {to}", volumes=names) as job,
        closing(there),
        closing(here),
        Progress(0) as progress,
    ):
        mirror = Mirror(here, there, progress=progress.shared_with(job))
        try:
            sent = mirror.run(names, redundancy=redundancy, replace=replace)
        except RequestError as error:
            if error not in mirror.failed.values():
                raise
    if mirror.failed:
        if done := [name for name in names if name not in mirror.failed]:
            complain(f"These mirrors are up to date: {', '.join(done)}")
        _quit(mirror.failed.values())
    if as_json:
        print_json({"vdis": names, "objects": sent.objects, "sent": sent.sent_bytes})
    else:
        sys.stdout.write(f"{as_text(what)}: {format_size(sent.sent_bytes)} sent\n")


def _quit(errors: Collection[RequestError]) -> NoReturn:
    """Prints all errors, and exits with the code that they share, or else with 1."""
    for error in errors:
        complain(str(error))
    codes = {CODES.get(type(error), EXIT_FAILURE) for error in errors}
    raise Quit(codes.pop() if len(codes) == 1 else EXIT_FAILURE)


@app.command("list")
@_failing()
def list_mirrors(session: Session, to: To = None, to_certificate: ToCertificate = None, as_json: Json = False) -> None:
    """List the mirrors in a cluster and their lag."""
    cluster = _here(session) if to is None else _there(to, to_certificate)
    found = copies(cluster)
    now = time.time()
    if as_json:
        print_json(
            [
                {
                    "name": copy.name,
                    "size": copy.size_bytes,
                    "time": copy.since or None,
                    "lag": now - copy.since if copy.since else None,
                    "snapshot": copy.tag or None,
                    "arriving": copy.arriving,
                }
                for copy in found
            ]
        )
        return
    width = max([24, *(len(os.fsencode(as_text(copy.name))) for copy in found if sys.stdout.isatty())])
    sys.stdout.write(f"{'Name':{width}}     Size  As it was          Lag\n")
    for copy in found:
        since = time.strftime("%Y-%m-%d %H:%M", time.localtime(copy.since)) if copy.since else "incomplete"
        lag = format_age(now - copy.since) if copy.since else ""
        more = "  a newer state is being transferred" if copy.arriving else ""
        size = format_size(copy.size_bytes)
        sys.stdout.write(f"{pad(copy.name, width)}  {size:>7}  {since:<16}  {lag:>6}{as_text(more)}\n")


@app.command("promote")
@_failing()
def promote(
    session: Session, names: Annotated[list[str], Argument(metavar="<vdiname>", autocompletion=volume_names)]
) -> None:
    """Turn a mirror into an ordinary volume."""
    results = promote_all(_here(session), list(dict.fromkeys(names)))
    for name, copy in results.items():
        if not isinstance(copy, RequestError):
            when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(copy.since))
            sys.stdout.write(f"{as_text(name)} is now an ordinary volume of this cluster, in its state of {when}\n")
    if errors := [error for error in results.values() if isinstance(error, RequestError)]:
        _quit(errors)
