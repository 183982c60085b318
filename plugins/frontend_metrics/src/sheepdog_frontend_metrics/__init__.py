"""Exports the metrics of a sheep to Prometheus: ``sheep --metrics [HOST:]PORT``."""

from __future__ import annotations

from sheepdog.api import FrontEnd, hookimpl

SHEEPDOG_API = (1, 2)


@hookimpl
def sheepdog_frontend(options: str) -> FrontEnd:
    """A port for Prometheus, with the ``options`` that docs/monitoring.md describes.

    :raises ConfigError: the options are invalid.
    """
    # Imported late: listing plugins must not pay for libraries.
    from sheepdog_frontend_metrics.options import parse
    from sheepdog_frontend_metrics.server import MetricsFrontEnd

    return MetricsFrontEnd(parse(options))
