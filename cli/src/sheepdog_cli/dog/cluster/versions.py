"""``dog cluster versions`` and ``finish-upgrade`` (docs/upgrade.md)."""

from __future__ import annotations

import sys
from dataclasses import asdict

from typer import Typer

from sheepdog.client.management import NodeVersion, Versions
from sheepdog.model.features import listed
from sheepdog_cli.dog import management
from sheepdog_cli.dog.management import failing
from sheepdog_cli.dog.options import Force, Json, Raw
from sheepdog_cli.dog.output import QUESTION, confirm, print_json, table
from sheepdog_cli.dog.session import EXIT_SYSTEM, Session, fail

app = Typer()


@app.command("versions")
def show_versions(session: Session, raw: Raw = False, as_json: Json = False) -> None:
    """Show the release of each node, and whether the cluster can still go back."""
    found = _versions(session)
    if as_json:
        print_json(asdict(found))
    elif raw:
        for node in found.nodes:
            sys.stdout.write(f"node {node.name} {node.version or '-'} {','.join(node.features or '-')}\n")
        sys.stdout.write(f"on {','.join(found.on) or '-'}\nback {'yes' if found.can_go_back else 'no'}\n")
    else:
        _print(found)
    if silent := [node.name for node in found.nodes if node.features is None]:
        fail(f"{listed(silent)} does not answer", EXIT_SYSTEM)


@app.command("finish-upgrade")
def finish_upgrade(session: Session, force: Force = False, as_json: Json = False) -> None:
    """Switch on the features of the new release; there is no way back afterwards."""
    before = _versions(session)
    if old := [node.name for node in before.nodes if node.features is not None and _lacks(node, before)]:
        fail(f"Failed to finish the upgrade: first upgrade and restart {listed(old)}")
    if before.ready and not force:
        confirm(f"This switches on {listed(before.ready)}. Earlier releases cannot join afterwards.\n{QUESTION}")
    with failing("finish the upgrade"):
        found = management.cluster(session).finish_upgrade()
    if as_json:
        print_json(asdict(found))
    else:
        sys.stdout.write(f"The upgrade is finished. These features are on: {listed(found.on)}\n")


def _versions(session: Session) -> Versions:
    with failing("ask for the versions"):
        return management.cluster(session).versions()


def _lacks(node: NodeVersion, found: Versions) -> list[str]:
    return sorted(set(found.waiting).difference(node.features or ()))


def _print(found: Versions) -> None:
    rows = [("Node", "Version", "Features")]
    for node in found.nodes:
        lacking = _lacks(node, found)
        text = f"lacks {listed(lacking)}" if lacking else "all" if node.features else "none"
        rows.append((node.name, node.version or "?", "does not answer" if node.features is None else text))
    lines = [*table(rows, "<<<"), "", f"Features on:   {listed(found.on) or 'none'}"]
    if found.ready or found.waiting:
        lines.append(f"Features off:  {listed(found.ready + found.waiting)}")
    back = "possible" if found.can_go_back else "not possible to a release that lacks a feature that is on"
    lines.append(f"Going back:    {back}")
    if found.waiting:
        lines.append("Next step:     upgrade the nodes that lack features, one host at a time")
    elif found.ready:
        lines.append("Next step:     dog cluster finish-upgrade")
    sys.stdout.write("\n".join(lines) + "\n")
