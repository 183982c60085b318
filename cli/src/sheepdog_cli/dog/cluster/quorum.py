"""``dog cluster restore-quorum``: the surviving hosts continue after most Raft voters, or their logs, are lost.

One survivor becomes the only voter, the others follow it, the cluster starts without the lost hosts, and voters are
added again. Each step checks the current state, so the same command continues after an interruption.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated, Any

from typer import Option, Typer

from sheepdog.client.management import Client, SheepTooOld
from sheepdog.errors import ConfigError, ProtocolError, TransportError
from sheepdog.model.plural import plural
from sheepdog.wire import commands
from sheepdog_cli.dog.cluster.admin import force_start
from sheepdog_cli.dog.cluster.ask_members import SIDE_BY_SIDE, member_connection
from sheepdog_cli.dog.management import failing
from sheepdog_cli.dog.output import QUESTION, confirm
from sheepdog_cli.dog.session import Session, as_text, fail
from sheepdog_cli.sheep.setup.voters import balance

JOIN_S = 90.0
POLL_S = 0.5

type Answer = dict[str, Any]  # Any: what the command ``quorum`` returns

app = Typer()


@app.command("restore-quorum")
def restore_quorum(
    session: Session,
    force: Annotated[bool, Option("--force", "-f", help="do not ask for confirmation")] = False,
    dry_run: Annotated[bool, Option("--dry-run", help="only say what may be lost")] = False,
) -> None:
    """Continue with the surviving hosts after most Raft voters are lost for good."""
    with failing("restore the quorum"):
        survivors = _decided_survivors(session)
        if any(answer["serving"] for answer in survivors.values()):
            sys.stdout.write("The cluster has a quorum and is running. Nothing was changed.\n")
            return
        newest = max(survivors, key=lambda node: survivors[node]["epoch"])
        facts = _ask(session, newest, commands.Quorum(present=list(survivors))) or survivors[newest]
        server = _choose_server(list(survivors.values()), facts["voters"])
        lost = [node for node in facts["members"] if node not in survivors]
        _warn(facts, list(survivors), lost)
        if dry_run:
            return
        if not force:
            confirm(QUESTION)
        for node in sorted(survivors, key=lambda node: survivors[node]["answers_at"] != server):
            if not _is_member(session, node):
                _ask(session, node, commands.RestoreQuorum(server=server))
        if not all(answer["serving"] for answer in _await_members(session, survivors)) and lost:
            force_start(session, force=True)
        voters = balance(session).voters
    sys.stdout.write(f"\nThe cluster is running. The voters are {', '.join(voters)}.\n")
    if lost:
        sys.stdout.writelines(["Remove the lost hosts:\n", *(f"  dog node remove --lost {node}\n" for node in lost)])
        sys.stdout.write("'dog cluster census' lists the volumes that lack data.\n")


def _ask(session: Session, node: str, command: commands.Quorum | commands.RestoreQuorum) -> Answer | None:
    """Returns ``None`` if the node does not answer."""
    try:
        with member_connection(session, node) as connection:
            return Client(connection.request).send_command(command)
    except TransportError, ProtocolError:
        return None
    except SheepTooOld:
        raise ConfigError(f"{node} runs an older release; upgrade it first") from None


def ask_quorum(session: Session, node: str, *, any_driver: bool = False) -> Answer | None:
    """What a node knows of the members and the voters, in any state; ``None`` if it does not answer.

    :param any_driver: a driver without built-in servers is no error, and has no voters.
    """
    return _ask(session, node, commands.Quorum(any_driver=any_driver))


def _is_member(session: Session, node: str) -> bool:
    return bool((ask_quorum(session, node) or {}).get("admitted"))


def _decided_survivors(session: Session) -> dict[str, Answer]:
    """Waits until every survivor knows whether it still has a quorum, which takes some seconds after the loss."""
    end = time.monotonic() + JOIN_S
    while True:
        survivors = _survivors(session)
        if not any(answer["doubtful"] for answer in survivors.values()):
            return survivors
        if time.monotonic() > end:
            raise ConfigError("the survivors cannot tell yet whether they have a quorum; run the same command again")
        time.sleep(POLL_S)


def _survivors(session: Session) -> dict[str, Answer]:
    """The answers of the contacted node, and then of every reachable node in the last epoch of a node found so far."""
    first = ask_quorum(session, session.address)
    if first is None:
        fail(f"The sheep at {session.address} does not answer. Start it, also if it cannot join.")
    found, asked = {first["node"]: first}, {first["node"]}
    while others := sorted({node for answer in found.values() for node in answer["members"]} - asked):
        asked.update(others)
        with ThreadPoolExecutor(SIDE_BY_SIDE) as threads:
            answers = list(threads.map(lambda node: ask_quorum(session, node), others))
        found |= {node: answer for node, answer in zip(others, answers, strict=True) if answer}
    return found


def _choose_server(survivors: Sequence[Answer], voters: Sequence[str]) -> str:
    """The Raft address that the survivors are to follow. A former voter is best, because a lost one would ask it."""
    if member := next((answer for answer in survivors if answer["admitted"]), None):
        return str(member["voters"][0])
    addresses: list[str] = [answer["answers_at"] for answer in survivors if answer["answers_at"]]
    abstaining = [answer["answers_at"] for answer in survivors if answer.get("abstains")]
    living = [address for address in addresses if address in voters and address not in abstaining]
    if 2 * len(living) > len(voters):
        raise ConfigError(
            f"{len(living)} of {plural(len(voters), 'voter')} answer, which is a quorum. If the sheep do not join "
            "within a minute, check the Raft port and the secret; their logs have details"
        )
    if not addresses:
        raise ConfigError("only gateways that cannot vote have survived; start a storage host")
    return (living or abstaining or addresses)[0]


def _warn(facts: Answer, survivors: Sequence[str], lost: Sequence[str]) -> None:
    data = f"Data may be lost: {facts['gap']}." if facts["gap"] else "The survivors have all data up to that epoch."
    lines = [
        f"Surviving:  {', '.join(survivors)}",
        f"Lost:       {', '.join(lost) or 'none'}",
        f"Voters:     {', '.join(facts['voters'])}",
        "",
    ]
    warnings = [
        f"The last epoch that the survivors know is {facts['epoch']}. Whatever the lost hosts did later is lost.",
        data,
        "Make sure that the lost hosts are off. If they still run, there will be two clusters with the same volumes.",
    ]
    lines += warnings if lost or facts["gap"] else ["All hosts are there. They begin a new Raft log, and lose no data."]
    sys.stdout.write("".join(f"{as_text(line)}\n" for line in lines))


def _await_members(session: Session, survivors: Iterable[str]) -> list[Answer]:
    sys.stdout.write("Waiting for the survivors to join.\n")
    sys.stdout.flush()
    end = time.monotonic() + JOIN_S
    while True:
        answers = {node: ask_quorum(session, node) or {} for node in survivors}
        absent = [node for node, answer in answers.items() if not answer.get("admitted")]
        if not absent and not any(answer["exchanging"] for answer in answers.values()):
            return list(answers.values())
        if time.monotonic() > end:
            raise ConfigError(f"{', '.join(absent)} has not joined; see its log, and run the same command again")
        time.sleep(POLL_S)
