"""``dog vdi schedule``: snapshots that the cluster takes and expires by itself."""

from __future__ import annotations

from typing import Annotated

from typer import Argument, Option, Typer

from sheepdog.model.schedule import is_pattern
from sheepdog_cli.dog import schedules
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import api_name, changing, cluster
from sheepdog_cli.dog.options import Json, Raw, Verbose
from sheepdog_cli.dog.retention import Daily, Hourly, Last, Monthly, Weekly, Yearly, retention
from sheepdog_cli.dog.schedules import AtTime, Every, SkipMissed
from sheepdog_cli.dog.session import Quit, Session, Usage, complain, misuse
from sheepdog_cli.dog.suggestions import volume_names
from sheepdog_cli.dog.vdi.common import check_there
from sheepdog_cli.dog.vdi.options import Labels
from sheepdog_cli.dog.vdi.selection import wanted

app = Typer()


@app.command("schedule", context_settings=classic("aprhvT"))
@changing("the schedule")
def schedule(
    session: Session,
    words: Annotated[
        list[str] | None, Argument(metavar="<vdiname|pattern|list|remove>", autocompletion=volume_names)
    ] = None,
    hourly: Hourly = None,
    daily: Daily = None,
    weekly: Weekly = None,
    monthly: Monthly = None,
    yearly: Yearly = None,
    last: Last = None,
    every: Every = None,
    at: AtTime = None,
    skip: SkipMissed = False,
    together: Annotated[
        bool, Option("--together", help="make the snapshots crash-consistent across the volumes")
    ] = False,
    label: Labels = None,
    raw: Raw = False,
    verbose: Verbose = False,
    as_json: Json = False,
) -> None:
    """Schedule snapshots and their retention, or list the schedules."""
    names = words or []
    if names == ["list"]:
        schedules.show(session, raw=raw, as_json=as_json)
        return
    if names[:1] == ["remove"]:
        schedules.remove(session, "snapshots", names[1:], "dog vdi schedule")
        return
    asked = wanted(label)
    if asked and names:
        misuse("Please specify vdis, or --label, not both")
    if not asked and not names:
        raise Usage
    kept = retention(hourly=hourly, daily=daily, weekly=weekly, monthly=monthly, yearly=yearly, last=last)
    if every is None and kept.shortest_period is None:
        misuse("Please specify a retention, such as --hourly 24 --daily 30, or --every")
    _check_there(session, names)
    made = cluster(session).schedule_snapshots(
        list(map(api_name, names)), labels=asked, keep=kept, every=every, at=at, together=together, skip_missed=skip
    )
    schedules.announce(made[0], verbose=verbose)


def _check_there(session: Session, names: list[str]) -> None:
    try:
        check_there(session, [name for name in names if not is_pattern(name)])
    except Quit:
        complain("Nothing was scheduled. A pattern such as 'db-*' also matches volumes that are created later")
        raise
