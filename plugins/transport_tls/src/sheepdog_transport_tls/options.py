"""The text after ``tls:``: ``cert=FILE[,key=FILE][,ca=FILE][,renew=FILE][,plain=anywhere]``."""

from __future__ import annotations

import os
from dataclasses import dataclass

from sheepdog.api import ConfigError, Credentials, PluginOptions

FILES = ("cert", "key", "ca", "renew")
ANYWHERE = "anywhere"
LOOPBACK = "loopback"
_USAGE = "use tls:cert=FILE, then any of key=FILE, ca=FILE, renew=FILE, plain=anywhere"


@dataclass(frozen=True, slots=True)
class TlsOptions:
    """The certificate files, as absolute paths, and where plain connections are allowed.

    :param cert: our certificate; by default key and authority are in the same file.
    :param ca: the certificates of the trusted authorities.
    :param renew: an authority that renews the certificate before it expires.
    :param plain_anywhere: peers without TLS are accepted and contacted, as over ``tcp``.
    """

    cert: str
    key: str | None = None
    ca: str | None = None
    renew: str | None = None
    plain_anywhere: bool = False

    @classmethod
    def parse(cls, text: str) -> TlsOptions:
        """The options that ``text`` states.

        :raises ConfigError: no certificate, an unknown key, or an invalid value.
        """
        given = PluginOptions("tls", text, _USAGE, keys=(*FILES, "plain"), words_max=0)
        if "cert" not in given:
            raise ConfigError(f"the transport tls needs a certificate; {_USAGE}. 'dog cluster certificate' issues one")
        paths = {key: os.path.abspath(path) for key in FILES if (path := given.get(key))}
        return cls(**paths, plain_anywhere=given.choice("plain", LOOPBACK, (LOOPBACK, ANYWHERE)) == ANYWHERE)

    def credentials(self) -> Credentials:
        """Loads the files.

        :raises ConfigError: they cannot be used.
        """
        return Credentials(self.cert, self.key, self.ca, self.renew)
