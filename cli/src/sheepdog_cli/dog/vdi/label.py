"""``dog vdi label``: sets, removes and shows the labels of a volume."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Annotated

from typer import Argument, Typer

from sheepdog.errors import SheepdogError
from sheepdog.model import labels
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import api_name, changing, cluster
from sheepdog_cli.dog.options import Json
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import EXIT_MISSING, Session, fail, name_bytes, reporting
from sheepdog_cli.dog.vdi.common import check_there
from sheepdog_cli.dog.vdi.options import DeleteKey, VolumeName
from sheepdog_cli.dog.vdi.selection import known, wanted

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
    with changing(f"the labels of {shown}"):
        check_there(session, [shown])
        now = known(session).get(name_bytes(shown), {})
        if not words:
            _print(now, as_json=as_json)
            return
        asked = wanted(words)
        if not delete:
            cluster(session).set_labels(api_name(shown), asked)
            return
        for key, value in asked.items():
            if not labels.matches(now, {key: value}):
                fail(f"There is no such label: {labels.shown({key: value})}", EXIT_MISSING)
        cluster(session).set_labels(api_name(shown), remove=asked)


def set_labels(session: Session, shown: str, asked: Mapping[str, str]) -> None:
    """Gives a new volume its labels, or ends the command."""
    with reporting(SheepdogError, f"VDI {shown} was created without its labels"):
        cluster(session).set_labels(api_name(shown), asked)


def _print(now: Mapping[str, str], *, as_json: bool) -> None:
    if as_json:
        print_json(dict(sorted(now.items())))
        return
    for key, value in sorted(now.items()):
        sys.stdout.write(f"{key}={value}\n" if value else f"{key}\n")
