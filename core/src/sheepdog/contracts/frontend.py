"""The front end contract (async): serves volumes by another protocol inside a sheep.

A front end gets the in-process volume API, not the wire protocol. It listens through the transport that core gives it,
so its data path can use callbacks, as core's does.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from sheepdog.contracts.changed_blocks import ChangedBlocks
from sheepdog.contracts.commands import CommandChannel
from sheepdog.contracts.host_paths import HostPaths
from sheepdog.contracts.hypervolumes import Hypervolumes
from sheepdog.contracts.measurements import Measure, nothing_measured
from sheepdog.contracts.orders import Orders
from sheepdog.contracts.outside import OutsideContext
from sheepdog.contracts.overview import Overview
from sheepdog.contracts.services import ForGuest, Services, Volumes
from sheepdog.contracts.traces import Trace, nothing_traced
from sheepdog.errors import ConfigError

if TYPE_CHECKING:  # anyio takes 50 ms to import, and most importers of this module run no event loop
    from anyio.abc import TaskStatus


@dataclass(frozen=True, slots=True)
class FrontEndContext:
    """What a front end may use."""

    services: Services
    volumes: Volumes
    measure: Measure = nothing_measured
    """Returns the node's metrics."""
    overview: Overview = field(default_factory=Overview)
    """Reports the state of the cluster."""
    orders: Orders = field(default_factory=Orders)
    """Creates, changes and deletes volumes."""
    hypervolumes: Hypervolumes | None = None
    """Gives access to hypervolumes as tables of blocks; always set inside a node."""
    trace: Trace = nothing_traced
    """Traces single requests across nodes."""
    batch: AbstractContextManager[None] = field(default_factory=nullcontext)
    """The requests to volumes that are made inside ``with batch`` share network sends and flushes. The block must not
    await."""
    changed_blocks: ChangedBlocks | None = None
    """Compares snapshots; always set inside a node."""
    commands: CommandChannel = field(default_factory=CommandChannel)
    """Gives the whole management API, as ``Management(context.commands)``."""
    host_paths: HostPaths | None = None
    """Gives access to the volumes of hosts that are named by an NQN; always set inside a node."""
    guest_volumes: ForGuest | None = None
    """As ``volumes``, for a client that serves a guest. In a thin cluster, its opens and requests wait without a limit
    while a host or disk that may return could have their data. ``guest_volumes(is_wanted)`` asks that function about
    once a second while an open waits; ``abandon`` ends the other waits. Always set inside a node."""


class FrontEnd(ABC):
    """Serves the cluster by another protocol. It is built from the operator's text, as in ``sheep --nbd TEXT``."""

    @property
    def permits(self) -> str:
        """What an unauthenticated client may do, as words that follow "may". The node logs it at its start.

        Empty means nothing, or unknown.
        """
        return ""

    @abstractmethod
    async def serve(self, context: FrontEndContext, *, task_status: TaskStatus[tuple[str, ...]]) -> None:
        """Serves until cancelled, then closes everything it opened.

        ``task_status.started(addresses)`` is called once it listens.

        :raises TransportError: the address cannot be bound.
        :raises ConfigError: the options are invalid (also from the constructor).
        """

    def serve_outside(self, context: OutsideContext) -> None:
        """Serves in a separate process, and blocks until it ends. Optional.

        :raises ConfigError: this front end does not support it.
        """
        raise ConfigError(f"{type(self).__name__} serves inside a sheep only")
