"""``dog cluster df`` and ``balance`` (docs/maintenance.md#check-the-capacity)."""

from __future__ import annotations

import sys
from dataclasses import asdict
from typing import Annotated

from typer import Option, Typer

from sheepdog.client.management import Capacity
from sheepdog.errors import SheepdogError
from sheepdog.model.census_health import counts_text
from sheepdog.model.host_names import HostNames
from sheepdog.model.sizes import format_size
from sheepdog_cli.dog import management
from sheepdog_cli.dog.management import failing
from sheepdog_cli.dog.names import shown_names
from sheepdog_cli.dog.options import Json, Raw
from sheepdog_cli.dog.output import print_json
from sheepdog_cli.dog.session import EXIT_SYSTEM, EXIT_USAGE, Session, fail
from sheepdog_cli.dog.values import parse_class

UNEVEN = 0.1  # from this imbalance on, the report points to 'dog cluster balance' if that helps

app = Typer()


@app.command("df")
def show_capacity(
    session: Session,
    disk_class: Annotated[
        str | None, Option("--class", metavar="class", parser=parse_class, help="show only the disks of this class")
    ] = None,
    raw: Raw = False,
    as_json: Json = False,
) -> None:
    """Show the raw, used and usable space, and whether a lost host could be rebuilt."""
    with failing("measure the capacity"):
        found = management.cluster(session).capacity()
    if disk_class and disk_class not in found.classes:
        known = ", ".join(found.classes) or "none"
        fail(f"The cluster has no disk class {disk_class}; its classes are: {known}", EXIT_USAGE)
    found = found.classes[disk_class] if disk_class else found
    if as_json:
        print_json(_document(found))
    elif raw:
        sys.stdout.writelines(f"{key} {size}\n" for key, size in _totals(found).items())
        sys.stdout.write(f"rebuild {'no' if found.rebuild_obstacle else 'yes'}\n")
        sys.stdout.writelines(f"node {node.name} {node.size_bytes} {node.used_bytes}\n" for node in found.nodes)
        for name, its in found.classes.items():
            sys.stdout.write(f"class {name} {its.zones} {' '.join(map(str, _totals(its).values()))}\n")
    else:
        names = shown_names(session, {node.name: node.zone for node in found.nodes})
        _print_nodes(found, names)
        _print_totals(found, names, balances=not disk_class and found.imbalance > UNEVEN and _balancing_gains(session))
        _print_classes(found)
    if found.silent:
        fail(f"These figures leave out {', '.join(found.silent)}, which does not answer", EXIT_SYSTEM)


def _balancing_gains(session: Session) -> bool:
    """Whether ``balance`` would change the weights now. It cannot where each host stores every object, for example."""
    try:
        planned = management.cluster(session).balance(dry_run=True)
    except SheepdogError:
        return False
    return planned.after < planned.before


def _totals(found: Capacity) -> dict[str, int]:
    return {
        "raw": found.raw_bytes,
        "used": found.used_bytes,
        "usable": found.usable_bytes,
        "available": found.available_bytes,
        "provisioned": found.provisioned_bytes,
    }


def _document(found: Capacity) -> dict[str, object]:
    return asdict(found) | {
        **{f"{key}_bytes": size for key, size in _totals(found).items()},
        "zones": found.zones,
        "fullest_disk": dict(zip(("node", "path", "fill"), found.fullest_disk, strict=True)),
        "classes": {name: _document(its) for name, its in found.classes.items()},
    }


def _print_classes(found: Capacity) -> None:
    rows: list[tuple[str, ...]] = [("Class", "Zones", "Raw", "Used", "Usable", "Available", "Provisioned", "Rebuild")]
    for name, its in found.classes.items():
        sizes = [format_size(size) for size in _totals(its).values()]
        rows.append((name, str(its.zones), *sizes, "no" if its.rebuild_obstacle else "yes"))
    if found.classes:
        line, width = "{:{width}}  {:>5}  {:>8}  {:>8}  {:>8}  {:>9}  {:>11}  {}\n", max(len(row[0]) for row in rows)
        sys.stdout.write("\n" + "".join(line.format(*row, width=width) for row in rows))


def _percent(part: float) -> str:
    return f"{part * 100:.0f} %"


def _print_nodes(found: Capacity, names: HostNames) -> None:
    rows = [("Node", "Zone", "Size", "Used", "Use", "Share")]
    for node in found.nodes:
        sizes = format_size(node.size_bytes), format_size(node.used_bytes)
        use = _percent(node.used_bytes / max(node.size_bytes, 1))
        rows.append((names.node(node.name), names.zone(node.zone), *sizes, use, _percent(node.share)))
    width, zones = max(len(row[0]) for row in rows), max(10, *(len(row[1]) for row in rows))
    line = "{:{width}}  {:>{zones}}  {:>8}  {:>8}  {:>5}  {:>5}\n"
    sys.stdout.writelines(line.format(*row, width=width, zones=zones) for row in rows)


def _print_totals(found: Capacity, names: HostNames, *, balances: bool) -> None:
    name, path, fill = found.fullest_disk
    uneven = "; 'dog cluster balance' may lower that" if balances else ""
    rebuild = f"possible after the loss of {{}}; the fullest node would be {_percent(found.rebuild_fill)} full"
    if found.rebuild_obstacle:
        rebuild = f"not possible after the loss of {{}}: {found.rebuild_obstacle}"
    lines = {
        "Raw": format_size(found.raw_bytes),
        "Used": f"{format_size(found.used_bytes)} ({_percent(found.used_bytes / max(found.raw_bytes, 1))})",
        "Usable": f"{format_size(found.usable_bytes)} with the redundancy {found.redundancy}",
        "Available": format_size(found.available_bytes),
        "Provisioned": format_size(found.provisioned_bytes),
        "Fullest disk": f"{path} of {name}, {_percent(fill)} full",
        "Imbalance": f"{_percent(found.imbalance)}{uneven}",
        "Rebuild": rebuild.format(", ".join(found.largest_zone)),
    }
    if found.objects is not None:
        lines["Census"] = counts_text(found.objects)
    sys.stdout.write("\n")
    sys.stdout.writelines(f"{title:14}{names.within(text)}\n" for title, text in lines.items())


@app.command("balance")
def balance(
    session: Session,
    dry_run: Annotated[bool, Option("--dry-run", help="only show the gain")] = False,
    as_json: Json = False,
) -> None:
    """Correct the weights of the nodes, so that unequal hosts fill evenly."""
    with failing("balance the cluster"):
        found = management.cluster(session).balance(dry_run=dry_run)
    before, after = _percent(found.before), _percent(found.after)
    if as_json:
        print_json(asdict(found))
    elif found.changed:
        sys.stdout.write(f"The imbalance goes from {before} to {after}. 'dog cluster jobs' shows the data moving.\n")
    elif found.after < found.before:
        sys.stdout.write(f"The imbalance would go from {before} to {after}.\n")
    else:
        sys.stdout.write(f"The imbalance is {before}, and other weights would not lower it enough to move data.\n")
