"""Transport with certificates: ``sheep --transport tls:cert=FILE[,KEY=VALUE...]``.

Sheep, ``dog`` and clients show each other certificates of the cluster's own authority (``dog cluster certificate``).
"""

from __future__ import annotations

from sheepdog.api import Transport, hookimpl
from sheepdog_transport_tls.options import TlsOptions

__all__ = ["SHEEPDOG_API", "TlsOptions", "sheepdog_transport"]

SHEEPDOG_API = (1, 2)


@hookimpl
def sheepdog_transport(options: str) -> Transport:
    """The transport that ``options`` (the text after ``tls:``) describes.

    :raises ConfigError: the options cannot be understood, or a certificate cannot be used.
    """
    from sheepdog_transport_tls.transport import SecureTransport

    parsed = TlsOptions.parse(options)
    return SecureTransport(parsed.credentials(), plain_anywhere=parsed.plain_anywhere)
