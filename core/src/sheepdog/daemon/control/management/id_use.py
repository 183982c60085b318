"""Samples how many volume ids the cluster and each tenant have used, for the forecast in the health report."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from sheepdog.contracts.modules.jobs import Kind
from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.management.shares import TENANTS_IDS_MAX, Shares, scope_key
from sheepdog.daemon.control.management.terms import Terms
from sheepdog.model.clusterinfo import ClusterFlag
from sheepdog.model.id_forecast import WARNING_DAYS, Sample, days_left, pack_samples, sampled, unpack_samples
from sheepdog.model.limits import VID_MAX
from sheepdog.model.settings import ID_USE, Change
from sheepdog.model.shares import IDS

SAMPLED_PERCENT = 1  # of the limit. At a rate that needs a warning, that much is used within four days.


class _Use(NamedTuple):
    key: bytes  # of its row
    token: str  # empty for the cluster
    used: int
    limit: int


class IdUse(Kind):
    """The oldest member keeps the samples in rows, so that they outlast it. It has no jobs, and only looks."""

    name = "id-use"
    look_s = 3600.0

    def __init__(self, vdis: Vdis, terms: Terms, shares: Shares, clock: Clock) -> None:
        self._vdis = vdis
        self._terms = terms
        self._shares = shares
        self._clock = clock
        vdis.jobs.add(self)

    def _uses(self) -> Iterator[_Use]:
        state = self._vdis.state
        if state.flags & ClusterFlag.RECYCLE_VID:
            return
        tokens = [token for token in self._terms.tokens() if token.scope.restricted]
        yield _Use(b"", "", state.vdis.ids_used, TENANTS_IDS_MAX if tokens else VID_MAX)
        for token in tokens:
            yield _Use(
                scope_key(token.scope), token.name, self._shares.ids(token.scope), self._shares.limits(token)[IDS]
            )

    async def look(self) -> None:
        if not self._vdis.jobs.leads():
            return
        settings, time_s = self._vdis.settings, int(self._clock.time())
        rows: dict[bytes, str | None] = dict.fromkeys(settings.of(ID_USE))
        for key, _, used, limit in self._uses():
            if used and 100 * used >= SAMPLED_PERCENT * limit:
                rows[key] = pack_samples(sampled(unpack_samples(settings.text(ID_USE, key)), Sample(time_s, used)))
        changes = [Change(ID_USE, key, text) for key, text in rows.items() if text != settings.text(ID_USE, key)]
        await settings.change_in_batches(changes)

    def ending(self) -> list[tuple[int, str, int, int]]:
        """The days left, the token, the used ids and the limit of each that has a year or less, the earliest first."""
        settings, time_s, found = self._vdis.settings, int(self._clock.time()), []
        for key, token, used, limit in self._uses() if settings.of(ID_USE) else ():
            days = days_left(unpack_samples(settings.text(ID_USE, key)), Sample(time_s, used), limit)
            if days is not None and days <= WARNING_DAYS:
                found.append((days, token, used, limit))
        return sorted(found, key=lambda one: (bool(one[1]), one))
