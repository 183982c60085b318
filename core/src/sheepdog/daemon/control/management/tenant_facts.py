"""What the oldest member adds to its health report about shares and names (``model.tenant_health``)."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass

import anyio
from anyio.lowlevel import checkpoint

from sheepdog.contracts.services import Clock
from sheepdog.daemon.control.catalog.vdi import Vdis
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.jobs.runner import logging_errors
from sheepdog.daemon.control.management.id_use import IdUse
from sheepdog.daemon.control.management.listing import Listing
from sheepdog.daemon.control.management.module_rules import ModuleRules
from sheepdog.daemon.control.management.shares import Shares
from sheepdog.daemon.control.management.terms import Terms
from sheepdog.daemon.interfaces import Spawn
from sheepdog.model import names
from sheepdog.model.health_details import Detail
from sheepdog.model.shares import IDS, is_nearly_used
from sheepdog.model.tokens import Token

PATIENCE_S = 0.5  # then a report has the findings of the previous check
REST = 10  # the pause after a check, as a multiple of its duration
FINDINGS_MAX = 10  # of each kind


@dataclass(eq=False, repr=False)
class TenantFacts:
    """Checks in the background, and only after a change, so that a health report stays quick with many tenants."""

    _vdis: Vdis
    _listing: Listing
    _terms: Terms
    _shares: Shares
    _id_use: IdUse
    _rules: ModuleRules
    _clock: Clock
    _spawn: Spawn

    def __post_init__(self) -> None:
        self._settings = self._vdis.settings
        self._counts = self._shares.new_cache()
        self._found: Fields = {}
        self._counting: anyio.Event | None = None
        self._stamp: object = None
        self._rest_until = 0.0

    async def facts(self, details: Detail) -> Fields:
        state, settings = self._vdis.state, self._settings
        if not (state.serving and state.settings_complete and self._vdis.membership.oldest):
            return {}
        stamp = settings.written, settings.size_bytes, state.vdis.edition, len(state.vdis.ambiguous)
        if self._counting is None and stamp != self._stamp and self._clock.monotonic() >= self._rest_until:
            self._counting, self._stamp = anyio.Event(), stamp
            self._spawn(self._count, self._counting)
        if self._counting is not None:
            with anyio.move_on_after(PATIENCE_S):
                await self._counting.wait()
        ids = {"ids": state.vdis.ids_used, "ids_ending": self._id_use.ending()[:FINDINGS_MAX]}
        return {"tenants": {"settings": [settings.size_bytes, settings.bytes_max], **ids, **self._found}}

    async def _count(self, done: anyio.Event) -> None:
        began = self._clock.monotonic()
        try:
            with logging_errors("the shares and names of tenants"):  # it calls the code of modules
                tokens = [token for token in self._terms.tokens() if token.scope.restricted]
                self._counts.keep(token.scope for token in tokens)
                used = [finding for token in tokens for finding in await self._nearly_used(token)]
                collisions = sorted([one async for one in self._collisions(tokens)], key=lambda one: not one[2])
                self._found = {"shares": used[:FINDINGS_MAX], "collisions": collisions[:FINDINGS_MAX]}
        finally:
            self._rest_until = (now := self._clock.monotonic()) + REST * (now - began)
            self._counting = None
            done.set()

    async def _nearly_used(self, token: Token) -> list[tuple[str, str, int, int]]:
        scope, limits = token.scope, self._shares.limits(token)

        def nearly_used(held: Mapping[str, int]) -> list[tuple[str, str, int, int]]:
            return [
                (token.name, key, use, limits[key]) for key, use in held.items() if is_nearly_used(use, limits[key])
            ]

        held = await self._counts.held(scope, lambda bound: not nearly_used(bound))
        return nearly_used({**held, IDS: self._shares.ids(scope)})

    async def _collisions(self, tokens: list[Token]) -> AsyncIterator[tuple[str, str, bool]]:
        """Each volume whose name means something else too, that meaning, and whether a tenant gains by it."""
        table, contains = self._vdis.state.vdis, self._listing.contains
        for name in sorted(table.ambiguous):
            for base in filter(table.has_name, names.export_bases(name)):
                foreign = any(contains(one.scope, name) and not contains(one.scope, base) for one in tokens)
                yield _shown(name), f"an export name of {_shown(base)}, whose clients get the wrong volume", foreign
            for meaning_of in self._rules.meanings:
                if meaning := meaning_of(name):
                    yield _shown(name), meaning, False
            if name in names.OWN_NAMES and self._settings.is_tenants_volume(name):
                yield _shown(name), "one that S3 and Swift need, and a tenant has made it", name == names.HTTP_USERS
            await checkpoint()


def _shown(name: bytes) -> str:
    text = name.decode(errors="backslashreplace")
    return text if text.isprintable() else repr(text)
