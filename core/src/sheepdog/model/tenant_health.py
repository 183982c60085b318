"""The health findings about names, shares and the space for settings (docs/tenants.md)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from sheepdog.model.limits import VID_MAX
from sheepdog.model.shares import BYTES, WORDS, is_nearly_used
from sheepdog.model.sizes import format_size


def tenant_findings(answers: Iterable[Mapping[str, Any]]) -> Iterator[tuple[int, str, str, str]]:  # Any: as HEALTH says
    """The severity, the keyword, the text and the advice of each finding. Only the oldest member reports them."""
    told: Mapping[str, Any] = next((health["tenants"] for health in answers if "tenants" in health), {})
    size, limit = told.get("settings", (0, 0))
    if is_nearly_used(size, limit):
        text = f"the settings of the cluster take {format_size(size)} of {format_size(limit)}"
        advice = "delete volumes, labels or schedules, or purge the trash; fencing and revoking still work"
        yield 1, "metadata", text, advice
    if is_nearly_used(ids := told.get("ids", 0), VID_MAX):
        text = f"the cluster has used {ids} of its {VID_MAX} volume ids"
        yield 1, "metadata", text, "take fewer snapshots, and plan to move the volumes to a new cluster"
    for token, key, held, limit in told.get("shares", ()):
        text = f"the token {token} uses {held} of its {limit} {WORDS.get(key, key)}"
        more = f"{2 * limit >> 10}K" if key == BYTES else 2 * limit
        yield 0, "share", text, f"to allow more, revoke the token and create it again with --share {key}={more}"
    for name, meaning, harmful in told.get("collisions", ()):
        yield int(harmful), "collision", f"the name of the volume {name} is also {meaning}", "rename that volume"
