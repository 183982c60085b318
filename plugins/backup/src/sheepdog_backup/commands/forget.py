"""``dog backup forget``: keeps some backups of each period, and frees the chunks that only the others need."""

from __future__ import annotations

import sys
from typing import Annotated, NamedTuple

from typer import Option, Typer

from sheepdog.api import format_size, plural
from sheepdog_backup import Damaged, Vault, forget, free
from sheepdog_backup.commands.place import (
    Endpoint,
    Location,
    OfCluster,
    Replaced,
    Repository,
    cluster_option,
    failing,
    open_backups,
)
from sheepdog_backup.forgetting import forget_unfinished
from sheepdog_backup.history import ambiguous, by_cluster, histories, of_cluster
from sheepdog_cli.api import (
    EXIT_FAILURE,
    EXIT_MISSING,
    Daily,
    Hourly,
    Last,
    Monthly,
    OptionalNames,
    PassphraseFile,
    Quit,
    Weekly,
    Yearly,
    classic,
    complain,
    fail,
    misuse,
    retention,
)

app = Typer()


class Freed(NamedTuple):
    """
    :param size: in bytes; ``None`` if no space could be freed now.
    :param line: for stdout.
    :param failed: damage prevented it, which was reported on stderr.
    """

    size: int | None
    line: str
    failed: bool = False


@app.command("forget", context_settings=classic("hT"))
def forget_backups(
    location: Location,
    volumes: OptionalNames = None,
    hourly: Hourly = None,
    daily: Daily = None,
    weekly: Weekly = None,
    monthly: Monthly = None,
    yearly: Yearly = None,
    last: Last = None,
    everything: Annotated[bool, Option("--all", help="forget all backups of the named volumes")] = False,
    replaced: Replaced = False,
    cluster: OfCluster = None,
    passphrase_file: PassphraseFile = None,
    endpoint: Endpoint = None,
) -> None:
    """Remove backups according to a retention policy, and free their space."""
    keep = retention(hourly=hourly, daily=daily, weekly=weekly, monthly=monthly, yearly=yearly, last=last)
    names = [name for name in volumes or () if name]
    if everything == bool(keep):
        misuse(
            "Specify what to keep with --hourly, --daily, --weekly, --monthly, --yearly, --last, "
            "or use --all to forget all backups of the named volumes"
        )
    if everything and not names:
        misuse("With --all, specify the volumes whose backups to forget")
    cluster = cluster_option(cluster)
    vault = open_backups(Repository(location, endpoint, passphrase_file))
    with failing():
        for name, entries in histories(vault, names).items():
            series = by_cluster(of_cluster(vault, entries, cluster))
            if not series:
                fail(f"There are no backups of {name}; nothing was forgotten", EXIT_MISSING)
            if everything and len(series) > 1:
                fail(f"Nothing was forgotten: {ambiguous(vault, entries)}")
        kept = (lambda times: set()) if everything else keep.kept
        count = forget(vault, names or None, kept, cluster=cluster, replaced=replaced)
        for name in names if everything else ():
            forget_unfinished(vault, name)
        freed = free_space(vault, count)
    sys.stdout.write(freed.line)
    if freed.failed:
        raise Quit(EXIT_FAILURE)


def free_space(vault: Vault, count: int) -> Freed:
    """Frees the chunks that no backup needs, after ``count`` backups were forgotten."""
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
