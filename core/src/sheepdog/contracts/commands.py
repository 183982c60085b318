"""The channel through which the management API reaches a cluster."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from sheepdog.errors import ClusterUnavailable

T = TypeVar("T")


class CommandChannel:
    """Carries the commands of ``Management`` to a sheep. This base class refuses every command; core passes a working
    subclass.

    A plugin only hands it to ``sheepdog.client.management.Management``. The commands are not part of the API.
    """

    async def send(self, command: str, fields: Mapping[str, Any]) -> dict[str, Any] | None:  # Any: what CBOR carries
        """Returns the answer, or ``None`` if the sheep does not know the command.

        :raises SheepdogError: the sheep refused, with the result code and the reason.
        """
        raise ClusterUnavailable("management commands are not available here")

    async def compute(self, work: Callable[[], T]) -> T:
        """Returns ``work()``, which may take seconds, without blocking an event loop."""
        return work()

    def time(self) -> float:
        """Seconds since 1970."""
        return 0.0
