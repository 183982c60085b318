"""Makes the check of ``dog node maintenance`` for the commands that stop a node."""

from __future__ import annotations

from contextlib import suppress

from sheepdog.client.management import SheepTooOld
from sheepdog.errors import ProtocolError, TransportError
from sheepdog_cli.dog.management import cluster
from sheepdog_cli.dog.node.health import health
from sheepdog_cli.dog.session import Session


def serving_node(session: Session) -> str | None:
    """The ``address:port`` of the contacted node, if that serves guests now and is one of ours."""
    with suppress(TransportError, ProtocolError):
        if session.knows_extensions():
            report = health(session)
            return report.get("node") if report.get("serving") else None
    return None


def check_stop(session: Session, host: str, *, maintenance_s: int = 0) -> None:
    """Returns if the other nodes keep serving all volumes without this host or node, or if there are none.

    :param maintenance_s: also begins a maintenance of at least that length, which the next check counts.
    :raises SheepdogError: ``Unsafe`` if they do not, or another one if that is not known.
    """
    api = cluster(session)
    with suppress(SheepTooOld):
        own, nodes = api.node_states(host), api.node_states()
        if all(node.removed or node.name in {one.name for one in own} for node in nodes):
            return
        if maintenance_s:
            api.start_maintenance(host, max(maintenance_s, *(node.maintenance_s for node in own)))
        else:
            api.plan_maintenance(host)
