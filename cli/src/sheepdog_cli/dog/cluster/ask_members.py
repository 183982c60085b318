"""Asks all members for their health reports in parallel, so that a dead one does not delay the others."""

from __future__ import annotations

import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from sheepdog.client.connection import CertificateRefused, Connection
from sheepdog.errors import ProtocolError, TransportError
from sheepdog.model.health import Member, with_awaited, worth_asking
from sheepdog.model.health_details import REPORT_BYTES_MAX, Detail
from sheepdog.wire.extensions import HEALTH
from sheepdog.wire.results import Result
from sheepdog_cli.dog.session import Session, decode_map
from sheepdog_cli.reach import with_timeout

ANSWER_S = 5.0  # a sheep that is silent for longer cannot serve either
SIDE_BY_SIDE = 32  # members that are asked at once


def ask_members(session: Session) -> list[Member]:
    """The health report of each member, in the order of the node list. Without a list, that of the contacted sheep."""
    names = [node.id.text for node in session.nodes] or [session.address]
    return ask_all(session, names)


def ask_awaited(session: Session, members: Sequence[Member]) -> list[Member]:
    """If none of ``members`` serves, adds the answers of the nodes for which they wait. Those may serve."""
    names = worth_asking(members)
    return with_awaited(members, ask_all(session, names) if names else ())


def ask_all(session: Session, names: Sequence[str], details: Detail = Detail.NONE) -> list[Member]:
    """The health report of each of these nodes, in their order."""
    with ThreadPoolExecutor(min(SIDE_BY_SIDE, len(names))) as threads:
        return list(threads.map(partial(_ask, session, details), names))


def member_connection(session: Session, name: str) -> Connection:
    """A connection to one sheep, on which a request waits at most ``ANSWER_S``."""

    return Connection(name, connect=with_timeout(session.connect, ANSWER_S))


def _ask(session: Session, details: Detail, name: str) -> Member:
    try:
        with member_connection(session, name) as connection:
            asked = time.time()
            response = connection.request(HEALTH, variant=details.pack(), data_length=REPORT_BYTES_MAX)
            arrived = time.time()
    except CertificateRefused as error:
        return Member(name, {} if error.ours else None, why=str(error).partition(f"{name}: ")[2])
    except TransportError, ProtocolError:
        return Member(name, None)
    health = decode_map(response.body) if response.result == Result.SUCCESS else None
    if health is None:
        return Member(name, {}, why="it requires a certificate" if response.result == Result.VER_MISMATCH else "")
    return Member.answered(name, health, asked, arrived)
