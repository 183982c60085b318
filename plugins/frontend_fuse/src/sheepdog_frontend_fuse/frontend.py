"""The front end: a mounted directory, served by libfuse until it is unmounted."""

from __future__ import annotations

from typing import TYPE_CHECKING

from sheepdog.api import ConfigError, FrontEnd, FrontEndContext, OutsideContext
from sheepdog_frontend_fuse.options import Options

if TYPE_CHECKING:
    from anyio.abc import TaskStatus


class FuseFrontEnd(FrontEnd):
    """Runs in a process of its own, so that it outlives the sheep that it talks to."""

    def __init__(self, options: Options) -> None:
        self._options = options

    async def serve(self, context: FrontEndContext, *, task_status: TaskStatus[tuple[str, ...]]) -> None:
        raise ConfigError("use 'dog mount DIRECTORY' to mount a cluster; it needs no option of sheep")

    def serve_outside(self, context: OutsideContext) -> None:
        try:
            from sheepdog_frontend_fuse.kernel import run
        except (ImportError, OSError, AttributeError) as error:  # what mfusepy raises without the C library
            raise ConfigError(f"libfuse cannot be used ({error}); try: apt install fuse3") from error
        context.volumes.patience_s = self._options.timeout_s
        run(context, self._options)
