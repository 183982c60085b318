"""``dog vdi check``: compares the replicas of a volume and repairs them."""

from __future__ import annotations

import sys
from typing import Annotated

from typer import Option, Typer

from sheepdog.client.checker import Checker, Cluster, Finding, is_freed, objects_of
from sheepdog.client.placing import Locator
from sheepdog.errors import SheepdogError, TransportError
from sheepdog.model.ids import format_oid, object_bytes
from sheepdog.model.inode import InodeHeader
from sheepdog.wire.opcodes import Flag, Op
from sheepdog.wire.results import Result
from sheepdog_cli.dog import management
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.output import Progress
from sheepdog_cli.dog.session import EXIT_FAILURE, Quit, Session, as_text, complain, describe, fail, name_text
from sheepdog_cli.dog.values import NO_SELECTOR
from sheepdog_cli.dog.vdi.common import open_inode
from sheepdog_cli.dog.vdi.options import DryRun, Snapshot, VolumeName
from sheepdog_cli.dog.vdi.placing import locator_of, ring_of

OIDS_PER_REQUEST = 1 << 18

app = Typer()


@app.command("check", context_settings=classic("seaphT", forgotten="s"))
def check(
    session: Session,
    shown: VolumeName,
    selector: Snapshot = NO_SELECTOR,
    exist: Annotated[bool, Option("-e", "--exist", help="only check that the objects exist")] = False,
    dry_run: DryRun = False,
) -> None:
    """Compare the replicas of a volume and repair them."""
    session.load_nodes()
    refuse_while_awaited(session)
    inode = open_inode(session, shown, selector, then="FATAL: no inode objects")
    oids = list(objects_of(inode))
    if exist:
        _check_existence(session, shown, inode.header, oids)
        return
    if check_objects(session, inode.header, oids, locator_of(session), dry_run=dry_run):
        raise Quit(EXIT_FAILURE)


def refuse_while_awaited(session: Session) -> None:
    """Ends the command while the cluster waits for a host, whose replicas would be reported as lost."""
    try:
        problems = management.cluster(session).health().problems
    except SheepdogError:
        return  # an older sheep has no health report, and the check reports any other error
    if absent := next((problem for problem in problems if problem.about == "absent"), None):
        fail(f"Nothing was checked: {absent.text}. Try again when 'dog cluster health' no longer reports that")


def check_objects(session: Session, header: InodeHeader, oids: list[int], locator: Locator, *, dry_run: bool) -> bool:
    """Compares and repairs the objects, and prints the findings. With ``--dry-run`` it only compares them.

    Returns whether the command is to fail: a dry run has found a fault, or one remains in a thin cluster. In a classic
    cluster a repair ends with 0 whatever it finds, as the original's does.

    :raises Quit: an object could not be checked; the error was printed.
    """
    progress = Progress(sum(object_bytes(oid, header.block_size_shift) for oid in oids))

    def found(finding: Finding) -> None:
        progress.end()
        if finding.repairable:
            sys.stdout.write(as_text(finding.text) + "\n")
        else:
            complain(finding.text)

    cluster = Cluster(session.call, session.open, session.nodes, session.epoch, locator)
    try:
        with progress:
            checker = Checker(cluster, header, found, advance=progress.advance, dry_run=dry_run)
            checker.check(oids)
    except SheepdogError as error:
        fail(str(error))
    sys.stdout.write(f"finish check{'' if dry_run else '&repair'} {name_text(header.name)}\n")
    return bool(checker.wrong if dry_run else locator.thin and checker.unrepaired)


def _check_existence(session: Session, shown: str, header: InodeHeader, oids: list[int]) -> None:
    locator = locator_of(session)
    ring = ring_of(locator, session.nodes, session.epoch)
    wanted: dict[str, list[int]] = {node.id.text: [] for node in session.nodes}
    for oid in oids:
        for node in locator.nodes_of(ring, oid, *locator.redundancy_of(oid, header)):
            wanted[node.id.text].append(oid)
    lost = 0
    for node in session.nodes:
        mine = wanted[node.id.text]
        for start in range(0, len(mine), OIDS_PER_REQUEST):
            part = mine[start : start + OIDS_PER_REQUEST]
            body = b"".join(oid.to_bytes(8, "little") for oid in part)
            try:
                response = session.call(Op.OIDS_EXIST, node=node, flags=Flag.PIGGYBACK, body=body)
            except TransportError:
                fail(f"failed to check objects on {node.id.text}, {describe(Result.EIO)}")
            if response.result == Result.SUCCESS:
                continue
            if response.result != Result.NO_OBJ:
                fail(f"failed to check objects on {node.id.text}, {describe(response.result)}")
            for at in range(0, len(response.body), 8):
                oid = int.from_bytes(response.body[at : at + 8], "little")
                if locator.thin and is_freed(session.call, header.vdi_id, oid):
                    continue
                sys.stdout.write(f"[{node.id.text}] oid {format_oid(oid)} is missing.\n")
                lost += 1
    if lost:
        sys.stdout.write(f"{as_text(shown)} lost {lost} object(s).\n")
        raise Quit(EXIT_FAILURE)
    sys.stdout.write(f"{as_text(shown)} is fine, no object is missing.\n")
