"""The other nodes that ``sheep --processes`` runs on this host, as a front end sees them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from sheepdog.contracts.transport import Channel, Receiver

if TYPE_CHECKING:
    from anyio.abc import TaskStatus


class Siblings(ABC):
    """Moves connections between the nodes of a host, so that each volume has one node.

    A ``service`` is a name that is the same for one front end on all these nodes, and differs from that of others.
    """

    @property
    @abstractmethod
    def is_first(self) -> bool:
        """Whether this node listens on the Unix sockets, which processes cannot share."""

    @abstractmethod
    async def hand_over(
        self, service: str, key: bytes, note: bytes, channel: Channel, is_ready: Callable[[], bool]
    ) -> bool:
        """Passes a paused channel without TLS to the node that serves ``key``, and then aborts it here.

        Returns False, and changes nothing, if that is this node, or if the other one does not agree within seconds.

        :param note: up to 64 KiB with the state of the connection.
        :param is_ready: is asked last. It must be false if bytes were received that the note does not have.
        """

    @abstractmethod
    async def receive(
        self,
        service: str,
        agrees: Callable[[bytes], Awaitable[bool]],
        accept: Callable[[bytes, Channel], Receiver],
        *,
        task_status: TaskStatus[None],
    ) -> None:
        """Takes connections until cancelled. ``await agrees(note)`` decides, and ``accept(note, channel)`` follows."""
