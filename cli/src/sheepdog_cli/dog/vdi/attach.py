"""``dog vdi attach``, ``detach``, ``unrestrict`` and ``attachments``."""

from __future__ import annotations

import os
import sys

from sheepdog.client import attachments
from sheepdog.client.attachments import Attachments
from sheepdog.errors import InvalidParameters, SheepdogError, VdiNotFound
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import EXIT_MISSING, EXIT_USAGE, Session, fail, misuse, name_bytes, name_text, pad
from sheepdog_cli.dog.values import resolve, split_address
from sheepdog_cli.dog.vdi.listing import escaped

UNRESTRICTED = "unrestricted"


def run(session: Session) -> None:
    action, shown = session.command.name, session.argument(0)
    try:
        if shown is None:
            found: dict[bytes, Attachments | None] = dict(attachments.list_attachments(session.call))
        else:
            found = {name_bytes(shown): _carry_out(session, action, name_bytes(shown))}
    except SheepdogError as error:
        what = "list the attachments" if action == "attachments" else action
        of = "" if shown is None else f" of {shown}" if action == "attachments" else f" {shown}"
        if isinstance(error, VdiNotFound):
            fail(f"Failed to {what}{of}: no such volume; 'dog vdi list' shows the volumes", EXIT_MISSING)
        fail(f"Failed to {what}{of}: {error}", EXIT_USAGE if isinstance(error, InvalidParameters) else error.exit_code)
    if session.options.json:
        documents = [{"name": os.fsdecode(name), **document(its)} for name, its in found.items()]
        print_json(documents if action == "attachments" else documents[0])
    elif action == "attachments":
        _list(found, raw=session.options.raw)
    else:
        sys.stdout.write(f"{shown} {_sentence(*found.values())}\n")


def _carry_out(session: Session, action: str, name: bytes) -> Attachments | None:
    """The attachments of the volume after the command."""
    call, host = session.call, _host(session.argument(1))
    if action == "attach":
        return attachments.attach(call, name, host, shared="shared" in session.options)
    if action == "unrestrict":
        attachments.unrestrict(call, name)
        return None
    if action == "attachments":
        return attachments.attachments_of(call, name)
    if (host is None) != ("all" in session.options):
        misuse("Please specify either the host to detach or --all")
    if host is not None:
        return attachments.detach(call, name, host)
    attachments.detach_all(call, name)
    return Attachments()


def _host(given: str | None) -> str | None:
    if given is None:
        return None
    host, port = split_address(given)
    if port is not None:
        fail(f"An attachment is for a whole host: give {host} without a port", EXIT_USAGE)
    return resolve(host)


def document(its: Attachments | None) -> dict[str, object]:
    """The JSON fields for the attachments of a volume."""
    return {"mode": UNRESTRICTED if its is None else its.mode, "hosts": [] if its is None else list(its.hosts)}


def _sentence(its: Attachments | None) -> str:
    if its is None:
        return "is unrestricted: every host can write to it"
    if not its.hosts:
        return "is detached: no host can write to it"
    return f"is attached to {', '.join(its.hosts)} ({its.mode})"


def _list(found: dict[bytes, Attachments | None], *, raw: bool) -> None:
    width = max([len("Name"), *map(len, found)])
    if not raw:
        sys.stdout.write(f"{'Name':{width}}  {'Mode':12}  Hosts\n")
    for name, its in found.items():
        mode, hosts = (UNRESTRICTED, ()) if its is None else (its.mode, its.hosts)
        if raw:
            sys.stdout.write(f"{escaped(name_text(name))} {mode} {','.join(hosts) or '-'}\n")
        else:
            sys.stdout.write(f"{pad(name_text(name), width)}  {mode:12}  {', '.join(hosts) or '-'}\n")
