"""Serves objects over HTTP as OpenStack Swift and Amazon S3 do: ``sheep -r host=HOST,port=PORT,swift,s3``."""

from __future__ import annotations

from sheepdog.api import FrontEnd, hookimpl

SHEEPDOG_API = (1, 2)


@hookimpl
def sheepdog_frontend(options: str) -> FrontEnd:
    """An HTTP server with the ``options`` that docs/http.md describes.

    :raises ConfigError: the options are invalid.
    """
    # Imported late: listing plugins must not pay for a server.
    from sheepdog_frontend_http.options import parse
    from sheepdog_frontend_http.server import HttpFrontEnd

    return HttpFrontEnd(parse(options))
