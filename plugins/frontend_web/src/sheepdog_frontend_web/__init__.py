"""A web page of the cluster: ``sheep --web [HOST:]PORT``."""

from __future__ import annotations

from sheepdog.api import FrontEnd, hookimpl

SHEEPDOG_API = (1, 2)


@hookimpl
def sheepdog_frontend(options: str) -> FrontEnd:
    """The web front end, with the ``options`` that docs/web.md describes.

    :raises ConfigError: the options are invalid.
    """
    # Imported late: listing plugins must not pay for a server.
    from sheepdog_frontend_web.options import parse
    from sheepdog_frontend_web.server import WebFrontEnd

    return WebFrontEnd(parse(options))
