"""What a sheep counts and measures, for Prometheus: ``sheep --metrics [HOST:]PORT``."""

from __future__ import annotations

from sheepdog.api import FrontEnd, hookimpl

SHEEPDOG_API = (1, 2)


@hookimpl
def sheepdog_frontend(options: str) -> FrontEnd:
    """A port for Prometheus; ``options`` as docs/monitoring.md tells.

    :raises ConfigError: the options make no sense.
    """
    # Imported late: listing plugins must not pay for libraries.
    from sheepdog_frontend_metrics.options import parse
    from sheepdog_frontend_metrics.server import MetricsFrontEnd

    return MetricsFrontEnd(parse(options))
