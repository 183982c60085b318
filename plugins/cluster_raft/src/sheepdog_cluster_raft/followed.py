"""Stores the voters that a follower last followed, for its next start.

A follower has no log on disk. Without this file it could not find the cluster after all servers on its command line
have been replaced. The addresses only say whom to ask, so a missing, damaged or outdated file does no harm.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from sheepdog_cluster_raft.files import overwrite
from sheepdog_cluster_raft.journal import FILE_VERSION, Frame, pack, unpack
from sheepdog_cluster_raft.options import RaftOptions

logger = logging.getLogger(__name__)

FOLLOWED = "followed"


def read_followed(given: RaftOptions) -> list[str]:
    """Returns no voters if the command line has changed, because it may now name another cluster. Blocks."""
    if given.directory is not None:
        with suppress(OSError):
            match unpack((Path(given.directory) / FOLLOWED).read_bytes(), 0):
                case ([Frame.HEADER, version, peers, voters], _) if (version, peers) == (FILE_VERSION, [*given.peers]):
                    return list(voters)
    return []


def write_followed(given: RaftOptions, voters: Sequence[str]) -> bool:
    """Stores the voters. Returns False if the caller should try again. Blocks."""
    if given.directory is None or read_followed(given) == list(voters):
        return True
    try:
        Path(given.directory).mkdir(mode=0o700, parents=True, exist_ok=True)
        frame = pack([Frame.HEADER, FILE_VERSION, list(given.peers), list(voters)])
        overwrite(Path(given.directory) / FOLLOWED, frame, flush=True)
    except OSError as error:
        logger.debug("cannot store the raft voters in %s: %s", given.directory, error)
        return False
    return True
