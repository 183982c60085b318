"""Checks a setting that a client wants to store.

Every member parses a setting when it changes, and again after each start. A text that a parser cannot handle would
therefore harm all nodes, and keep doing so. It is refused before it is stored.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable

from sheepdog.errors import InvalidParameters, SheepdogError
from sheepdog.model import labels, settings
from sheepdog.model.modules import PREFIX, RELEASED
from sheepdog.model.protection import unpack_last_good
from sheepdog.model.rates import BURST_S_MAX, PER_SECOND_MAX, imposed_rate, unpack_rate
from sheepdog.model.schedule import INTERVAL_S_MAX, PERIODS, unpack_run, unpack_schedule
from sheepdog.model.scopes import Scope
from sheepdog.model.tokens import unpack_token

DEPTH_MAX = 4

_KEPT_BY_NODES = frozenset(
    {
        settings.RENAMING, settings.RENAMED, settings.FORMER, settings.REVOKED, settings.LOCAL_ACCESS,
        settings.HOST_CERTIFICATES, settings.REMOVED, settings.TENANT_SNAPSHOT, settings.TENANT_ADOPTED,
        *settings.OF_TENANTS_VOLUMES, settings.JOB, settings.HOST, settings.TENANT_SHARE, settings.TENANT_RESTRICTED,
        settings.ID_USE,
    }
)  # fmt: skip
_OF_OUR_MODULES = frozenset(subject for released in RELEASED.values() for subject in released.subjects)
# The texts of the setting with an empty name, and of the others.
_WORDS: dict[str, tuple[set[str], set[str]]] = {
    settings.DEGRADED_WRITES: ({settings.ON}, set()),
    settings.SICK_HOSTS: ({settings.OFF}, {settings.ASIDE, settings.SERVE}),
}


def check_requested(change: settings.Change) -> None:
    """:raises InvalidParameters: the subject has a command of its own, or the text is not valid for it."""
    subject, text = change.subject, change.text
    if subject == settings.ATTACHED:
        raise InvalidParameters("attachments can be changed only with the commands attach, detach and unrestrict")
    if subject == settings.HOST_SECRETS:
        raise InvalidParameters("secrets can be changed only with the command host-secrets")
    by_nodes = subject in _KEPT_BY_NODES or (subject in _OF_OUR_MODULES and subject not in _JSON)
    if by_nodes or subject in settings.RECORDED or (subject.startswith(PREFIX) and text is not None):
        raise InvalidParameters(f"the setting {subject} can be changed only with its own command")
    if max(len(subject), len(change.name)) > settings.NAME_BYTES_MAX or len(text or "") > settings.TEXT_BYTES_MAX:
        raise InvalidParameters(
            f"a setting has at most {settings.TEXT_BYTES_MAX} bytes, its name {settings.NAME_BYTES_MAX}"
        )
    if text is not None and subject in _WORDS and text not in _WORDS[subject][bool(change.name)]:
        raise InvalidParameters(f"{text!r:.100} is not a valid text for the setting {subject}")
    if text is not None and subject in _JSON:
        try:
            valid = _is_plain(json.loads(text), DEPTH_MAX) and _JSON[subject](text)
        except (SheepdogError, ValueError, TypeError, LookupError, ArithmeticError, RecursionError, OSError):
            valid = False
        if not valid:
            raise InvalidParameters(f"{text!r:.100} is not a valid text for the setting {subject}")


def _is_plain(value: object, depth: int) -> bool:
    """Whether the JSON value is shallow, and its numbers are finite and fit into 63 bits."""
    if isinstance(value, dict | list):
        inner = value.values() if isinstance(value, dict) else value
        return depth > 0 and all(_is_plain(one, depth - 1) for one in inner)
    return not isinstance(value, int | float) or (abs(value) < 1 << 63 and math.isfinite(value))


def _are_labels(text: str) -> bool:
    found = labels.unpack(text)
    return "".join([*found, *found.values()]).isprintable()


def _is_limit(text: str) -> bool:
    return all(
        0 <= rate.iops <= PER_SECOND_MAX and 0 <= rate.bandwidth <= PER_SECOND_MAX and 0 <= rate.burst_s <= BURST_S_MAX
        for rate in (unpack_rate(text), imposed_rate(text))
    )


def _is_schedule(text: str) -> bool:
    one = unpack_schedule(text)
    numbers = [number for key in ("at", "retention") for number in json.loads(text)[key].values()]
    return (
        (one.every in PERIODS or 0 < int(one.every) <= INTERVAL_S_MAX)
        and all(isinstance(number, int) and number >= 0 for number in numbers)
        and (one.at.minute < 60 and one.at.hour < 24 and one.at.day <= 28)
        and 0 <= one.since < 1 << 35
        and isinstance(json.loads(text).get("command", ""), str)
        and _are_labels(json.dumps(one.labels))
        and (not one.tenant or Scope.from_key(one.tenant).key == one.tenant)
        and isinstance(json.loads(text).get("quota_bytes"), int | None)
    )


def _is_run(text: str) -> bool:
    run = unpack_run(text)
    return 0 <= run.due < 1 << 35 and 0 <= run.ended < 1 << 35


def _is_last_good(text: str) -> bool:
    last = unpack_last_good(text)
    return last is not None and 0 <= last.time < 1 << 35


_JSON: dict[str, Callable[[str], bool]] = {
    settings.LABELS: _are_labels,
    settings.LIMIT: _is_limit,
    settings.SCHEDULE: _is_schedule,
    settings.TASK: _is_schedule,
    settings.SCHEDULE + settings.RUN: _is_run,
    settings.TASK + settings.RUN: _is_run,
    settings.TOKEN: lambda text: text == "{}" or unpack_token("", text) is not None,
    settings.BACKED_UP: _is_last_good,
    settings.MIRRORED: _is_last_good,
}
