"""The space checks of the commands that copy much data into the cluster (docs/jobs.md)."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Any

from typer import Option

from sheepdog.client.admin import Call
from sheepdog.client.room import RoomGuard
from sheepdog.errors import SheepdogError
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.sizes import format_size
from sheepdog_cli.dog.output import Progress, print_json
from sheepdog_cli.dog.session import Quit, Session, complain, fail

if TYPE_CHECKING:
    from sheepdog.client.management import SpacePlan

SpaceDryRun = Annotated[bool, Option("--dry-run", help="only check, and show the space that this would need")]
NoSpaceCheck = Annotated[bool, Option("--no-space-check", help="start even if the data may not fit")]


def print_plan(plan: SpacePlan, *, as_json: bool = False) -> None:
    """The result of a dry run."""
    if as_json:
        print_json(asdict(plan))
    else:
        needed = f"{'about' if plan.exact else 'up to'} {format_size(plan.needed_bytes)}"
        fullest = f"{plan.node} would be the fullest node, at {plan.fill * 100:.0f} %"
        sys.stdout.write(f"This would store {needed}. {fullest}. Nothing was changed.\n")


def check_room(
    session: Session,
    what: str,
    sizes: Mapping[str, int],
    *,
    dry_run: bool,
    skip: bool,
    pauses: bool = True,
    **options: Any,  # Any: those of ``plan_copy``
) -> None:
    """Returns if the command may copy its data. It also may if the sheep cannot estimate the space.

    :param what: follows "Failed to" in a message.
    :param sizes: the bytes of guests, by their redundancy. A single one may be empty, for the cluster's default.
    :param pauses: the command uses ``room_guard``.
    :raises Quit: the data does not fit, and the error was printed; or with 0, after a dry run.
    """
    if skip and not dry_run:
        return
    # Every command plugin imports this module, and the management API is slow to import.
    from sheepdog.client.management import Unsafe
    from sheepdog_cli.dog import management

    redundancy, size = _as_one(sizes)
    try:
        plan = management.cluster(session).plan_copy(size, redundancy=redundancy, **options)
    except Unsafe as error:
        then = "pauses when a disk is nearly full" if pauses else "may fill the disks"
        fail(f"Failed to {what}: {error}. With --no-space-check it starts anyway, and {then}")
    except SheepdogError as error:
        if dry_run:
            fail(f"Failed to check the space: {error}", error.exit_code)
        return  # the work itself reports what is wrong
    if dry_run:
        print_plan(plan)
        raise Quit(0)


def _as_one(sizes: Mapping[str, int]) -> tuple[str, int]:
    """One redundancy, and the bytes of guests that take as much space with it as all of ``sizes``."""
    if len(sizes) == 1:
        return next(iter(sizes.items()))
    policies = {CopyPolicy.parse(text): size for text, size in sizes.items()}
    first = next(iter(policies), CopyPolicy(1))
    return str(first), sum(its * one.copies * first.data // (one.data * first.copies) for one, its in policies.items())


def room_guard(call: Call, progress: Progress | None = None, disk_class: str = "") -> RoomGuard:
    """A guard that reports on stderr when it pauses the work."""

    def say(text: str) -> None:
        if progress is not None:
            progress.end()
        complain(text)

    return RoomGuard(call, say, disk_class)
