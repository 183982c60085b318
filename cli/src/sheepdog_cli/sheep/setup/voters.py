"""Raft voters grow with the cluster: one host has one, three have three, five and more have five.

With three or more zones, no zone gets a majority of them, even if that means fewer voters.
"""

from __future__ import annotations

from sheepdog.errors import ConfigError
from sheepdog.model.electorate import VOTERS_MAX, Electorate
from sheepdog_cli.dog.cluster.voters import change
from sheepdog_cli.dog.session import Quit, Session
from sheepdog_cli.sheep.setup import sheep

AGREEMENT_S = 60.0  # several times as long as the cluster needs to drop a dead member
ATTEMPTS_MAX = 2 * VOTERS_MAX  # enough to replace every voter, even if each change fails once
_AGAIN = "See 'dog cluster health' for details, and run the same command again to resume"


def balance(session: Session) -> Electorate:
    """As many members vote as their number calls for, none of the voters is lost, and all members confirm that.

    Several hosts may do this at once, so a change can be refused because another host was first. What counts is what
    the members report afterwards.

    :raises ConfigError: the members do not answer or do not agree, or the voters cannot be changed.
    :raises Quit: the sheep of this host does not answer; said on stderr.
    """
    found, attempts = _agreed(session), 0
    while (wanted := found.next_change()) is not None:
        if attempts == ATTEMPTS_MAX:
            raise ConfigError(f"{wanted[1]} cannot be made a voter; the voters are {', '.join(found.voters)}. {_AGAIN}")
        attempts += 1
        try:
            change(session, *wanted)
        except Quit:
            pass  # the reason is on stderr, and the members tell whether another attempt is needed
        found = _agreed(session)
    return found


def _agreed(session: Session) -> Electorate:
    """Waits until every member answers and all name the same voters.

    A partial answer is never used: a busy member would count as lost, and a joining sheep knows no voters.
    """
    obstacle = ""

    def poll() -> Electorate | None:
        nonlocal obstacle
        answers = {member: sheep.driver(member) for member in sheep.members(session) or ()}
        statuses = [answer["status"] for answer in answers.values() if answer is not None]
        lists = [status["voters"].split(",") for status in statuses if status.get("voters")]
        if not answers:
            obstacle = "the sheep of this host is not a member"
        elif silent := [member for member, answer in answers.items() if answer is None]:
            obstacle = f"there is no answer from {', '.join(silent)}"
        elif len({frozenset(voters) for voters in lists}) != 1:
            obstacle = "the members do not agree on the voters"
        else:
            addresses = (status.get("answers_at") for status in statuses)
            zones = {address: node.zone for address, node in zip(addresses, session.nodes, strict=True) if address}
            return Electorate(tuple(lists[0]), tuple(sorted(zones)), zones)
        return None

    found = sheep.wait_for(poll, AGREEMENT_S)
    if found is None:
        raise ConfigError(f"the voters cannot be checked: after {AGREEMENT_S:.0f} s, {obstacle}. {_AGAIN}")
    return found
