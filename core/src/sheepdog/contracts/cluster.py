"""The cluster driver contract (async).

A driver provides only membership and one totally ordered broadcast. Core derives admission, epochs and cluster-wide
locks from them.

All members see the same ``Joined``, ``Left``, ``Delivered`` and ``Updated`` events in the same order. A member's first
event is its own ``Joined``. A sender receives its own broadcasts. No event from a node follows its ``Left``. A failed
member's ``Left`` appears within ``ClusterDriver.detection_s``. There is exactly one ``Left`` for each failure. If a
node returns under the same identity, the members see it leave before they see it join again.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Any, TypeAlias

from sheepdog.errors import ConfigError
from sheepdog.model.node import Node, NodeId

PAYLOAD_BYTES_MAX = 128 * 1024
"""The largest size of a broadcast or a greeting."""


@dataclass(frozen=True, slots=True)
class Joined:
    """``node`` has become a member. ``view`` lists all members, oldest first, with ``node`` last."""

    node: Node
    greeting: bytes
    view: tuple[Node, ...]


@dataclass(frozen=True, slots=True)
class Left:
    """``node`` is no longer a member, because it left or failed."""

    node: Node
    view: tuple[Node, ...]


@dataclass(frozen=True, slots=True)
class Delivered:
    """``sender`` broadcast ``payload``."""

    sender: NodeId
    payload: bytes


@dataclass(frozen=True, slots=True)
class Updated:
    """A member announced a new record (space, vnodes) for itself; its identity is unchanged."""

    node: Node
    view: tuple[Node, ...]


Event: TypeAlias = Joined | Left | Delivered | Updated
"""An event of the cluster. All members see the events in the same order."""


class ClusterSession(ABC):
    """The membership of one node, from its ``Joined`` event to its ``Left`` event."""

    @abstractmethod
    def events(self) -> AsyncIterator[Event]:
        """Yields all events, starting with this node's ``Joined``. Called once.

        :raises SessionLost: the session has ended, and no more events will come.
        """

    @abstractmethod
    async def broadcast(self, payload: bytes) -> None:
        """Appends the payload to the total order. Its ``Delivered`` may be seen before or after this returns.

        If the call is cancelled, the payload is delivered either to all members or to none.

        :param payload: at most ``PAYLOAD_BYTES_MAX`` bytes.
        :raises PayloadTooLarge: nothing was sent.
        :raises SessionLost: the payload may or may not have been delivered to the others.
        :raises ClusterUnavailable: nothing was sent; trying again can help.
        """

    @abstractmethod
    async def update(self, node: Node) -> None:
        """Announces this node's new record to all members as ``Updated``. Raises as ``broadcast`` does."""

    def alive(self) -> bool:
        """Whether this session is certainly still valid. Must be cheap, since the data path calls it.

        Must return False, without waiting, once the process has been paused or partitioned for so long that the other
        members may have seen its ``Left``.
        """
        return True

    async def status(self) -> dict[str, Any]:  # Any: each driver reports fields of its own
        """Returns facts for the operator, such as the leader and the session state. Keys are lower-case words."""
        return {}

    async def expel(self, node: NodeId, is_dead: Callable[[], Awaitable[bool]]) -> None:
        """Ends the session of a member whose process has died, before that session expires.

        The driver first notes which session ``node`` has, then awaits ``is_dead()``, and ends that session if the
        answer is yes. A process that has joined since is not affected. Called only if ``ClusterDriver.expels``; errors
        as ``broadcast``.
        """

    async def record_epoch(self, ctime: int, epoch: int) -> None:
        """Stores with a majority of the voters that this node is about to serve in that epoch.

        A driver without built-in voters does nothing.

        :raises SessionLost: it may or may not have been stored.
        """

    def recorded_epochs(self) -> Mapping[str, tuple[int, int]]:
        """The last arguments of each node's ``record_epoch``, by the node's address.

        It must leave out a node whose last call it may have lost, or that may have served without a call.
        """
        return {}

    async def replace_server(self, old: str | None, new: str) -> str:
        """Replaces the coordination server ``old`` with ``new`` while the cluster keeps running.

        :param old: None adds ``new`` as a further server.
        :returns: the list of all servers, for the operator.
        :raises ConfigError: the change is not possible; nothing was changed.
        :raises ClusterUnavailable: the change timed out; repeating the call resumes it.
        """
        raise ConfigError("this cluster driver has no built-in servers; change the servers in its external service")


