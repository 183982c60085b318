"""Begins a new log with one voter, after the majority of the former voters is lost for good.

The log only orders the events of running members, so a new one loses nothing that a sheep has stored. It begins far
beyond the index and the term of the old one. A server that still has the old log therefore considers the new list of
voters to be newer, and follows.
"""

from __future__ import annotations

import os
import time
from contextlib import closing, suppress
from pathlib import Path

from sheepdog.api import ConfigError, GroupState
from sheepdog_cluster_raft.journal import LATEST, DurableJournal, JournalDamaged, Latest, pack_snapshot
from sheepdog_cluster_raft.log import DIGEST_BYTES
from sheepdog_cluster_raft.server import lock
from sheepdog_cluster_raft.voters import Voters

NO_OP = b"\1"  # the library's entry without a command
AHEAD = 1 << 30  # beyond every index and term that this server knows, in case its clock is behind


def begin_alone(directory: str, address: str, known_index: int) -> None:
    """Creates a log in the directory in which only the server at ``address`` votes. Blocks.

    :param known_index: the index of the newest list of voters that any server has reported.
    :raises ConfigError: the directory cannot be written.
    """
    path = Path(directory)
    latest = Latest.read(path, address)
    old_term, old_index = (0, 0) if latest is None else latest.end
    # A log grows by less than an entry each millisecond, so the clock also puts this beyond an earlier restoration.
    index = max(int(time.time() * 1000), max(old_index, known_index) + AHEAD)
    term, voters = max(int(time.time()), old_term + AHEAD), Voters(index, (address,))
    entries = [(NO_OP, index, term), (NO_OP, index + 1, term)]
    snapshot = pack_snapshot([*entries, 0, bytes(DIGEST_BYTES), GroupState().snapshot_record(b"", 0), {}, []], voters)
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        with closing(os.fdopen(lock(path), "rb")):
            for name in ("journal", LATEST):
                with suppress(FileNotFoundError):
                    (path / name).unlink()
            DurableJournal.hand_over(path, address, entries, snapshot, term, voters)
    except (OSError, JournalDamaged) as error:
        raise ConfigError(f"cannot begin a new raft log in {directory}: {error}") from error
