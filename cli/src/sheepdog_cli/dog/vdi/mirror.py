"""``dog vdi mirror``: copies of vdis in another cluster."""

from __future__ import annotations

import sys
import time
from collections.abc import Collection
from typing import NoReturn

from sheepdog.client.connection import DEFAULT_PORT, format_address
from sheepdog.client.mirrors import Mirror, copies, promote_all
from sheepdog.client.states import VolumeStates
from sheepdog.errors import ConfigError, RequestError, SheepdogError, VdiExists, VdiNotFound
from sheepdog.model.protection import format_age
from sheepdog_cli.dog.output import Progress, print_json
from sheepdog_cli.dog.session import (
    EXIT_EXISTS,
    EXIT_FAILURE,
    EXIT_MISSING,
    EXIT_USAGE,
    Quit,
    Session,
    Usage,
    complain,
    fail,
    misuse,
    pad,
)
from sheepdog_cli.dog.values import format_redundancy, resolve, split_address
from sheepdog_cli.dog.vdi.selection import chosen
from sheepdog_cli.reach import opener
from sheepdog_cli.sizes import format_size

CODES: dict[type, int] = {VdiExists: EXIT_EXISTS, VdiNotFound: EXIT_MISSING}


def run(session: Session) -> None:
    if not session.nested:
        raise Usage
    try:
        {"run": _run, "list": _list, "promote": _promote}[session.nested[0]](session)
    except RequestError as error:
        _quit([error])
    except ConfigError as error:
        fail(str(error), EXIT_USAGE)
    except SheepdogError as error:
        fail(str(error), EXIT_FAILURE)


def _here(session: Session) -> VolumeStates:
    return _reached(VolumeStates(session.address, connect=session.connect))


def _reached(cluster: VolumeStates) -> VolumeStates:
    cluster.reach()
    return cluster


def _there(session: Session) -> VolumeStates:
    """The cluster of ``--to``."""
    text = session.options.get("to")
    if text is None:
        misuse("Specify the target cluster with --to HOST[:PORT], the address of one of its sheep")
    host, port = split_address(str(text))
    address = format_address(resolve(host), port or DEFAULT_PORT)
    return _reached(VolumeStates(address, connect=opener(session.options.get("to-certificate"))))


def _run(session: Session) -> None:
    names = chosen(session, session.arguments)
    wanted = session.options.get("copies")
    redundancy = None if wanted is None else format_redundancy(wanted.copies, wanted.policy)
    here, there = _here(session), _there(session)
    progress = Progress(0)
    what = names[0] if len(names) == 1 else f"{len(names)} volumes"
    with here.job(f"copy of {what} to {session.options.get('to')}") as job:
        mirror = Mirror(here, there, progress=progress.shared_with(job))
        try:
            sent = mirror.run(names, redundancy=redundancy, replace="replace" in session.options)
        except RequestError as error:
            if error not in mirror.failed.values():
                raise
        finally:
            progress.end()
            here.close()
            there.close()
    if mirror.failed:
        if done := [name for name in names if name not in mirror.failed]:
            complain(f"These mirrors are up to date: {', '.join(done)}")
        _quit(mirror.failed.values())
    if session.options.json:
        print_json({"vdis": names, "objects": sent.objects, "sent": sent.sent_bytes})
    else:
        sys.stdout.write(f"{what}: {format_size(sent.sent_bytes)} sent\n")


def _quit(errors: Collection[RequestError]) -> NoReturn:
    """Says all of them, and ends with the exit code that they share, or else with 1."""
    for error in errors:
        complain(str(error))
    codes = {CODES.get(type(error), EXIT_FAILURE) for error in errors}
    raise Quit(codes.pop() if len(codes) == 1 else EXIT_FAILURE)


def _list(session: Session) -> None:
    cluster = _there(session) if "to" in session.options else _here(session)
    found = copies(cluster)
    now = time.time()
    if session.options.json:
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
    sys.stdout.write("Name                         Size  As it was          Lag\n")
    for copy in found:
        since = time.strftime("%Y-%m-%d %H:%M", time.localtime(copy.since)) if copy.since else "incomplete"
        lag = format_age(now - copy.since) if copy.since else ""
        more = "  a newer state is being transferred" if copy.arriving else ""
        size = format_size(copy.size_bytes)
        sys.stdout.write(f"{pad(copy.name, 24)}  {size:>7}  {since:<16}  {lag:>6}{more}\n")


def _promote(session: Session) -> None:
    results = promote_all(_here(session), list(dict.fromkeys(session.arguments)))
    for name, copy in results.items():
        if not isinstance(copy, RequestError):
            when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(copy.since))
            sys.stdout.write(f"{name} is now an ordinary volume of this cluster, in its state of {when}\n")
    if errors := [error for error in results.values() if isinstance(error, RequestError)]:
        _quit(errors)
