"""Serves volumes over the Network Block Device protocol: ``sheep --nbd [host:]port`` or ``--nbd unix:PATH``."""

from __future__ import annotations

from sheepdog.api import FrontEnd, hookimpl

SHEEPDOG_API = (1, 5)


@hookimpl
def sheepdog_frontend(options: str) -> FrontEnd:
    """Creates an NBD server. docs/reference/nbd-server.md describes ``options``.

    :raises ConfigError: the options are invalid.
    """
    # Imported late: listing plugins must not pay for a server.
    from sheepdog_frontend_nbd.options import parse
    from sheepdog_frontend_nbd.server import NbdFrontEnd

    return NbdFrontEnd(parse(options))
