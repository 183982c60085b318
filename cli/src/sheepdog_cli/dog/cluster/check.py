"""``dog cluster check``: ``vdi check`` of all volumes and snapshots."""

from __future__ import annotations

import sys

from typer import Typer

from sheepdog.client.checker import objects_of
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.session import EXIT_FAILURE, Quit, Session, name_text
from sheepdog_cli.dog.vdi.check import check_objects, refuse_while_awaited
from sheepdog_cli.dog.vdi.options import DryRun
from sheepdog_cli.dog.vdi.placing import is_thin, locator_of
from sheepdog_cli.dog.vdi.walk import walk

app = Typer()


@app.command("check", context_settings=classic("aphT"))
def check(session: Session, dry_run: DryRun = False) -> None:
    """Check and repair all volumes."""
    session.load_nodes()
    refuse_while_awaited(session)
    wrong, locator = 0, None
    skipped: list[int] = []
    for walked in walk(session, maps=True, entries=True, skipped=skipped):
        header = walked.header
        name = name_text(header.name)
        if header.is_snapshot:
            sys.stdout.write(f'fix snapshot {name} (id: {header.snap_id}, tag: "{name_text(header.tag)}")\n')
        else:
            sys.stdout.write(f"fix vdi {name}\n")
        try:
            locator = locator or locator_of(session)  # made after the walk has listed the volumes, so it knows all
            wrong += check_objects(session, header, list(objects_of(walked.inode())), locator, dry_run=dry_run)
        except Quit:  # reported already; the other volumes are still checked
            wrong += dry_run or (locator is not None and locator.thin)
    if wrong or (skipped and (dry_run or is_thin(session))):
        raise Quit(EXIT_FAILURE)
