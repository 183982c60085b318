"""The health findings about names, shares and the space for settings (docs/tenants.md)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from sheepdog.model.limits import VID_MAX
from sheepdog.model.plural import plural
from sheepdog.model.shares import BYTES, IDS, WORDS, is_nearly_used
from sheepdog.model.sizes import format_size


def _forecast(days: int) -> str:
    return f"; at the present rate, they run out in {plural(days, 'day')}"


def tenant_findings(answers: Iterable[Mapping[str, Any]]) -> Iterator[tuple[int, str, str, str]]:  # Any: as HEALTH says
    """The severity, the keyword, the text and the advice of each finding. Only the oldest member reports them."""
    told: Mapping[str, Any] = next((health["tenants"] for health in answers if "tenants" in health), {})
    size, limit = told.get("settings", (0, 0))
    if is_nearly_used(size, limit):
        text = f"the settings of the cluster take {format_size(size)} of {format_size(limit)}"
        advice = "delete volumes, labels or schedules, or purge the trash; fencing and revoking still work"
        yield 1, "metadata", text, advice
    ending = {token: (used, limit, _forecast(days)) for days, token, used, limit in told.get("ids_ending", ())}
    ids, limit, forecast = ending.pop("", (told.get("ids", 0), VID_MAX, ""))
    if forecast or is_nearly_used(ids, VID_MAX):
        whose = f"its {limit} volume ids" if limit == VID_MAX else f"the {limit} volume ids that are open to tenants"
        text = f"the cluster has used {ids} of {whose}{forecast}"
        yield 1, "metadata", text, "take fewer snapshots, and plan to move the volumes to a new cluster"
    shares = {(token, key): (held, limit, "") for token, key, held, limit in told.get("shares", ())}
    for (token, key), (held, limit, forecast) in (shares | {(one, IDS): its for one, its in ending.items()}).items():
        text = f"the token {token} uses {held} of its {limit} {WORDS.get(key, key)}{forecast}"
        more = f"{2 * limit >> 10}K" if key == BYTES else 2 * limit
        yield 0, "share", text, f"to allow more, revoke the token and create it again with --share {key}={more}"
    for name, meaning, harmful in told.get("collisions", ()):
        yield int(harmful), "collision", f"the name of the volume {name} is also {meaning}", "rename that volume"
