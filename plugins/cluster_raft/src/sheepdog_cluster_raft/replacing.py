"""Adds a voter, or replaces one, while the cluster runs.

Each step adds or removes a single server. A running voter stays until the new one works. A lost voter is removed first,
so the others never need the new one for a majority. The caller may die at any time, and repeating the call resumes the
change.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial

import anyio
import anyio.to_thread

from sheepdog.api import ClusterUnavailable, ConfigError
from sheepdog_cluster_raft.asking import Answer, ask, ask_to_step_down
from sheepdog_cluster_raft.keyring import Keyring
from sheepdog_cluster_raft.options import VOTERS_MAX
from sheepdog_cluster_raft.server import Server

logger = logging.getLogger(__name__)

REPLACE_S = 25.0
POLL_S = 0.1
ROLE_S = 3.0  # longer than a server needs to change its role


async def replace_voter(server: Server, keys: Keyring, old: str | None, new: str) -> tuple[str, ...]:
    """Makes ``new`` a voter and removes ``old``. Returns the voters.

    :param server: any server of the cluster.
    :param old: None to keep all other voters.
    :raises ConfigError: the change is invalid, and nothing was changed.
    :raises ClusterUnavailable: the change timed out, and may be half done.
    """
    say = partial(anyio.to_thread.run_sync, abandon_on_cancel=True)

    async def asked(address: str) -> Answer | None:
        return await say(ask, address, keys)

    await _check(server.voters.addresses, old, new, asked)
    old_lives = old is None or await asked(old) is not None
    if old is None:
        logger.info("%s becomes a raft voter", new)
    else:
        logger.info("%s replaces the raft voter %s", new, old)
    with anyio.move_on_after(REPLACE_S):
        while True:
            current = server.voters
            voters = current.addresses
            newcomer = await asked(new) if new in voters else None
            works = newcomer is not None and newcomer.votes and newcomer.leader is not None
            if new not in voters and (old_lives or old not in voters):
                server.propose((*voters, new), current)
            elif old is not None and old in voters and (works or not old_lives):
                if server.status()["leader"] == old:
                    await say(ask_to_step_down, old, keys)
                else:
                    server.propose(tuple(voter for voter in voters if voter != old), current)
            elif old not in voters and works and newcomer is not None and old not in newcomer.voters.addresses:
                return voters
            await anyio.sleep(POLL_S)
    raise ClusterUnavailable(
        f"the raft voters are still {', '.join(server.voters.addresses)}; check that a majority of them and {new} "
        "are running, then run the same command again to resume"
    )


async def _check(
    voters: tuple[str, ...], old: str | None, new: str, asked: Callable[[str], Awaitable[Answer | None]]
) -> None:
    """:raises ConfigError: as ``replace_voter``."""
    if old == new:
        raise ConfigError(f"{old} cannot replace itself")
    if old is None and new not in voters and len(voters) >= VOTERS_MAX:
        raise ConfigError(f"there are {len(voters)} raft voters already, and more would only be slower")
    if old is not None and old not in voters and new not in voters:
        raise ConfigError(f"{old} is not one of the raft voters, which are {', '.join(voters)}")
    newcomer = await _ask_until_stable(asked, new)
    if newcomer is None:
        raise ConfigError(f"no sheep answers at {new}; start it there first, with the command line of the others")
    if not newcomer.can_vote:
        raise ConfigError(f"the sheep at {new} cannot vote: it has no directory (dir=PATH), or its disk is full")


async def _ask_until_stable(asked: Callable[[str], Awaitable[Answer | None]], address: str) -> Answer | None:
    """Asks the member at this address, and retries while it may be changing its role.

    Another caller may be making it a voter, for which it closes its port briefly.
    """
    answer = await asked(address)
    with anyio.move_on_after(ROLE_S):
        while answer is None:
            await anyio.sleep(POLL_S)
            answer = await asked(address)
    return answer
