"""The TLS certificate of a front end, reloaded when its files change.

Unlike ``Credentials``, it may come from any authority, allows TLS 1.2, and asks clients for a certificate only when it
is given authorities to check them against.
"""

from __future__ import annotations

import logging
import os
import ssl

from sheepdog.errors import ConfigError
from sheepdog.toolkit.options import PluginOptions
from sheepdog.toolkit.pki.credentials import file_stamps

logger = logging.getLogger(__name__)


class ServerCertificate:
    """The files of one listener."""

    def __init__(
        self, certificate: str, key: str | None = None, authority: str | None = None, *, optional: bool = False
    ) -> None:
        """
        :param certificate: path of a file in PEM format.
        :param key: path of its private key; by default in the same file.
        :param authority: path of the authorities whose certificates clients must show; ``None``: they show none.
        :param optional: a client may also connect without a certificate.
        :raises ConfigError: a file cannot be used, or the key does not fit the certificate.
        """
        self.certificate = os.path.abspath(certificate)
        self._key = os.path.abspath(key or certificate)
        self._authority = None if authority is None else os.path.abspath(authority)
        self._optional = optional
        self.files = (self.certificate, self._key, self._authority or self.certificate)
        """The paths of certificate, key and authorities."""
        self._stamps = file_stamps(self.files)
        self._context = self._load()

    @classmethod
    def from_options(cls, options: PluginOptions, *, optional: bool = False) -> ServerCertificate | None:
        """Loads what ``tls-cert``, ``tls-key`` and ``tls-ca`` name; ``None`` if none is given.

        :raises ConfigError: a file cannot be used, or ``tls-cert`` is missing.
        """
        certificate = options.get("tls-cert")
        if certificate is None:
            if unused := [key for key in ("tls-ca", "tls-key") if key in options]:
                raise options.error(f"{unused[0]} needs tls-cert")
            return None
        try:
            return cls(certificate, options.get("tls-key"), options.get("tls-ca"), optional=optional)
        except ConfigError as error:
            raise options.error(str(error)) from error

    @property
    def verifies_clients(self) -> bool:
        """Whether a client must show a certificate."""
        return self._authority is not None and not self._optional

    def context(self) -> ssl.SSLContext:
        """The context for a new connection. If changed files cannot be used, the former certificate stays in use."""
        stamps = file_stamps(self.files)
        if stamps != self._stamps:
            self._stamps = stamps
            try:
                self._context = self._load()
            except ConfigError as error:
                logger.warning("keeping the previous certificate: %s", error)
            else:
                logger.info("%s was reloaded", self.certificate)
        return self._context

    def _load(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        try:
            context.load_cert_chain(self.certificate, self._key)
            if self._authority is not None:
                context.load_verify_locations(self._authority)
                context.verify_mode = ssl.CERT_OPTIONAL if self._optional else ssl.CERT_REQUIRED
        except OSError as error:
            files = " and ".join(dict.fromkeys(self.files))
            raise ConfigError(f"the certificate in {files} cannot be used: {error}") from error
        return context
