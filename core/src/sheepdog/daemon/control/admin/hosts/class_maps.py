"""Changes the disk classes of the cluster, and keeps this sheep's entry in them up to date.

Each change starts an epoch (``model.disk_classes``). A sheep proposes a whole new map, which is applied only if the
epoch is still the one that it was made from.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace

import anyio

from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.jobs.runner import logging_errors
from sheepdog.daemon.interfaces import Backend, Spawn
from sheepdog.daemon.state import OK, SheepState
from sheepdog.errors import RequestError, SheepdogError
from sheepdog.model.disk_classes import ClassMap
from sheepdog.model.node import NodeId
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

SET = "cluster.classes"
POLL_S = 1.0
CHANGE_MIN = 0.01  # a smaller change of a size is not worth an epoch


class ClassMaps:
    """Of one sheep."""

    def __init__(
        self,
        state: SheepState,
        membership: Membership,
        leaving: Sequence[Callable[[], Collection[str]]],
        backend: Backend,
        spawn: Spawn,
    ) -> None:
        """:param leaving: what the modules pass to ``Member.add_leaving_disks``."""
        self._state = state
        self._membership = membership
        self._leaving = leaving
        self._backend = backend
        self._spawn = spawn
        self._watching = False
        membership.sequencer.register(SET, self._apply)
        state.observe(self._changed)

    async def change(self, epoch: int, classes: ClassMap) -> None:
        """Starts the epoch after ``epoch`` with these classes.

        :raises RequestError: AGAIN, another epoch came first.
        """
        await self._membership.sequencer.submit(SET, epoch=epoch, classes=classes.pack())

    async def _apply(self, fields: Fields, sender: NodeId) -> None:
        if self._state.status is not OK or messages.integer(fields, "epoch") != self._state.epoch:
            raise RequestError("the members or their disks changed meanwhile; try again", result=Result.AGAIN)
        self._membership.classes = ClassMap.unpack(messages.octets(fields, "classes"))
        await self._membership.begin_epoch()

    def own_sizes(self) -> dict[str, int]:
        """The recorded size of this sheep's disks by class, without those that a module is taking out of use."""
        state, store = self._state, self._backend.store
        leaving = set[str]()
        for paths in self._leaving:
            with logging_errors("the leaving disks of a module"):
                leaving.update(paths())
        sizes = Counter[str]()
        for path, size in store.weights().items() if store is not None and state.disk_classes else ():
            if path in state.disk_classes and path not in leaving:
                sizes[state.disk_classes[path]] += max(size, 1)
        return dict(sizes)

    def _changed(self) -> None:
        if self._state.ring.classes.sizes and not self._watching:
            self._watching = True
            self._spawn(self._watch)

    async def _watch(self) -> None:
        """Polls the sizes of this sheep's disks, because disks are added, fail, grow and are drained in many ways."""
        state = self._state
        while (classes := state.ring.classes).sizes:
            me, own = state.me.id.text, self.own_sizes()
            sizes = {name: _with_size(its, me, own.get(name, 0)) for name, its in classes.sizes.items()}
            # A node without its disks keeps its entry like an absent one. A new map would end the kept ring.
            if sizes != classes.sizes and state.serving and state.settings_complete and not state.lacks_disks:
                try:
                    await self.change(state.epoch, replace(classes, sizes=sizes))
                    logger.info("announced the disk classes of this sheep: %s", ", ".join(own) or "none")
                except SheepdogError as error:
                    logger.info("the disk classes of this sheep cannot be announced yet: %s", error)
            await anyio.sleep(POLL_S)
        self._watching = False


def _with_size(sizes: Mapping[str, int], node: str, size: int) -> Mapping[str, int]:
    if abs(size - sizes.get(node, 0)) <= CHANGE_MIN * size:
        return sizes
    return {name: its for name, its in {**sizes, node: size}.items() if its}
