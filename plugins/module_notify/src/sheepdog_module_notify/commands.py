"""``dog notify``: the targets that get a message when the health of the cluster changes."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from getpass import getpass
from typing import Annotated

from typer import Argument, Option, Typer

from sheepdog.client.api import decode_text
from sheepdog.client.management import Client, SheepTooOld
from sheepdog.errors import InvalidParameters, ObjectExists, ObjectNotFound, SheepdogError
from sheepdog_cli.api import (
    EXIT_EXISTS,
    EXIT_FAILURE,
    EXIT_MISSING,
    EXIT_USAGE,
    Json,
    Session,
    advise,
    fail,
    pad,
    parse_seconds,
    print_json,
)
from sheepdog_module_notify import wire

SHEEPDOG_API = (1, 5)

EXIT_CODES = {
    InvalidParameters.result: EXIT_USAGE,
    ObjectExists.result: EXIT_EXISTS,
    ObjectNotFound.result: EXIT_MISSING,
}

app = Typer(name="notify")


@contextmanager
def _failing(what: str) -> Iterator[None]:
    try:
        yield
    except SheepTooOld:
        fail(f"Failed to {what}: this sheep lacks the module notify; upgrade it, or install sheepdog-module-notify")
    except SheepdogError as error:
        fail(f"Failed to {what}: {error}", EXIT_CODES.get(error.result, error.exit_code))


@app.command("add")
def add(
    session: Session,
    urls: Annotated[list[str] | None, Argument(metavar="[url]")] = None,  # dog's error would repeat a second one
    name: Annotated[str, Option("--name", metavar="name", help="name of the target (default: its service)")] = "",
    after: Annotated[
        str, Option("--after", metavar="duration", help=f"how long a change must last (default: {wire.AFTER_S}s)")
    ] = "",
) -> None:
    """Send health changes by mail, webhook or chat; without a URL, read it from stdin."""
    if urls and len(urls) > 1:
        fail("Give one address, and put it in quotes", EXIT_USAGE)
    seconds = parse_seconds(after) if after else wire.AFTER_S
    if seconds is None:
        fail("Invalid duration: give a number with s, m or h, such as 2m", EXIT_USAGE)
    with _failing("add the target"):
        name, after_s = name and wire.checked_name(name), wire.checked_delay(seconds)
        url = wire.checked_url(urls[0] if urls and urls != ["-"] else _read_url())
        added = Client(session.call).send_command(wire.AddTarget(url=url, name=name, after_s=after_s))
    sys.stdout.write(f"Added the target {added['name']} ({added['service']}).\n")
    advise(f"'dog notify test {added['name']}' sends it a test message.")


def _read_url() -> str:
    if sys.stdin.isatty():
        try:
            return getpass("Address of the target (not shown): ")
        except EOFError:
            return ""
    return decode_text(sys.stdin.buffer.read(4 * wire.URL_BYTES_MAX))


@app.command("list")
def list_targets(session: Session, as_json: Json = False) -> None:
    """List the targets, and the result of their last message."""
    with _failing("list the targets"):
        answer = Client(session.call).send_command(wire.ListTargets())
    if as_json:
        print_json(answer)
        return
    if not answer["targets"]:
        advise("The cluster has no target; 'dog notify add' adds one.")
        return
    rows = [("Name", "Service", "After", "Last message")]
    for target in answer["targets"]:
        last = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(target["sent"])) if target["sent"] else "-"
        last = f"failed, will be retried: {target['failure']}" if target["failure"] else last
        rows.append((target["name"], target["service"], f"{target['after']} s", last))
    widths = [max(len(row[column]) for row in rows) + 2 for column in range(3)]
    for *cells, last in rows:
        sys.stdout.write("".join(map(pad, cells, widths, strict=False)) + last + "\n")


@app.command("test")
def try_targets(session: Session, name: Annotated[str, Argument(metavar="[name]")] = "") -> int:
    """Send a test message from the contacted sheep to one target or all."""
    with _failing("send a test message"):
        answer = Client(session.call).send_command(wire.TryTargets(name=name and wire.checked_name(name)))
    for target, failure in answer["failures"].items():
        sys.stdout.write(f"{target}: failed: {failure}\n" if failure else f"{target}: sent\n")
    return EXIT_FAILURE if any(answer["failures"].values()) else 0


@app.command("remove")
def remove(session: Session, name: Annotated[str, Argument(metavar="<name>")]) -> None:
    """Remove a target."""
    with _failing("remove the target"):
        Client(session.call).send_command(wire.RemoveTarget(name=wire.checked_name(name)))
