"""``dog backup forget``: keeps some backups of each period, and frees what no other needs."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, NamedTuple

from sheepdog.model.plural import plural
from sheepdog_cli.dog.backup.place import cluster_option, failing, open_backups
from sheepdog_cli.dog.retention import retention
from sheepdog_cli.dog.session import EXIT_FAILURE, EXIT_MISSING, Quit, Session, complain, fail, misuse
from sheepdog_cli.dog.table import RETENTION
from sheepdog_cli.sizes import format_size

if TYPE_CHECKING:
    from sheepdog_backup import Vault


class Freed(NamedTuple):
    """
    :param size: in bytes; ``None`` if no space could be freed now.
    :param line: for stdout.
    :param failed: damage is the reason, which was said on stderr.
    """

    size: int | None
    line: str
    failed: bool = False


def run(session: Session) -> None:
    keep = retention(session)
    names = [name for name in session.arguments[1:] if name]
    everything = "all" in session.options
    if everything == bool(keep):
        options = ", ".join(f"--{option.name}" for option in RETENTION)
        misuse(f"Specify what to keep with {options}, or use --all to forget all backups of the named volumes")
    if everything and not names:
        misuse("With --all, specify the volumes whose backups to forget")
    cluster = cluster_option(session)
    vault = open_backups(session)
    from sheepdog_backup import forget
    from sheepdog_backup.forgetting import forget_unfinished
    from sheepdog_backup.history import ambiguous, by_cluster, histories, of_cluster

    with failing():
        for name, entries in histories(vault, names).items():
            series = by_cluster(of_cluster(vault, entries, cluster))
            if not series:
                fail(f"There are no backups of {name}; nothing was forgotten", EXIT_MISSING)
            if everything and len(series) > 1:
                fail(f"Nothing was forgotten: {ambiguous(vault, entries)}")
        kept = (lambda times: set()) if everything else keep.kept
        count = forget(vault, names or None, kept, cluster=cluster, replaced="replaced" in session.options)
        for name in names if everything else ():
            forget_unfinished(vault, name)
        freed = free_space(vault, count)
    sys.stdout.write(freed.line)
    if freed.failed:
        raise Quit(EXIT_FAILURE)


def free_space(vault: Vault, count: int) -> Freed:
    """Frees what no backup needs, after so many were forgotten."""
    from sheepdog_backup import Damaged, free

    line = f"{plural(count, 'backup')} forgotten"
    try:
        size, who = free(vault)
    except Damaged as error:
        complain(str(error))
        return Freed(None, f"{line}\n", failed=True)
    if size is None:
        return Freed(
            None, f"{line}; {who} is using the repository, so a later 'dog backup forget' will free their space\n"
        )
    return Freed(size, f"{line}, {format_size(size)} freed\n")
