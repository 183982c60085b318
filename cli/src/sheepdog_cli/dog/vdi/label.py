"""``dog vdi label``: puts labels on a vdi, takes them off, and shows them."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Annotated

from typer import Argument, Typer

from sheepdog.client.orders import OrderRefused, change_volume_settings, settings
from sheepdog.errors import ProtocolError, RequestError, TransportError
from sheepdog.model import labels
from sheepdog.model.settings import LABELS, Change
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.options import Json
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import (
    EXIT_MISSING,
    EXIT_SYSTEM,
    Quit,
    Session,
    fail,
    misuse,
    name_bytes,
)
from sheepdog_cli.dog.vdi.common import check_there
from sheepdog_cli.dog.vdi.options import DeleteKey, VolumeName

app = Typer()


@app.command("label", context_settings=classic("daphT"))
def label(
    session: Session,
    shown: VolumeName,
    words: Annotated[list[str] | None, Argument(metavar="[label]")] = None,
    delete: DeleteKey = False,
    as_json: Json = False,
) -> None:
    """Set or show the labels of a volume, such as team=web."""
    name = name_bytes(shown)
    try:
        check_there(session, [shown])
        while True:
            version, text = settings(session.call, LABELS).get(name, (0, None))
            now = labels.unpack(text)
            if not words:
                _print(now, as_json=as_json)
                return
            try:
                change_volume_settings(
                    session.call, [Change(LABELS, name, labels.pack(_changed(now, words, delete=delete)), version)]
                )
                return
            except OrderRefused as error:
                if error.result != Result.AGAIN:
                    raise
    except TransportError:
        raise Quit(EXIT_SYSTEM) from None
    except (RequestError, ProtocolError) as error:
        fail(f"Failed to change the labels of {shown}: {error}")


def set_labels(session: Session, shown: str, wanted: Mapping[str, str]) -> None:
    """A new vdi has these labels.

    :raises Quit: it has none; said on stderr.
    """
    try:
        change_volume_settings(session.call, [Change(LABELS, name_bytes(shown), labels.pack(wanted))])
    except (RequestError, ProtocolError, TransportError, ValueError) as error:
        fail(f"VDI {shown} was created without its labels: {error}")


def _changed(now: Mapping[str, str], words: list[str], *, delete: bool) -> dict[str, str]:
    """:raises Usage: a word is no label; said on stderr."""
    try:
        asked = dict(labels.parse(word) for word in words)
        if not delete:
            after = {**now, **asked}
            labels.pack(after)
            return after
    except ValueError as error:
        misuse(str(error))
    for key, value in asked.items():
        if not labels.matches(now, {key: value}):
            fail(f"There is no such label: {labels.shown({key: value})}", EXIT_MISSING)
    return {key: value for key, value in now.items() if key not in asked}


def _print(now: Mapping[str, str], *, as_json: bool) -> None:
    if as_json:
        print_json(dict(sorted(now.items())))
        return
    for key, value in sorted(now.items()):
        sys.stdout.write(f"{key}={value}\n" if value else f"{key}\n")
