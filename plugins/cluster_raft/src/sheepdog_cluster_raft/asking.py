"""Asks the running sheep which of them are voters.

A voter answers with the list in its log, which includes itself. A follower answers with the voters that it follows.
That list may be outdated, so it only says whom to ask next. A joining sheep can therefore start from any member, and
always gets the final list from the voters themselves.

Questions and answers use the library's connections, so neither side interprets a message before both have proved that
they know the secret.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import anyio
import anyio.to_thread

from sheepdog.api import ClusterUnavailable, ConfigError
from sheepdog_cluster_raft.keyring import Keyring
from sheepdog_cluster_raft.library import execute
from sheepdog_cluster_raft.options import RaftOptions, is_at
from sheepdog_cluster_raft.transport import WHO_VOTES, bound
from sheepdog_cluster_raft.voters import Voters

ASK_S = 2.0
ASKED_MAX = 100  # members asked in one round; more than any list of voters has


@dataclass(frozen=True, slots=True)
class Answer:
    """A member's answer to the question of who votes.

    :param voters: the list in its log.
    :param leader: the voter that it follows; None if it knows none.
    :param votes: it is a voter itself.
    :param can_vote: it has a directory, with space reserved for its vote and its log.
    """

    voters: Voters
    leader: str | None = None
    votes: bool = False
    can_vote: bool = False


def _command(address: str, keys: Keyring, words: list[str]) -> Any:  # Any: whatever a member answers
    """The answer of the member at this address, or None if none answers. Blocks for about ``ASK_S`` at most."""

    def prepare(connection: Any) -> None:  # Any: the library is not typed
        connection.encryptor = keys
        bound(connection, lambda: connection.sendRandKey is not None)

    return execute(address, words, ASK_S, prepare)


def ask(address: str, keys: Keyring) -> Answer | None:
    """Asks the member at this address for the voters. Returns None if none answers. Blocks like ``_command``."""
    told = _command(address, keys, [WHO_VOTES, "more"])
    if not isinstance(told, dict):
        return None
    voters = Voters(int(told["index"]), tuple(map(str, told["voters"])))
    return Answer(voters, told["leader"], bool(told["votes"]), bool(told["can_vote"]))


def ask_to_step_down(leader: str, keys: Keyring) -> None:
    """Asks the leader to hand over soon to another voter that has all entries. Blocks like ``_command``."""
    _command(leader, keys, ["transfer"])


async def ask_voters(
    addresses: Iterable[str], options: RaftOptions, ask: Callable[[str, Keyring], Answer | None] = ask
) -> list[Answer]:
    """The answers of the voters that can be found from these addresses. Takes little more than ``ASK_S``."""
    answers: list[Answer] = []
    asked = {options.answers_at}

    async def one(address: str) -> None:
        answer = await anyio.to_thread.run_sync(ask, address, options.keys, abandon_on_cancel=True)
        if answer is None:
            return
        if address in answer.voters.addresses:
            answers.append(answer)
        else:
            start(answer.voters.addresses)

    def start(more: Iterable[str]) -> None:
        for address in more:
            if address not in asked and len(asked) <= ASKED_MAX:
                asked.add(address)
                asking.start_soon(one, address)

    with anyio.move_on_after(ASK_S + 0.5):
        async with anyio.create_task_group() as asking:
            start(addresses)
    return answers


def placed_among(options: RaftOptions, stored: Voters | None, answers: Sequence[Answer]) -> RaftOptions | None:
    """Returns the options with the current voters and this server's role, or None if the voters are not known yet.

    The list of a voter that has a leader takes precedence, and then the newest list in any log. The command line only
    applies to a new cluster. May query the DNS.

    :param stored: the list in this server's own log.
    :raises ConfigError: this server is a voter but has no directory.
    :raises ClusterUnavailable: a new cluster cannot start, because its voters were given different lists.
    """
    led = [answer.voters for answer in answers if answer.leader is not None]
    if led:
        voters = max(led, key=lambda voters: voters.index).addresses
    elif stored is not None:
        # A voter that restarts together with this one may have a newer list.
        voters = max([stored, *(answer.voters for answer in answers)], key=lambda voters: voters.index).addresses
    elif options.votes:
        voters = options.voters
        for answer in answers:
            if set(answer.voters.addresses) != set(voters):
                raise ClusterUnavailable(
                    f"the running raft voters use {','.join(answer.voters.addresses)}, but this one was given "
                    f"{options.text}; a new cluster needs the same list on every sheep"
                )
    elif answers:
        voters = tuple(dict.fromkeys(address for answer in answers for address in answer.voters.addresses))
    else:
        return None
    own = options.answers_at
    ours = next((voter for voter in voters if own is not None and _same(voter, own)), None)
    if ours is None:
        return options.among(voters, own, votes=False)
    if options.directory is None:
        raise ConfigError(f"{ours} is one of the raft voters and needs a directory for its vote and log; add dir=PATH")
    return options.among(voters, ours, votes=True)


def _same(voter: str, own: str) -> bool:
    """Whether both addresses name the same server, possibly by different host names."""
    host, _, port = own.rpartition(":")
    return voter == own or (voter.rpartition(":")[2] == port and is_at(voter, host))
