"""Bugs that a test can plant, to prove that the simulation finds them."""

import os

from sheepdog_cluster_raft.journal import DurableJournal

from .system import files


def log_is_not_flushed():
    """The nodes open their write logs without O_DSYNC."""
    real = os.open
    os.open = lambda path, flags, *rest, **options: real(path, flags & ~os.O_DSYNC, *rest, **options)


def packs_are_not_flushed():
    real = os.fdatasync
    os.fdatasync = lambda number: None if files.descriptor(number).path.endswith(".pack") else real(number)


def vote_is_not_stored():
    """A voter stores its term, but not for whom it has voted."""
    real = DurableJournal.setCurrentTerm
    DurableJournal.setCurrentTerm = lambda journal, term, _: real(journal, term, None)