class ClusterDriver(ABC):
    """Provides membership and totally ordered broadcasts. It opens nothing before ``join``."""

    name: str = ""
    """The name by which ``sheep -c`` selects the driver."""

    detection_s: float = 1.0
    """The longest time, in seconds, between a node's failure and the ``Left`` that the others see."""

    silence_s: float | None = None
    """The seconds after which a hanging member counts as failed, if that is longer than ``detection_s``."""

    expels: bool = False
    """Whether sessions implement ``expel``. Useful if the driver needs over a second to notice a killed node."""

    default_host: str | None = None
    """The address that a sheep announces without ``-y``; ``None`` means the first address that is not loopback."""

    has_secret: bool = False
    """Whether members share a secret, and the driver implements ``rotate_secret``."""

    def rotate_secret(self, step: str, secret: str) -> None:
        """Takes one step towards a new secret, and stores it durably. Called from a worker thread.

        Every member takes a step before any member takes the next one. Repeating a step changes nothing.

        :param step: ``accept`` the new secret beside the old one, ``use`` it for sending, ``retire`` all others.
        :raises ConfigError: the step cannot be taken; the message says why.
        """
        raise ConfigError(f"the cluster driver {self.name} has no secret to rotate")

    async def servers(self, me: Node) -> tuple[Sequence[str], str | None]:
        """The built-in servers that vote, as far as this node knows them, and its own address.

        It also works without a session.

        :raises ConfigError: the driver has no built-in servers.
        """
        raise ConfigError(f"the cluster driver {self.name} has no built-in voters; restore the quorum of its service")

    async def abstains(self, me: Node) -> bool:
        """Whether this node's server has lost its log, and so cannot help to elect a leader (since API 1.6)."""
        return False

    async def restore_quorum(self, me: Node, server: str) -> None:
        """Makes ``server`` the only voter at the next ``join``, because the majority is lost.

        The node with that address drops the former voters, and every other node connects to it.

        :raises ConfigError: as ``servers``, or the address is invalid.
        """
        await self.servers(me)

    async def vote(self, me: Node) -> None:
        """Keeps this node's built-in server voting until cancelled, while the node is not a member.

        It returns at once if the node has no vote, or cannot vote.
        """

    def suggest_hosts(self, hosts: Sequence[str]) -> None:
        """Names the IP addresses of hosts that have been members, before the first ``join``.

        A driver with built-in servers looks for the cluster there if none of the servers that it knows answers.
        """

    def readdress(self, host: str, moves: Mapping[str, str]) -> Sequence[str]:
        """Adapts what the driver has stored to new addresses of hosts, while the node is stopped.

        Repeating the call changes nothing. It blocks.

        :param host: the IP address that the node is configured with.
        :param moves: the new IP address for each old one.
        :return: the built-in servers that vote, at their new addresses; none if the driver has no such servers.
        :raises ConfigError: the driver's files cannot be changed.
        """
        return ()

    @abstractmethod
    def join(self, me: Node, greeting: bytes) -> AbstractAsyncContextManager[ClusterSession]:
        """Joins the cluster and yields the session. The node leaves cleanly when the context ends.

        :param greeting: at most ``PAYLOAD_BYTES_MAX`` bytes, which all members receive with this node's ``Joined``.
        :raises ConfigError: the options are invalid, or another live process has this node's identity.
        :raises ClusterUnavailable: the service does not answer within a bounded time.
        """
