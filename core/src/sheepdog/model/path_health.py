"""The findings about network paths that no guest uses until a host fails."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any


def path_findings(answers: Mapping[str, Mapping[str, Any]]) -> Iterator[tuple[str, str]]:  # Any: as HEALTH says
    """The text and the advice for each broken path between two serving members."""
    serving = {name: health for name, health in answers.items() if health["serving"]}
    # Others may not have connected yet to a voter that has just returned.
    servers = {one.get("driver", {}).get("answers_at"): name for name, one in serving.items() if one.get("established")}
    told: set[frozenset[str]] = set()
    for name, health in serving.items():
        for other in health.get("broken_paths", ()):
            yield (
                f"the data path between the witness {name} and {other} is broken",
                f"check the network and the firewalls for port {other.rpartition(':')[2]}, in both directions",
            )
        for voter in health.get("driver", {}).get("unconnected", "").split(","):
            if voter in servers and (pair := frozenset((name, servers[voter]))) not in told:
                told.add(pair)
                yield (
                    f"{name} has no connection to the raft voter {voter}, which it needs if another voter fails",
                    f"check the network and the firewalls for port {voter.rpartition(':')[2]}, in both directions",
                )
