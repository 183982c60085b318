"""Gives a new clone the redundancy that was asked for. The drivers for Cinder, CSI and Proxmox VE share this rule.

A clone shares the objects of its source, and so begins with the source's redundancy. If another one is wanted, the
clone is moved, which also copies those objects. A caller that names none gets the default of the cluster.
"""

from __future__ import annotations

from sheepdog.client.management import Changed, Client, Job, Unsafe, Volume
from sheepdog.errors import InvalidParameters
from sheepdog.management.errors import MemberTooOld, SheepTooOld
from sheepdog.management.volumes import checked_redundancy
from sheepdog.wire import commands

REFUSALS = (InvalidParameters, Unsafe, MemberTooOld, SheepTooOld)


def redundancy_for(cluster: Client, asked: str) -> str:
    """The redundancy as a record spells it; for an empty text, the default of the cluster."""
    if asked:
        return str(checked_redundancy(asked))
    return str(cluster.send_command(commands.Defaults())["redundancy"])


def move_copy(cluster: Client, copy: Volume, asked: str, *, again: bool = False) -> Job | None:
    """Starts to move a clone that is not in use yet, and returns the job; ``None`` if the clone needs no move.

    If the cluster cannot move it and nothing was asked for, it may stay with a redundancy no weaker than the default.

    :param again: an earlier call may have begun the move, after which the record already shows the new redundancy.
    :raises SheepdogError: after one of ``REFUSALS``, the clone is deleted. After another error, it is left.
    """
    wanted = redundancy_for(cluster, asked)
    if copy.redundancy == wanted and not again:
        return None
    try:
        return cluster.move_volume(copy, redundancy=wanted)
    except REFUSALS as error:
        if copy.redundancy == wanted:  # the move has begun and continues, but a host is down
            raise Changed(f"the copy is being moved to the redundancy {wanted}: {error}") from error
        if not asked and _failures(copy.redundancy) >= _failures(wanted):
            return None
        cluster.delete_volume(copy, permanent=True)
        error.args = (f"the source has the redundancy {copy.redundancy}, and its copy cannot get {wanted}: {error}",)
        raise


def _failures(redundancy: str) -> int:
    """How many zones a volume with that redundancy can lose."""
    replicas, _, parity = redundancy.partition(":")
    return int(parity) if parity else int(replicas) - 1
