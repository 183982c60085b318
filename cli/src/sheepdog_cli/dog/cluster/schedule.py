"""``dog cluster schedule``: commands of dog that the cluster runs by itself."""

from __future__ import annotations

import shlex
from typing import Annotated

from typer import Argument, Typer

from sheepdog.model.schedule import EVERY_HINT
from sheepdog_cli.dog import schedules
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import api_name, changing, cluster
from sheepdog_cli.dog.options import Json, Raw, Verbose
from sheepdog_cli.dog.schedules import AtTime, Every, SkipMissed
from sheepdog_cli.dog.session import Session, Usage, misuse
from sheepdog_cli.dog.suggestions import one_of
from sheepdog_cli.typed_paths import in_command

app = Typer()


@app.command("schedule", context_settings=classic("aprhvT"))
@changing("the schedule")
def schedule(
    session: Session,
    words: Annotated[list[str], Argument(metavar="<name|list|remove>", autocompletion=one_of(["list", "remove"]))],
    every: Every = None,
    at: AtTime = None,
    skip: SkipMissed = False,
    raw: Raw = False,
    verbose: Verbose = False,
    as_json: Json = False,
) -> None:
    """Run a dog command periodically, or list the schedules."""
    if words == ["list"]:
        schedules.show(session, raw=raw, as_json=as_json)
        return
    if words[0] == "remove":
        schedules.remove(session, "command", words[1:], "dog cluster schedule")
        return
    if len(words) != 2:
        raise Usage
    name, command = words
    if every is None:
        misuse("Please specify --every: " + EVERY_HINT)
    if command.startswith("dog "):
        misuse(f"Please omit 'dog': {shlex.quote(command.removeprefix('dog ').strip())}")
    made = cluster(session).schedule_command(api_name(name), in_command(command), every=every, at=at, skip_missed=skip)
    schedules.announce(made, verbose=verbose)
