"""Decides which node sends, and whether a target is due a message. It does no I/O."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from sheepdog_module_notify.conditions import CONDITIONS_MAX, Condition, Delay, Sample, key_of

FACT = "notify"  # the key of this module in a health report
LONG_S = 600.0  # of ``Delay.LONG``; a condition that has ended is news again after the same time
RETRY_S_MAX = 300.0


def sender_of(reports: Mapping[str, Mapping[str, Any]]) -> str:  # Any: what a health report has
    """The node that sends, among those that have answered; empty if none can.

    A node that serves knows more than one that does not. Among equals, the one that has watched longest wins, so a
    node that returns takes nothing over, and one that crashes all the time never gets the job.
    """
    ranks = [
        (not report.get("serving"), report[FACT].get("since", math.inf), name)
        for name, report in reports.items()
        if FACT in report
    ]
    return min(ranks)[2] if ranks else ""


@dataclass(frozen=True, slots=True)
class Told:
    """What one target has been told. The nodes pass it on in their health reports, and store it when they can.

    :param serial: grows with each change.
    :param keys: the conditions that are no news to the target.
    :param alarm: the last message said that the cluster is not healthy.
    :param sent: when that was, in seconds since 1970.
    :param failure: why the last attempt has failed, and ``missed`` the title of the first message that did.
    """

    serial: int = 0
    keys: tuple[str, ...] = ()
    alarm: bool = False
    sent: float = 0.0
    failure: str = ""
    missed: str = ""

    @classmethod
    def unpack(cls, fields: Mapping[str, Any]) -> Told:  # Any: what JSON and CBOR carry
        """Ignores the fields of later releases."""
        known = {name: type(getattr(cls(), name))(fields[name]) for name in cls.__slots__ if name in fields}
        return cls(**known)

    def merged(self, other: Told) -> Told:
        """The newer one. If both sides of a partition have made a change, the target knows what either has said."""
        if self.serial != other.serial:
            return max(self, other, key=lambda told: told.serial)
        best = max(self, other, key=lambda told: (not told.failure, told.sent, told.failure, told.missed))
        keys = tuple(sorted({*self.keys, *other.keys})[: 2 * CONDITIONS_MAX])
        return replace(best, keys=keys, alarm=self.alarm or other.alarm)

    def changed(self, **fields: Any) -> Told:  # Any: each field has its type
        """A newer one with these fields, or itself if it has them already."""
        return self if replace(self, **fields) == self else replace(self, serial=self.serial + 1, **fields)


class History:
    """How long the sender has seen each condition. Times are those of the monotonic clock."""

    def __init__(self) -> None:
        self.sample = Sample()
        self._now_s = 0.0
        self._began_s: float | None = None
        self._healthy_s: float | None = None
        self._first_s: dict[tuple[str, Delay], float] = {}
        self._last_s: dict[str, float] = {}

    def add(self, sample: Sample, now_s: float) -> None:
        self.sample, self._now_s = sample, now_s
        if self._began_s is None or not sample.complete:
            self._began_s = now_s
        if not sample.healthy:
            self._healthy_s = None
        elif self._healthy_s is None:
            self._healthy_s = now_s
        # A node that is back from a reboot loses its grace. Its time starts again then, or it would be overdue at once.
        self._first_s = {
            (one.key, one.delay): self._first_s.get((one.key, one.delay), now_s)
            for one in sample.conditions
            if not one.muted or one.delay is Delay.GRACE
        }
        self._last_s = {key: last_s for key, last_s in self._last_s.items() if now_s - last_s < LONG_S}
        self._last_s |= {one.key: now_s for one in sample.conditions}

    def has_lasted(self, condition: Condition, seconds: float) -> bool:
        return not condition.muted and self._now_s - self._first_s[condition.key, condition.delay] >= seconds

    def is_healthy_for(self, seconds: float) -> bool:
        return self._healthy_s is not None and self._now_s - self._healthy_s >= seconds

    def has_ended(self, key: str) -> bool:
        """Whether the condition has been absent for long. That of a node which is down is merely unknown."""
        if self._began_s is None or self._now_s - self._began_s < LONG_S or key in self._last_s:
            return False
        return not key.startswith(tuple(map(key_of, self.sample.down)))


class Delays(NamedTuple):
    """:param starting: the sender has not served since its start, so the whole cluster may be starting."""

    after_s: float
    grace_s: float
    starting: bool = False

    def of(self, delay: Delay) -> float:
        own_s = {Delay.SHORT: 0.0, Delay.GRACE: self.grace_s, Delay.LONG: LONG_S}[delay]
        return max(own_s, self.after_s, self.grace_s if self.starting else 0.0)


class Decision(NamedTuple):
    """:param told: what the target knows afterwards, provided that the message arrives.
    :param news: what has got worse, the worst first; empty for an all-clear, and for a retry whose cause has ended.
    """

    told: Told
    send: bool = False
    news: tuple[Condition, ...] = ()


def decide(history: History, told: Told, delays: Delays) -> Decision:
    """What is due for one target after the last sample."""
    sample = history.sample
    present = {one.key for one in sample.conditions}
    well = history.is_healthy_for(delays.after_s)
    keys = [key for key in told.keys if key in present or not (well or history.has_ended(key))]
    due = [one for one in sample.conditions if history.has_lasted(one, delays.of(one.delay))]
    is_due = any(one.key not in keys for one in due)
    if not (is_due or told.failure or (well and told.alarm)):
        return Decision(told.changed(keys=tuple(keys)))
    # The message lists all findings, so the younger ones are no news later. A reboot may still become overdue.
    listed = [one for one in sample.conditions if one in due or not (one.muted or one.delay is Delay.GRACE)]
    news = tuple(one for one in listed if is_due and one.key not in keys)
    keys = sorted([*dict.fromkeys([*(one.key for one in listed), *keys])][: 2 * CONDITIONS_MAX])
    return Decision(told.changed(keys=tuple(keys), alarm=not sample.healthy, failure="", missed=""), True, news)


def retry_s(after_s: float, failures: int) -> float:
    """The pause after so many failures in a row."""
    return min(after_s * 2.0 ** min(failures - 1, 16), RETRY_S_MAX)
