"""Switches features on (``model.features``), and remembers them in the base directory.

A feature is switched on in the order of all changes, after every member has said that it knows it. From then on
``admission`` refuses releases that do not. Each greeting brings the features that the joiner remembers, so they are in
force as soon as the first node that has heard of them starts after an outage.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import asdict, dataclass
from typing import Any

import anyio

from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.barrier import Barrier
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.interfaces import Backend, Spawn
from sheepdog.daemon.state import OK, SheepState
from sheepdog.errors import ConfigError, ProtocolError, RequestError, SheepdogError
from sheepdog.model.features import ALWAYS_ON, KNOWN, Feature, FeatureSet, Versions, listed, node_version, unpack_names
from sheepdog.model.health import Member
from sheepdog.model.node import Node, NodeId
from sheepdog.wire import commands
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

ENABLE = "cluster.features"

AskAll = Callable[[Sequence[Node]], Awaitable[list[Member]]]


@dataclass(eq=False, repr=False)
class Features:
    """Serves ``versions`` and ``finish-upgrade``."""

    _state: SheepState
    _membership: Membership
    _barrier: Barrier
    _backend: Backend
    _ask_all: AskAll
    _spawn: Spawn

    def __post_init__(self) -> None:
        self._saving = anyio.Lock()
        self._saved = (0, FeatureSet())
        self._state.observe(self._changed)
        self._membership.loaders.append(self._load)
        self._membership.extra("features", lambda: self._state.features.pack(), self._restore)
        self._membership.sequencer.register(ENABLE, self._apply)

    async def versions(self) -> Versions:
        """Asks all members, in any status of the cluster."""
        nodes = sorted((member.node for member in self._membership.members()), key=lambda node: node.id)
        return Versions.of(map(node_version, await self._ask_all(nodes)), self._state.features.on)

    async def require(self, feature: Feature) -> None:
        """:raises RequestError: NO_SUPPORT, the feature is off, because the operator has not finished the upgrade."""
        if feature not in self._state.features.on:
            why = (
                f"the feature '{feature}' is off, so that the cluster can still go back to its former release; "
                "upgrade all nodes, and then run 'dog cluster finish-upgrade'"
            )
            raise RequestError(why, result=Result.NO_SUPPORT)

    async def check(self, names: Iterable[str]) -> None:
        """Checks that every member knows these features.

        :raises RequestError: NO_SUPPORT, one does not, or does not answer.
        """
        wanted = set(names) - ALWAYS_ON
        nodes = (await self.versions()).nodes if wanted else ()
        if silent := [node.name for node in nodes if node.features is None]:
            raise RequestError(f"{listed(silent)} does not say which release it runs", result=Result.NO_SUPPORT)
        if old := [node.name for node in nodes if not wanted.issubset(node.features or ())]:
            why = f"every member must know {listed(wanted)}; first upgrade and restart {listed(old)}"
            raise RequestError(why, result=Result.NO_SUPPORT)

    async def enable(self, names: Iterable[str]) -> None:
        """Switches these features on, and waits until every member has stored that.

        :raises RequestError: as ``check``; AGAIN, the members changed meanwhile.
        """
        epoch = self._state.epoch
        if wanted := sorted(set(map(str, names)) - self._state.features.on):
            await self.check(wanted)
            await self._membership.sequencer.submit(ENABLE, epoch=epoch, names=wanted)
        await self._barrier.confirm()

    async def show(self, command: commands.Versions | commands.FinishUpgrade) -> Fields:
        return asdict(await self.versions())

    async def finish(self, command: commands.FinishUpgrade) -> Fields:
        await self.enable(KNOWN.union((await self.versions()).ready))
        return await self.show(command)

    async def _apply(self, fields: Fields, sender: NodeId) -> None:
        state = self._state
        # A joiner may have been accepted already, by the features that were on before.
        if messages.integer(fields, "epoch") != state.epoch or self._membership.has_joiners:
            raise RequestError("the members changed while they were asked; try again", result=Result.AGAIN)
        names = unpack_names(fields.get("names"))
        state.features = state.features.merged(FeatureSet(names))
        logger.info("features are switched on: %s", listed(names))
        await self._save()

    def _restore(self, value: Any) -> None:  # Any: what CBOR carries
        self._state.features = FeatureSet.unpack(value)

    # ---- the file

    async def _load(self) -> None:
        """:raises ConfigError: a later release has switched features on that this one does not know."""
        data = await self._backend.executor.run(self._backend.storedir.read_features)
        try:
            ctime, packed = json.loads(data or b"[0, null]")
            found = FeatureSet.unpack(packed)
        except (ProtocolError, TypeError, ValueError) as error:
            logger.error("the file of features is damaged, using the features of the other sheep: %s", error)
            return
        if ctime == self._state.ctime:
            if unknown := found.on - KNOWN:
                raise ConfigError(f"the cluster uses {listed(unknown)}, which this release does not know; upgrade it")
            self._state.features, self._saved = found.with_always_on(), (ctime, found)

    def _changed(self) -> None:
        state = self._state
        if state.status is OK and self._saved != (state.ctime, state.features):
            self._spawn(self._save)

    async def _save(self) -> None:
        async with self._saving:
            ctime, features = record = self._state.ctime, self._state.features
            if record == self._saved:
                return
            data = json.dumps([ctime, features.pack()]).encode()
            try:
                await self._backend.executor.run(lambda: self._backend.storedir.write_features(data))
                self._saved = record
            except SheepdogError as error:  # the other members have them too, and the next epoch tries again
                logger.warning("cannot store the features of the cluster: %s", error)
