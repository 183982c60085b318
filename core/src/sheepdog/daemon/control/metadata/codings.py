"""The cluster's record of the plugin for each policy byte (``schemes.py``), which is the same on every member.

A byte is recorded once, as an ordered change, before the first volume with it is created. Every member must have the
plugin then. The oldest member records the bytes of volumes that are older than the record. A joiner with another plugin
for a byte, or without the plugin, is refused (``admission.py``).

The record is a table of the metadata.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.metadata.settings import Settings
from sheepdog.daemon.interfaces import Spawn
from sheepdog.daemon.schemes import Coding, Schemes, codings_of_rows, pack_codings, row_of_coding, unpack_codings
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ConfigError, InvalidParameters, SheepdogError
from sheepdog.model.clusterinfo import ClusterStatus
from sheepdog.model.node import NodeId
from sheepdog.model.policy import UNIT_SHIFT, CopyPolicy
from sheepdog.model.settings import CODING
from sheepdog.toolkit.settings_view import Edit

logger = logging.getLogger(__name__)

CODED = "coding"


@dataclass(eq=False, repr=False)
class Codings:
    """Binds policy bytes to plugins, and stores the record."""

    _state: SheepState
    _schemes: Schemes
    _membership: Membership
    _settings: Settings
    _spawn: Spawn

    def __post_init__(self) -> None:
        self._sequencer = sequencer = self._membership.sequencer
        self._membership.extra("codings", lambda: pack_codings(self._state.codings), self._restore)
        sequencer.register(CODED, self._apply)
        self._settings.recorded.append(self)
        self._membership.loaders.append(self._load)
        self._state.observe(self._changed)

    async def bind(self, policy: int, plugin: str = "") -> Coding:
        """Records the byte's plugin, unless it is recorded already, after checking that every member has it.

        :param plugin: the one that is wanted, if it matters.
        :raises InvalidParameters: the byte has another plugin, none, or one that some member lacks.
        """
        known = self._state.codings.get(policy)
        if known is None:
            try:
                known = self._schemes.coding(policy, plugin)
            except ConfigError as error:
                raise InvalidParameters(str(error)) from None
        if plugin and known.plugin != plugin:
            raise InvalidParameters(
                f"volumes with policy 0x{policy:02x} use {known.plugin} in this cluster, and so must new ones"
            )
        if not policy or policy in self._state.codings:
            return known
        for member in self._membership.members():
            if known not in member.greeting.installed:
                raise InvalidParameters(f"{member.node.id.text} does not have the redundancy plugin {known.text}")
        await self._sequencer.submit(
            CODED, ctime=self._state.ctime, policy=policy, plugin=known.plugin, form=known.form
        )
        return known

    def with_unit(self, wanted: CopyPolicy) -> CopyPolicy:
        """That redundancy as new volumes and moves get it: with a stripe unit, if cluster and plugin have those."""
        if wanted.policy and self._state.thin:
            with suppress(ConfigError):  # ``bind`` reports it
                if self._schemes(wanted.policy, wanted.copies).with_unit(1 << UNIT_SHIFT) is not None:
                    return replace(wanted, unit_shift=UNIT_SHIFT)
        return wanted

    async def _apply(self, fields: Fields, sender: NodeId) -> None:
        state = self._state
        policy = messages.integer(fields, "policy")
        coding = Coding(messages.text(fields, "plugin"), messages.integer(fields, "form"))
        if messages.integer(fields, "ctime") != state.ctime:
            raise InvalidParameters("the cluster was formatted in the meantime")
        if state.codings.setdefault(policy, coding) != coding:
            raise InvalidParameters(
                f"the policy 0x{policy:02x} was assigned to {state.codings[policy].plugin} in the meantime"
            )
        # The plugin is durable before a shard is written with it.
        self._settings.record()
        await self._settings.ensure_stored()

    def _restore(self, value: Any) -> None:  # Any: what CBOR carries
        self._state.codings.clear()
        self._state.codings.update(unpack_codings(value or []))

    async def _load(self) -> None:
        """The greeting states the plugins, so that a waiting cluster can refuse a node that lacks one."""
        self._state.codings.update(codings_of_rows(self._settings.stored(CODING)))

    def edits(self) -> list[Edit]:
        rows = (row_of_coding(policy, one) for policy, one in sorted(self._state.codings.items()))
        return [(CODING, key, text) for key, text in rows if text != self._settings.text(CODING, key)]

    def resume(self) -> None:
        self._state.codings.update(codings_of_rows({k: row.text or "" for k, row in self._settings.of(CODING).items()}))

    # ---- existing volumes

    def _changed(self) -> None:
        state = self._state
        is_ours = state.status is ClusterStatus.OK and not state.joining and self._membership.oldest
        if is_ours and state.vdis.policies - state.codings.keys() - {0}:
            self._spawn(self._take_up)

    async def _take_up(self) -> None:
        for policy in sorted(self._state.vdis.policies - self._state.codings.keys() - {0}):
            try:
                await self.bind(policy)
            except InvalidParameters as error:
                logger.error("volumes cannot be used: %s", error)
            except SheepdogError as error:
                logger.info("the plugin for policy=0x%02x is not recorded yet: %s", policy, error)
