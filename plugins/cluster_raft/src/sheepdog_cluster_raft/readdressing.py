"""Adapts the directory of a stopped server to new addresses of hosts.

A log names its voters by their addresses, so it cannot follow them. The server gets an empty log instead, whose first
list is the old one with the new addresses. The log only orders the events of running members, so no sheep loses
anything that it has stored.

If the other voters still have a leader, the server follows that one, and the cluster replaces its vote. Otherwise the
empty logs form a new group as soon as a majority has one. The old group and the new one cannot both have a majority,
because they consist of the same hosts, and each host gives up its old log for its new one.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path

from sheepdog.api import ConfigError, exchange_names, path_exists, sync_directory
from sheepdog_cluster_raft.followed import read_followed
from sheepdog_cluster_raft.journal import DurableJournal, JournalDamaged, stored_voters
from sheepdog_cluster_raft.options import RaftOptions
from sheepdog_cluster_raft.server import lock


def readdress(given: RaftOptions, host: str, moves: Mapping[str, str]) -> Sequence[str]:
    """See ``ClusterDriver.readdress``."""

    def moved(address: str) -> str:
        its_host, _, port = address.rpartition(":")
        return f"{moves.get(its_host, its_host)}:{port}"

    configured, directory = given.placed(host).answers_at, given.directory
    unlogged = read_followed(given) or given.voters
    if configured is None or directory is None:
        return list(map(moved, unlogged))
    own = moved(configured)
    # The configuration may have the new address already, after an interruption or a change by hand.
    names = [own, *(address for old in moves if moved(address := f"{old}:{own.rpartition(':')[2]}") == own)]
    owner, stored = next(((name, its) for name in names if (its := stored_voters(directory, name))), (configured, None))
    before = stored.addresses if stored is not None and owner in stored.addresses else unlogged
    voters = list(dict.fromkeys(map(moved, before)))
    if owner != own or (stored is not None and own in before and voters != list(before)):
        _start_over(Path(directory), own, voters if stored is not None and own in voters else ())
    return voters


def _start_over(directory: Path, address: str, voters: Sequence[str]) -> None:
    """Replaces the directory in one step: with an empty log among these voters, or without a log if there are none."""
    if not path_exists(directory):
        return
    directory = directory.resolve()
    new, former = (directory.with_name(f"{directory.name}.{ending}") for ending in ("new", "former"))
    try:
        with closing(os.fdopen(lock(directory), "rb")):
            for leftover in (new, former):
                shutil.rmtree(leftover, ignore_errors=True)
            new.mkdir(mode=0o700)
            if voters:
                DurableJournal(new, address, voters).close()
            owner = directory.stat()
            for path in (new, *new.iterdir()):
                with suppress(PermissionError):
                    os.chown(path, owner.st_uid, owner.st_gid)  # root runs this for the service's user
            if not exchange_names(new, directory):
                directory.rename(former)
                new.rename(directory)
            sync_directory(directory.parent)
    except (OSError, JournalDamaged) as error:
        raise ConfigError(f"cannot replace the raft log in {directory}: {error}") from error
    for old in (new, former):
        shutil.rmtree(old, ignore_errors=True)
