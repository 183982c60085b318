"""``dog cluster alter-copy``: changes the default number of replicas."""

from __future__ import annotations

from typer import Typer

from sheepdog.client import admin
from sheepdog.errors import ProtocolError, TransportError
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result
from sheepdog_cli.dog.cluster.options import DefaultCopies
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.options import Force
from sheepdog_cli.dog.output import confirm_banner
from sheepdog_cli.dog.session import Session, complain, describe, fail
from sheepdog_cli.dog.vdi.alter_copy import wanted_copies

app = Typer()


@app.command("alter-copy", context_settings=classic("aphTcf"))
def alter_copy(session: Session, redundancy: DefaultCopies = None, force: Force = False) -> None:
    """Change the default number of replicas."""
    session.load_nodes()
    copies = wanted_copies(session, "cluster", redundancy, force=force)
    failure = "Changing the cluster's redundancy level failure."
    try:
        result, newest = admin.newest_epoch(session.call)
    except TransportError, ProtocolError:
        fail(failure)
    if result != Result.SUCCESS or newest is None:
        fail(f"Response's result: {describe(result)}")
    if newest.copy_policy:
        fail("The cluster's copy policy is erasure code, changing it is not supported yet.")
    if newest.copies == copies:
        fail(f"The cluster's redundancy level is already set to {copies}, nothing changed.")
    if not force:
        confirm_banner("Caution! Changing cluster's redundancy level will affect", "all the VDIs to be created later.")
    session.demand(Op.ALTER_CLUSTER_COPY, failure, copies=copies)
    complain(f"The cluster's redundancy level is set to {copies}, the old one was {newest.copies}.")
