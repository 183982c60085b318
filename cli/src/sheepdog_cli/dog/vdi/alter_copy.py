"""``dog vdi alter-copy``: changes the number of replicas of a volume."""

from __future__ import annotations

import sys
from dataclasses import replace

from typer import Typer

from sheepdog.client.volume import VDI_STATE_VARIANT
from sheepdog.model.policy import CopyPolicy
from sheepdog.wire.opcodes import Op
from sheepdog.wire.results import Result
from sheepdog_cli.dog.declarations import classic
from sheepdog_cli.dog.output import QUESTION, confirm, confirm_banner
from sheepdog_cli.dog.session import Session, complain, describe, fail, misuse, name_bytes
from sheepdog_cli.dog.vdi.common import failing_with, open_inode
from sheepdog_cli.dog.vdi.options import Copies, ForceOpen, VolumeName
from sheepdog_cli.dog.vdi.walk import walk

COPIES_DEFAULT = 3


app = Typer()


def wanted_copies(session: Session, what: str, redundancy: CopyPolicy | None, *, force: bool) -> int:
    """The number of replicas that the user wants. An erasure code, or a declined question, ends the command."""
    if redundancy is None:
        sys.stdout.write(f"The {what}'s redundancy level is not specified, use {COPIES_DEFAULT} as default.\n")
        copies = COPIES_DEFAULT
    elif redundancy.policy:
        misuse("Changing redundancy level of erasure coded vdi is not supported yet.")
    else:
        copies = redundancy.copies
    nodes = len(session.nodes)
    if copies > nodes and not force:
        confirm(f"Number of copies ({copies}) is larger than number of nodes ({nodes}).\n{QUESTION}")
    return copies


@app.command("alter-copy", context_settings=classic("caphTf", forgotten="c"))
def alter_copy(session: Session, shown: VolumeName, redundancy: Copies = None, force: ForceOpen = False) -> None:
    """Change the number of replicas of a volume."""
    session.load_nodes()
    copies = wanted_copies(session, "vdi", redundancy, force=force)
    inode = open_inode(session, shown, header_only=True, then=f"Reading {shown}'s vdi object failure.")
    header = inode.header
    if header.copy_policy:
        fail(f"{shown}'s copy policy is erasure code, changing it is not supported yet.")
    if header.nr_copies == copies:
        fail(f"{shown}'s redundancy level is already set to {copies}, nothing changed.")
    relatives = [
        walked.header
        for walked in walk(session)
        if walked.header.vdi_id != header.vdi_id
        and (walked.header.name == name_bytes(shown) or walked.header.parent_vdi_id == header.vdi_id)
    ]
    if relatives or header.parent_vdi_id:
        complain("Only standalone vdi supports changing redundancy level.")
        fail(f"Please clone {shown} with -n (--no-share) option first.")
    if not force:
        confirm_banner(
            "Caution! Changing VDI's redundancy level will affect", "the VDI itself only and trigger recovery."
        )
    failure = f"Changing {shown}'s redundancy level failure."
    variant = VDI_STATE_VARIANT.pack(0, header.vdi_id, copies, 0, header.copy_policy, header.block_size_shift)
    with failing_with(failure):
        inode.write_header(replace(header, nr_copies=copies))
        response = session.call(Op.ALTER_VDI_COPY, variant=variant)
        if response.result != Result.SUCCESS:
            complain(describe(response.result))
            inode.write_header(header)  # restores the header, so that a refusal changes nothing
            fail(failure)
    complain(f"{shown}'s redundancy level is set to {copies}, the old one was {header.nr_copies}.")
