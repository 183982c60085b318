"""Sends traces of sampled requests to an OpenTelemetry collector: ``sheep --traces URL[,every=N]``.

The SDK's exporter sends them in batches from its own thread, and drops those that do not fit into its queue. A slow or
dead collector therefore loses traces, but does not delay the sheep.
"""

from __future__ import annotations

import logging
import threading
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

import anyio
from anyio.abc import TaskStatus

from sheepdog.api import ConfigError, FrontEnd, FrontEndContext, PluginOptions, hookimpl

SHEEPDOG_API = (1, 1)
EVERY: Final = 1000
LAST_S: Final = 2.0  # for sending the queued spans when the sheep ends
USAGE: Final = "use URL[,every=N], for example http://127.0.0.1:4318,every=1000"

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Options:
    """The collector's URL and the sampling rate: one of ``every`` requests is traced."""

    endpoint: str
    every: int = EVERY


def parse(text: str) -> Options:
    """Parses the option ``URL[,every=N]``.

    :raises ConfigError: the text is invalid.
    """
    given = PluginOptions("traces", text, USAGE, keys=["every"])
    address, every = given.word, given.number("every", EVERY, 1, 1 << 63)
    try:
        url = urlsplit(address)
        valid = url.scheme in ("http", "https") and url.hostname and url.port != 0
    except ValueError:
        valid = False
    if not valid:
        raise ConfigError(f"traces: {address!r} is not a collector URL; {USAGE}")
    return Options(address if url.path.strip("/") else f"{address.rstrip('/')}/v1/traces", every)


@hookimpl
def sheepdog_frontend(options: str) -> FrontEnd:
    """Sends traces by OTLP over HTTP, with the ``options`` that docs/monitoring.md describes.

    :raises ConfigError: the options are invalid, or the SDK is not installed.
    """
    wanted = parse(options)
    try:
        import sheepdog_frontend_metrics.exporting  # noqa: F401  now, and not while the event loop runs
    except ModuleNotFoundError as error:
        # Not the name of an extra, which depends on how Sheepdog was installed.
        libraries = "opentelemetry-sdk opentelemetry-exporter-otlp-proto-http"
        raise ConfigError(f"traces need {error.name}; try: pip install {libraries}") from error
    return TracesFrontEnd(wanted)


class TracesFrontEnd(FrontEnd):
    """A front end that only sends traces, and has no listener."""

    def __init__(self, options: Options) -> None:
        self._options = options

    async def serve(self, context: FrontEndContext, *, task_status: TaskStatus[tuple[str, ...]]) -> None:
        from sheepdog_frontend_metrics.exporting import Exporting

        exporting = Exporting(self._options.endpoint, context.services.clock.monotonic)
        context.trace(self._options.every, exporting.send)
        logger.info("tracing one in %d requests, to %s", self._options.every, self._options.endpoint)
        task_status.started(())
        try:
            await anyio.sleep_forever()
        finally:
            context.trace(0, None)
            ending = threading.Thread(target=exporting.end, daemon=True)  # it must not keep the process alive
            ending.start()
            with anyio.move_on_after(LAST_S, shield=True):
                while ending.is_alive():
                    await anyio.sleep(0.01)
