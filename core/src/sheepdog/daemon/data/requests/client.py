"""The state that the data path keeps about a source of changes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextvars import ContextVar

from sheepdog.errors import TransportError
from sheepdog.model.node import NodeId

LATE_S = 2.0  # a client may have given up on a change that has waited this long, and repeated it through another sheep
ASKED_OVER: ContextVar[int] = ContextVar("asked_over", default=0)
"""In the task that answers a request: the number of its connection."""
ASKED_FROM: ContextVar[str] = ContextVar("asked_from", default="")
"""In the task that answers a request: ``Client.host`` of its connection."""
LOCK_STANDS: ContextVar[Callable[[], bool] | None] = ContextVar("lock_stands", default=None)
"""In a task that has taken the cluster-wide lock: whether it may still change objects (``cluster.sequencer``)."""


def client_gone() -> TransportError:
    """The error of a request that is dropped, because its client may have repeated it through another sheep."""
    return TransportError("the client closed its connection while the request had to wait")


class Client:
    """A source of changes that may disconnect: a client's connection, or a volume that a front end has open."""

    __slots__ = ("fenced", "fenced_object", "host", "open", "patient")

    def __init__(self) -> None:
        self.open = True
        self.patient = True
        self.host = ""
        """Its IP address, which attachments are checked against; empty on the host of this sheep."""
        self.fenced: set[NodeId] = set()
        """The primaries at which all requests sent before this client connected have arrived, or never will."""
        self.fenced_object = 0, 0
        """The oid and the epoch of its last ``Gateway.submit_fence``."""

    def is_open(self) -> bool:
        """Whether the client is still connected."""
        return self.open

    def may_wait(self) -> bool:
        """Whether a change of this client that cannot proceed now should be made later."""
        return self.open and self.patient

    def is_there(self) -> bool:
        """Whether the client is certainly still connected. After ``False``, ask again soon."""
        return True

    def may_resume(self) -> bool:
        """Whether a change that had to wait is to be made now, judged by the client and not by its volume's state."""
        return self.open and self.patient and self.is_there()


class Clients(Client):
    """Several clients of one host, which count as connected while any of them is."""

    __slots__ = ("_members",)

    def __init__(self, members: Sequence[Client]) -> None:
        super().__init__()
        self.fenced = set.intersection(*(member.fenced for member in members))
        self.host = members[0].host
        self._members = members

    def is_open(self) -> bool:
        return any(member.is_open() for member in self._members)

    def may_wait(self) -> bool:
        return any(member.may_wait() for member in self._members)

    def is_there(self) -> bool:
        return any(member.is_there() for member in self._members)
