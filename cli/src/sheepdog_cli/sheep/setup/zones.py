"""The zone of a new host, and how many hosts may fail once it has joined."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from sheepdog.client import admin
from sheepdog.model.electorate import Electorate
from sheepdog.model.node import Node, default_zone, host_zone, parse_address
from sheepdog.model.plural import plural
from sheepdog.model.policy import CopyPolicy
from sheepdog_cli.dog.session import Session
from sheepdog_cli.sheep.setup.files import Settings


def with_zone(settings: Settings, nodes: Sequence[Node] = ()) -> Settings:
    """Unless the operator has named a zone, the host gets one that no other host has.

    :param nodes: the present and former members of the cluster. One with this host's address keeps its zone.
    """
    if settings.zone is not None:
        return settings
    address = parse_address(settings.address)
    taken = {node.zone for node in nodes if node.id.address != address}
    zone = next((node.zone for node in nodes if node.id.address == address and node.zone not in taken), None)
    if zone is None:
        zone = host_zone(address)
        while zone in taken:
            zone = (zone + 0x9E3779B9) % (1 << 32)  # not to the next number, which is the zone of a likely address
    return settings if zone == default_zone(address) else replace(settings, zone=zone)


def redundancies(session: Session) -> tuple[CopyPolicy, set[CopyPolicy]]:
    """The cluster's default, and those of its volumes."""
    info = admin.cluster_info(session.call)
    used = {one.redundancy for one in admin.vdi_states(session.call) if one.copies and not one.deleted}
    return CopyPolicy(info.copies, info.copy_policy), used


def tolerance_text(session: Session, electorate: Electorate | None) -> str:
    """Says how many hosts may fail. Both the voters and the zones in which data is placed limit that."""
    hosts = len({(node.id.host, node.zone) for node in session.nodes})
    zones = len({node.zone for node in session.nodes if node.vnodes})
    default, used = redundancies(session)
    spare, weakest = min((min(one.copies, zones) - max(one.data, 1), str(one)) for one in {default, *used})
    text = f"The cluster has {plural(hosts, 'host')}."
    if spare < 1:
        text += (
            f" With {plural(zones, 'zone')}, data with the redundancy {weakest} does not survive the loss of a host."
        )
    if electorate is not None and not electorate.losses:
        text += f" Until a third host joins, it depends on the only Raft voter, {electorate.voters[0]}."
    elif electorate is not None and spare > 0:
        text += f" It tolerates the failure of {plural(min(spare, electorate.losses), 'host')}."
        text += " Existing volumes do so when recovery has finished." if used else ""
    return text
