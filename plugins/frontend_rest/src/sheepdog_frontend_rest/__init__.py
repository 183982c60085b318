"""The management API as JSON over HTTP: ``sheep --rest [HOST:]PORT`` (docs/rest.md)."""

from __future__ import annotations

from sheepdog.api import FrontEnd, hookimpl

SHEEPDOG_API = (1, 3)


@hookimpl
def sheepdog_frontend(options: str) -> FrontEnd:
    """Returns the REST server.

    :raises ConfigError: the options are invalid.
    """
    # Imported late: listing plugins must not pay for FastAPI.
    from sheepdog_frontend_rest.options import parse

    parsed = parse(options)
    from sheepdog_frontend_rest.server import RestFrontEnd

    return RestFrontEnd(parsed)
