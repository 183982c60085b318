"""Finds the logs that a crash has left in the base directory, replays the journal, and begins a new one."""

from __future__ import annotations

import logging
from collections.abc import Callable

from sheepdog.contracts.store import ObjectStore
from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.data.storage import journal_files
from sheepdog.daemon.data.storage.disk_survey import outlives_disks
from sheepdog.daemon.data.storage.journal import DEFAULT_SHIFT, Journal
from sheepdog.daemon.data.storage.journal_files import JOURNAL, SMALL_WRITES, Left, file_paths, left_journal
from sheepdog.daemon.data.storage.log_ends import LogEnds
from sheepdog.errors import ConfigError
from sheepdog.model.journal_entry import JournalEntry
from sheepdog.toolkit.directories import (
    is_directory,
    may_exist,
)

logger = logging.getLogger(__name__)


def logged_entries(config: SheepConfig) -> list[JournalEntry]:
    """What the next replay of the base directory's logs would apply, on a thin node whose store is closed.

    :raises ConfigError: a log is inaccessible.
    :raises LogDamaged: one lacks entries.
    """
    base, directory = config.base, journal_directory(config)
    small_ends = LogEnds(base, SMALL_WRITES, lambda: not config.nosync)
    journal_ends = LogEnds(directory, JOURNAL, lambda: True, base, in_use=config.journal is not None)
    return [
        *journal_files.read_entries(base, SMALL_WRITES, small_ends),
        *journal_files.read_entries(directory, JOURNAL, journal_ends),
    ]


def journal_directory(config: SheepConfig) -> str:
    return config.base if config.journal is None else config.journal.directory or config.base


def start_journal(
    config: SheepConfig,
    store: ObjectStore,
    *,
    block_size_shift: int,
    left: Left | None = None,
    leaving: Callable[[Left], None] | None = None,
    ends: LogEnds | None = None,
    sparse: bool = False,
) -> Journal | None:
    """Replays a journal that a crash has left, and returns a new one if ``config`` asks for it.

    Without ``-j``, a journal in the base directory is replayed and removed, so that leaving out the option loses no
    acknowledged write.

    :param block_size_shift: the cluster's default, or 0 if it is unknown.
    :param left: the undo state so far, to which the replay adds.
    :param leaving: is called with that state before files that are no longer used are removed.
    :raises ConfigError: the directory is missing, full or another sheep's, or the journal cannot be replayed.
    """
    left = left or Left()
    options = config.journal
    directory = journal_directory(config)
    if not is_directory(directory):
        raise ConfigError(f"the journal directory {directory} does not exist")
    if left_journal(directory):
        journal_files.refuse_if_used(directory)
        if options is not None and options.skip:
            logger.warning("the journal in %s is not replayed", directory)
        else:
            shift = block_size_shift or DEFAULT_SHIFT
            journal_files.replay(
                directory, store, block_size_shift=shift, left=left, ends=ends, sparse=sparse,
                needs_all_disks=outlives_disks(config, config.disks),
            )  # fmt: skip
    if options is not None:
        return Journal(directory, options.size_bytes, left=left, ends=ends)
    if left_journal(directory):
        if ends is not None:
            ends.emptying((0, 1))
        if leaving is not None:
            leaving(left)
        for path in filter(may_exist, file_paths(directory)):
            logger.warning("removing %s, left by an earlier run with a journal", path)
        journal_files.remove_replayed(directory, JOURNAL, left)
        if ends is not None:
            ends.closed()
    return None
