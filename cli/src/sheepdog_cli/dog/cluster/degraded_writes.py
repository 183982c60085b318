"""``dog cluster degraded-writes`` and ``sick-hosts`` (docs/maintenance.md)."""

from __future__ import annotations

import sys
from typing import Annotated

from typer import Argument, Option, Typer

from sheepdog.model.hosts import nodes_of, split_host
from sheepdog.model.plural import plural
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.settings import ASIDE, DEGRADED_WRITES, OFF, ON, SERVE, SICK_HOSTS, Change
from sheepdog_cli.dog import management
from sheepdog_cli.dog.management import failing
from sheepdog_cli.dog.node.health import health
from sheepdog_cli.dog.node.hosts import host_address
from sheepdog_cli.dog.options import Json
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import Session, fail, misuse

NAMED_MAX = 10  # volumes in one line; the JSON has all

app = Typer()


@app.command("degraded-writes")
def degraded_writes(
    session: Session, switch: Annotated[str, Argument(metavar="[on|off]")] = "", as_json: Json = False
) -> None:
    """Show or set whether writes continue on the other replicas while a host is away or catches up."""
    with failing("set degraded writes" if switch else "ask for degraded writes"):
        if wanted := _switch(switch):
            management.change_settings(session.call, [Change(DEGRADED_WRITES, b"", ON if wanted == ON else None)])
        is_on = _texts(session, DEGRADED_WRITES).get("") == ON
        without = _without_effect(session) if is_on else {}
    if as_json:
        print_json({"on": is_on, **({"without_effect": without} if without else {})})
        return
    sys.stdout.write(f"Degraded writes are {ON if is_on else OFF}.\n")
    for why in dict.fromkeys(without.values()):
        names = [name for name, its in without.items() if its == why]
        more = f" and {plural(len(names) - NAMED_MAX, 'other volume')}" * (len(names) > NAMED_MAX)
        sys.stdout.write(f"They have no effect at present on {', '.join(names[:NAMED_MAX])}{more}: {why}.\n")


def _without_effect(session: Session) -> dict[str, str]:
    """By the name of each such volume, why its writes would wait for a rebuild."""
    reasons, found = health(session).get("undegraded", {}), {}
    for volume in management.cluster(session).list_volumes():
        if volume.redundancy:
            kind = CopyPolicy.parse(volume.redundancy)
            found[volume.name] = reasons.get(str(kind.policy), "a single replica cannot be spared" * (kind.copies < 2))
    return {name: why for name, why in found.items() if why}


@app.command("sick-hosts")
def sick_hosts(
    session: Session,
    switch: Annotated[str, Argument(metavar="[on|off]")] = "",
    aside: Annotated[str, Option("--aside", metavar="host", help="keep this host from serving replicas")] = "",
    serve: Annotated[str, Option("--serve", metavar="host", help="let this host serve, even if it is slow")] = "",
    auto: Annotated[str, Option("--auto", metavar="host", help="let the cluster decide about this host again")] = "",
    as_json: Json = False,
) -> None:
    """Show or set whether a slow or flapping host steps aside, and override that for single hosts."""
    wanted = _switch(switch)
    changes = [Change(SICK_HOSTS, b"", OFF if wanted == OFF else None)] if wanted else []
    with failing("change how sick hosts are treated" if changes or aside or serve or auto else "ask for sick hosts"):
        has_effect = _texts(session, DEGRADED_WRITES).get("") == ON
        if aside and not has_effect:
            fail("A host can step aside only after 'dog cluster degraded-writes on'")
        for host, text in ((aside, ASIDE), (serve, SERVE), (auto, None)):
            if host:
                changes += [Change(SICK_HOSTS, name.encode(), text) for name in _names(session, host, known=not text)]
        management.change_settings(session.call, changes)
        overrides = _texts(session, SICK_HOSTS)
        unable = health(session).get("serving_on", {}) if ASIDE in overrides.values() else {}
    is_on = overrides.pop("", ON) == ON
    if as_json:
        print_json({"on": is_on, "overrides": overrides})
        return
    needs = "" if has_effect or not is_on else ", once 'dog cluster degraded-writes on' allows it"
    lines = [f"Sick hosts {'step' if is_on else 'do not step'} aside{needs}."]
    for name, text in overrides.items():
        aside = f"is to step aside, but serves on: {unable[name]}" if name in unable else "stays aside"
        lines.append(f"{name} {aside if text == ASIDE else 'always serves'}.")
    sys.stdout.write("".join(f"{line}\n" for line in lines))


def _switch(text: str) -> str:
    if (switch := text.strip().lower()) not in ("", ON, OFF):
        misuse("Please specify 'on' or 'off', or nothing to see the setting")
    return switch


def _texts(session: Session, subject: str) -> dict[str, str]:
    return {name.decode(): text for name, (_, text) in sorted(management.settings(session.call, subject).items())}


def _names(session: Session, host: str, *, known: bool) -> list[str]:
    """The members on a host. With ``known``, also its absent nodes that have an override."""
    session.load_nodes()
    address = host_address(session, host)
    named = [name for name in _texts(session, SICK_HOSTS) if known and address in (name, split_host(name)[0])]
    return named or [node.id.text for node in nodes_of(address, session.nodes)]
