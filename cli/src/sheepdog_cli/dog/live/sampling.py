"""Polls the members for their health reports.

Each member is asked directly and with a time limit, so a sample needs neither a quorum nor any particular node.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass

from sheepdog.client import admin
from sheepdog.errors import SheepdogError, TransportError
from sheepdog.model.health import Member, serving
from sheepdog.model.health_details import Detail
from sheepdog.model.host_names import HostNames
from sheepdog.model.node import Node, VnodeMode
from sheepdog_cli.dog.cluster.ask_members import ask_all, ask_awaited, member_connection
from sheepdog_cli.dog.names import hostnames
from sheepdog_cli.dog.session import Session

SPAN_S = 1.0  # over which the first sample measures the load


@dataclass(frozen=True, slots=True)
class Sample:
    """The cluster at one moment.

    :param source: the address of the node that has listed ``nodes``.
    :param members: their reports, and that of the contacted node if it is outside the cluster.
    :param earlier: the reports from which rates are measured.
    """

    source: str
    nodes: Sequence[Node]
    mode: VnodeMode
    members: Sequence[Member]
    earlier: Sequence[Member]
    names: HostNames


class Sampler:
    """Begins with the contacted node. When that fails, it continues with another one that has answered before."""

    def __init__(self, session: Session, details: Detail, span_s: float = SPAN_S) -> None:
        self._session = session
        self._details = details
        self._span_s = span_s
        self._sources = [session.address]
        self._last: Sequence[Member] = ()
        self._hostnames: dict[str, str] = {}

    def sample(self) -> Sample:
        """Takes a sample. The first call takes ``span_s`` longer, to measure the load.

        :raises SheepdogError: no node lists the members.
        """
        session = self._session
        source, (nodes, mode) = self._membership()
        members = ask_all(session, [node.id.text for node in nodes] or [source], self._details)
        if not serving(members) and (running := serving(members := ask_awaited(session, members))):
            self._sources.insert(0, running[0].name)
            source, (nodes, mode) = self._membership()
            inside = ask_all(session, [node.id.text for node in nodes] or [source], self._details)
            members = inside + [one for one in members if one.name not in {other.name for other in inside}]
        earlier = self._last or members
        if not self._last and serving(members):
            time.sleep(self._span_s)
            again = {one.name: one for one in ask_all(session, [one.name for one in serving(members)], self._details)}
            members = [again.get(one.name, one) for one in members]
        self._last = members
        others = [one.name for one in (*serving(members), *members) if one.health is not None]
        self._sources = list(dict.fromkeys([source, *others, session.address]))
        self._hostnames = hostnames(source, session.connect) or self._hostnames
        names = HostNames(self._hostnames, [one.name for one in members], [(one.id.text, one.zone) for one in nodes])
        return Sample(source, nodes, mode, members, earlier, names)

    def _membership(self) -> tuple[str, admin.Members]:
        errors: list[SheepdogError] = []
        for source in self._sources:
            try:
                with member_connection(self._session, source) as connection:
                    return source, admin.members(connection.request)
            except SheepdogError as error:
                errors.append(error)
        self._last = ()
        raise errors[0] if self._sources[0] in str(errors[0]) else TransportError(f"{self._sources[0]}: {errors[0]}")
