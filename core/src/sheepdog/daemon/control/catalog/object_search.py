"""Finds objects of volumes that no map or index names: every member searches its store."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass

import anyio
import cbor2

from sheepdog.daemon.control.cluster.membership import Membership
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.data.requests.member_commands import request_of
from sheepdog.daemon.interfaces import Absences, Backend, PeerCaller
from sheepdog.errors import ProtocolError, RequestError, TransportError
from sheepdog.model.ids import vid_of
from sheepdog.model.node import NodeId
from sheepdog.wire import commands

AT_ONCE = 1000  # object ids in one answer
RETRY_S = 0.5
RETRIES = 40  # by then a member that has died has left the cluster


@dataclass(eq=False, repr=False)
class ObjectSearch:
    """Both sides of the search for one kind of object, by the number in their ids.

    That of an attribute is the hash of its volume's name, and that of a data object is the vid.

    :param _kind: the command by which sheep ask each other.
    """

    _kind: type[commands.Objects]
    _is_kind: Callable[[int], bool]
    _membership: Membership
    _backend: Backend
    _peers: PeerCaller
    _absences: Absences

    async def find(self, numbers: Collection[int]) -> list[int]:
        """The ids of the members' objects with these numbers, in order. Absent hosts may have others.

        :raises SheepdogError: a member does not answer.
        """
        found = set(await self._stored(numbers))
        for node in self._membership.other_members():
            found.update(await self._insist(node, sorted(numbers)))
        return sorted(found)

    async def serve_cluster(self, command: commands.FindAttributes) -> Fields:
        """Answers a client. ``away`` has the numbers whose list may be incomplete, each with the reason."""
        oids, away = await self.find_attributes(command.numbers)
        return _page(oids, command.after) | ({"away": away} if away else {})

    async def find_attributes(self, numbers: Collection[int]) -> tuple[list[int], dict[int, str]]:
        """The results of ``find`` and of ``Absences.attributes``, for the same members."""
        while True:
            epoch = self._membership.state.epoch
            oids, away = await self.find(numbers), await self._absences.attributes(numbers)
            if epoch == self._membership.state.epoch:
                return oids, away

    async def serve_member(self, command: commands.Objects) -> Fields:
        """Answers another sheep."""
        oids = await self._stored(command.numbers or ())
        return {**_page(oids, command.after), "all": True}  # nodes of release 1.5 read that

    async def _stored(self, numbers: Collection[int]) -> list[int]:
        wanted = frozenset(numbers)

        def find() -> list[int]:
            store = self._backend.store
            keys = () if store is None else store.keys()
            return sorted({key.oid for key in keys if self._is_kind(key.oid) and vid_of(key.oid) in wanted})

        return await self._backend.store_executor.run(find)

    async def _insist(self, node: NodeId, numbers: list[int]) -> list[int]:
        """As ``_ask``; nothing if the member leaves, since the others have its replicas."""
        for _ in range(RETRIES):
            try:
                return await self._ask(node, numbers)
            except TransportError:
                await anyio.sleep(RETRY_S)
                if node not in self._membership.other_members():
                    return []
        return await self._ask(node, numbers)

    async def _ask(self, node: NodeId, numbers: list[int]) -> list[int]:
        found: list[int] = []
        while numbers:
            command = self._kind(numbers=numbers, after=found[-1] if found else 0)
            response = await self._peers.call(node, request_of(command, 16 * AT_ONCE))
            if response.result:
                raise RequestError(f"{node.text} did not report its {self._kind.do}", result=response.result)
            answer = cbor2.loads(response.body)
            page = answer.get("oids")
            if not isinstance(page, list) or not all(isinstance(oid, int) for oid in page):
                raise ProtocolError(f"{node.text} sent an invalid list of {self._kind.do}")
            found += page
            if len(page) < AT_ONCE:
                break
        return found


def _page(oids: list[int], after: int) -> Fields:
    rest = [oid for oid in oids if oid > after]
    return {"oids": rest[:AT_ONCE], "more": len(rest) > AT_ONCE}
