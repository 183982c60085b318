"""``dog cluster schedule``: commands of dog that the cluster runs by itself."""

from __future__ import annotations

import os
import shlex
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Annotated

from typer import Argument, Typer

from sheepdog.client import admin
from sheepdog.client.management import Client
from sheepdog.errors import SheepdogError
from sheepdog.model.schedule import EVERY_HINT
from sheepdog.wire import commands
from sheepdog_cli.dog import schedules
from sheepdog_cli.dog.cluster.ask_members import member_connection
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.management import api_name, changing, cluster
from sheepdog_cli.dog.options import Json, Raw, Verbose
from sheepdog_cli.dog.schedules import AtTime, Every, SkipMissed
from sheepdog_cli.dog.session import SIDE_BY_SIDE, Session, Usage, complain, misuse
from sheepdog_cli.dog.suggestions import one_of
from sheepdog_cli.typed_paths import changed_repository, in_command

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
    if repository := changed_repository(made.command):
        _check_repository(session, repository)


def _check_repository(session: Session, path: str) -> None:
    """Warns of the nodes that cannot write to it. Any of them may come to run the schedule."""

    def obstacle(node: str) -> str:
        with suppress(SheepdogError), member_connection(session, node) as connection:  # it is down, or older
            return str(Client(connection.request).send_command(commands.MayWrite(path=os.fsencode(path)))["obstacle"])
        return ""

    nodes = [node.id.text for node in admin.node_list(session.call)]
    with ThreadPoolExecutor(SIDE_BY_SIDE) as threads:
        failing = {node: why for node, why in zip(nodes, threads.map(obstacle, nodes), strict=True) if why}
    for why in dict.fromkeys(failing.values()):
        names = ", ".join(node for node, its in failing.items() if its == why)
        complain(f"Warning: the schedule will fail on {names}, which cannot write to {path}: {why}")
    if failing:
        complain(
            "The directory must be outside /home, /root, /etc and /usr, and belong to the user of the service. On each "
            f"host: install -d -o sheepdog -g sheepdog {shlex.quote(path)}"
        )
