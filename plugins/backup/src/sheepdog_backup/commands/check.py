"""``dog backup check``: verifies the backups, and reports the data that any damage affects."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Annotated

from typer import Option, Typer

from sheepdog.api import format_size, plural
from sheepdog_backup import Busy, Cost, Findings, Vault, check, remove_damaged
from sheepdog_backup.commands.compare import Comparison, against_cluster
from sheepdog_backup.commands.place import Endpoint, Location, Repository, failing, open_backups
from sheepdog_cli.api import EXIT_FAILURE, Json, PassphraseFile, Progress, Quit, Session, classic, complain, print_json

app = Typer()


@app.command("check", context_settings=classic("aphT"))
def check_backups(
    session: Session,
    location: Location,
    read_all: Annotated[bool, Option("--read-all", help="also read and verify the data")] = False,
    remove: Annotated[bool, Option("--remove-damaged", help="remove damaged files from the repository")] = False,
    compare: Annotated[
        bool, Option("--against-cluster", help="compare the newest backups with their snapshots in the cluster")
    ] = False,
    passphrase_file: PassphraseFile = None,
    endpoint: Endpoint = None,
    as_json: Json = False,
) -> None:
    """Verify backups, and report the data that any damage affects."""
    vault = open_backups(Repository(location, endpoint, passphrase_file))
    progress = Progress(0)

    def tell(done: int, total: int) -> None:
        progress.total = total
        progress.set(done)

    with failing():
        with progress:
            found = check(vault, read_all=read_all, progress=tell)
        comparison = against_cluster(session, vault) if compare else None
        removed = remove and _remove(vault, found)
    if as_json:
        print_json(_document(found) | ({} if comparison is None else _compared(comparison)))
    else:
        _print(found, read=read_all, removed=removed)
        if comparison is not None:
            _print_comparison(comparison)
    if found.damaged or found.unreadable or (comparison and (comparison.different or comparison.failed)):
        raise Quit(EXIT_FAILURE)


def _remove(vault: Vault, found: Findings) -> bool:
    """Whether damaged files were removed."""
    if not (found.damaged or found.unreadable):
        return False
    try:
        remove_damaged(vault, found)
    except Busy as error:
        complain(f"The damaged files were not removed: {error}. Run the command again when that operation has finished")
        return False
    return True


def _print(found: Findings, *, read: bool, removed: bool) -> None:
    for file in found.unreadable:
        complain(f"{file} is damaged: that backup is lost")
    for file in found.damaged:
        complain(f"{file} is missing or damaged")
    for costs in _alike(found):
        first, last = costs[0], costs[-1]
        which = first.run if len(costs) == 1 else f"{len(costs)} backups from {first.run} to {last.run}"
        complain(f"{first.name}, {which}: bytes {_ranges(first)} are lost")
    if removed:
        complain(
            "The damaged files were removed. The next 'dog backup run' stores their data again if the volumes still "
            "contain it."
        )
    elif found.damaged:
        complain("New backups may reuse the damaged data until you run the check with --remove-damaged.")
    advice = "" if read else "; use --read-all to verify the data too"
    state = "damaged" if found.damaged or found.unreadable else "intact"
    sys.stdout.write(
        f"{plural(found.backups, 'backup')} of {format_size(found.stored_bytes)} in {plural(found.pieces, 'chunk')}: "
        f"{state}{advice}\n"
    )


def _alike(found: Findings) -> list[list[Cost]]:
    """Groups the backups of each volume that have lost the same ranges, in order."""
    groups: dict[tuple[str, tuple[object, ...]], list[Cost]] = {}
    for cost in sorted(found.costs, key=lambda cost: (cost.name, cost.run)):
        groups.setdefault((cost.name, tuple(cost.ranges)), []).append(cost)
    return list(groups.values())


def _print_comparison(comparison: Comparison) -> None:
    for cost in comparison.different:
        complain(f"{cost.name}, {cost.run}: the backup differs from its snapshot in bytes {_ranges(cost)}")
    if comparison.different:
        complain("'dog backup run --read-all' makes new backups that do not depend on these.")
    for name, why in comparison.failed.items():
        complain(f"{name} was not compared: {why}")
    line = plural(len(comparison.equal), "backup equals its snapshot", "backups equal their snapshots")
    gone = f"; not in the cluster any more: {', '.join(comparison.gone)}" if comparison.gone else ""
    sys.stdout.write(f"{line} in the cluster{gone}\n")


def _ranges(cost: Cost) -> str:
    return ", ".join(f"{one.begin} to {one.end - 1}" for one in cost.ranges)


def _costs(costs: Iterable[Cost]) -> list[dict[str, object]]:
    return [{"name": cost.name, "id": cost.run, "ranges": [list(one) for one in cost.ranges]} for cost in costs]


def _document(found: Findings) -> dict[str, object]:
    return {
        "backups": found.backups,
        "pieces": found.pieces,
        "stored": found.stored_bytes,
        "damaged": found.damaged,
        "unreadable": found.unreadable,
        "costs": _costs(found.costs),
    }


def _compared(comparison: Comparison) -> dict[str, object]:
    return {
        "equal": comparison.equal,
        "different": _costs(comparison.different),
        "gone": comparison.gone,
        "not_compared": comparison.failed,
    }
