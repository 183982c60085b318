"""The state of each member's replicas and what it waits for, from its health report (docs/maintenance.md)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from sheepdog.client.management import NodeState
from sheepdog.model.plural import plural
from sheepdog_cli.dog.cluster.ask_members import ask_all
from sheepdog_cli.dog.session import Session

SERVING, STANDBY = "serving", "standby"
_WAITS = {
    "absent": "its disks, or the start of the cluster",
    "unchecked": "the check of its replicas",
    "last round": "the last changed blocks",
}


class Replicas(NamedTuple):
    """Both are empty for a node that stores nothing or does not answer."""

    replicas: str = ""
    waits_for: str = ""

    def texts(self) -> list[str]:
        """For the table, in which a node that is only ``up`` serves and waits for nothing."""
        return [self.replicas] * (self.replicas not in ("", SERVING)) + [f"waits for {self.waits_for}"] * bool(
            self.waits_for
        )


def replicas_of(session: Session, nodes: Sequence[NodeState]) -> dict[str, Replicas]:
    """Asks the members among these nodes."""
    names = [node.name for node in nodes if node.present]
    members = ask_all(session, names) if names else ()
    return {member.name: described(member.name, member.health) for member in members if member.health}


def described(name: str, health: Mapping[str, Any]) -> Replicas:  # Any: CBOR values
    """The state of the replicas in a health report."""
    state, recovery = health.get("replicas", ""), health.get("recovery", {})
    if health.get("standby") and state in ("", SERVING):
        state = STANDBY  # it serves nothing, even if it has no shards yet
    if not state:
        return Replicas()
    left = recovery.get("total", 0) - recovery.get("finished", 0)
    waits = (
        (state in _WAITS, _WAITS.get(state, "")),
        (name in health.get("sick", ()), "its return to service (see 'dog cluster sick-hosts')"),
        (health.get("no_room") or recovery.get("paused"), "space on its disks"),
        (recovery.get("awaited"), f"the return of {', '.join(recovery.get('awaited', ()))}"),
        (recovery.get("active") and left, plural(left, "missing object")),
        (state == STANDBY, "all members to catch up"),
        (recovery.get("unfinished") and not recovery.get("active"), "objects that it cannot recover now"),
    )
    return Replicas(state, next((text for applies, text in waits if applies), ""))
