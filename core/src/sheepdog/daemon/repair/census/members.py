"""Asks the members for their inventories and for block maps, on behalf of the counting node."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from itertools import count

import anyio

from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.data.runtime.awaiting import each
from sheepdog.daemon.repair.census.stored import NodeInventory, Stored
from sheepdog.errors import RequestError, SheepdogError
from sheepdog.model.node import NodeId
from sheepdog.wire.results import Result

logger = logging.getLogger(__name__)

ANSWER_S = 5.0  # a member that takes longer counts as silent
SMALL_BYTES = 16 << 10  # maps of up to this size are read many at a time
LARGE_BYTES = 8 << 20  # more than any map

Ask = Callable[[NodeId, Fields], Awaitable[Fields]]


class Members:
    """Keeps a copy of the inventory of each member that answers."""

    def __init__(self, ask: Ask, asker: str) -> None:
        """:param asker: distinguishes the questions of this object from those of others."""
        self._ask = ask
        self._numbers = (f"{asker} {number}" for number in count())
        self.inventories: dict[NodeId, NodeInventory] = {}
        self.silent: set[NodeId] = set()
        self.changed: set[int] = set()
        """The groups that have changed in any inventory. The caller empties it."""
        self._prefetched: dict[int, bytes] = {}

    def begin(self, nodes: Sequence[NodeId]) -> None:
        """Begins a census of these members."""
        self.silent = set()
        for node in [node for node in self.inventories if node not in nodes]:
            self._forget(node)
        for node in nodes:
            self.inventories.setdefault(node, NodeInventory())

    def _forget(self, node: NodeId) -> None:
        self.changed.update(self.inventories.pop(node).groups)

    async def pull(self) -> None:
        """Brings the inventories up to date. A member that does not answer is left out for the rest of the census."""
        await each({node: partial(self._pull, node) for node in self.inventories})

    async def _pull(self, node: NodeId) -> None:
        inventory, update, number = self.inventories[node], True, next(self._numbers)
        while True:
            answer = await self._answer(node, do="changes", after=inventory.answered, number=number, update=update)
            if answer is None:
                self.silent.add(node)
                self._forget(node)
                return
            if answer.get("busy"):
                continue
            if answer["whole"]:
                self.changed.update(inventory.groups)
                inventory.groups = {}
            for group, packed in answer["groups"].items():
                if packed:
                    inventory.groups[group] = packed
                else:
                    inventory.groups.pop(group, None)
            self.changed.update(answer["groups"])
            inventory.lossy, inventory.clean, inventory.answered = answer["lossy"], answer["clean"], number
            inventory.recovering = answer["recovering"]
            if not answer["more"]:
                return
            update, number = False, next(self._numbers)

    async def _answer(self, node: NodeId, **question: object) -> Fields | None:
        with anyio.move_on_after(ANSWER_S):
            try:
                return await self._ask(node, question)
            except SheepdogError as error:
                logger.debug("node=%s did not answer the census: %s", node.text, error)
        return None

    async def prefetch(self, stored: Stored, oids: Iterable[int]) -> None:
        """Reads the small inodes among ``oids``, with one question to each member, for the next calls of ``read``."""
        self._prefetched = {}
        wanted: dict[NodeId, list[int]] = {}
        for oid in oids:
            for node in stored.sources(oid)[:1]:
                wanted.setdefault(node, []).append(oid)
        ask = partial(self._answer, do="maps", bytes=SMALL_BYTES)
        for node, answer in (await each({node: partial(ask, node, oids=its) for node, its in wanted.items()})).items():
            for oid, content in zip(wanted[node], answer["maps"] if answer else (), strict=False):
                if isinstance(content, bytes):
                    self._prefetched[oid] = content

    async def read(self, stored: Stored, oid: int) -> bytes | None:
        """An inode or a tree node as ``Inventory.maps`` gives it; ``None`` if no member has a current, intact replica.

        :raises RequestError: AGAIN, a member that may have one does not answer.
        """
        if oid in self._prefetched:
            return self._prefetched.pop(oid)
        silent = None
        for node in stored.sources(oid):
            answer = await self._answer(node, do="maps", oids=[oid], bytes=LARGE_BYTES)
            if answer is None:
                silent = node
            elif isinstance(content := answer["maps"][0], bytes):
                return content
        if silent is not None:
            raise RequestError(f"{silent.text} did not return oid={oid:016x}", result=Result.AGAIN)
        return None
