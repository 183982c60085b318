"""What all connections and controllers of one front end share."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

import anyio
from anyio.abc import TaskGroup

from sheepdog.api import FrontEndContext, HostPaths, SheepdogError, Volume
from sheepdog_frontend_nvme.options import Options

logger = logging.getLogger(__name__)

CLOSE_S = 5.0  # bounds the end of a node whose cluster does not answer


class Target:
    """The options and the node's services."""

    def __init__(self, options: Options, context: FrontEndContext, paths: HostPaths, tasks: TaskGroup) -> None:
        self.options = options
        self.paths = paths
        self.batch = context.batch
        self.random = context.services.random
        self._tasks = tasks

    def spawn(self, action: Callable[[], Awaitable[None]]) -> None:
        """Starts a task from a callback. It is cancelled when the front end ends."""

        async def guarded() -> None:
            try:
                await action()
            except Exception:  # one host's trouble must not end the node
                logger.exception("a task of the NVMe front end failed")

        self._tasks.start_soon(guarded)

    def close_soon(self, volume: Volume) -> None:
        """Closes a volume in a task, also while the front end ends."""

        async def close() -> None:
            try:
                with anyio.move_on_after(CLOSE_S, shield=True):
                    await volume.aclose()
            except SheepdogError as error:
                logger.warning("cannot close %s: %s", volume.info.name, error)

        self.spawn(close)
