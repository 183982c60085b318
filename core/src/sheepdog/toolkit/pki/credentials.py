"""A program's certificate, its key, and the authority that it trusts: what TLS needs at both ends.

All three may be in one file, as ``dog cluster certificate`` writes it, so that a renewal replaces them atomically. The
files are checked for each new connection, and reloaded if they have changed. A renewed certificate thus needs no
restart, and existing connections continue. If the new files are unusable, that is logged, and the former certificate
stays in use.

A program that has the authority renews its certificate when it is about to expire, and also when it is not valid yet. A
certificate that was issued under a wrong clock is therefore replaced as soon as the clock is right again.

Reading certificates needs only ``ssl``. The program does a handshake with itself in memory, which reveals the fields of
its own certificate, and proves that key, certificate and authority match.
"""

from __future__ import annotations

import logging
import os
import ssl
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from sheepdog.errors import ConfigError
from sheepdog.model.identity import Identity, certificate_key, issuer_name
from sheepdog.toolkit import linux
from sheepdog.toolkit.textfiles import read_named

logger = logging.getLogger(__name__)

DAY_S = 24 * 3600
SOON_S = 30 * DAY_S  # a certificate is due this long before it expires; a short-lived one after two thirds
AGAIN_S = 3600  # the delay before a failed renewal is retried

ANY_TIME = ssl.VerifyFlags(0x200000)  # X509_V_FLAG_NO_CHECK_TIME: this module checks dates, for better messages
RENEW = "dog cluster certificate renew"


@dataclass(frozen=True, slots=True)
class _Loaded:
    """What was in the files."""

    server: ssl.SSLContext
    client: ssl.SSLContext
    identity: Identity | None
    begins_s: float
    due_s: float
    ends_s: float
    shown: dict[str, Any]  # Any: as ssl shows certificates


class Credentials:
    """This program's certificate and key, and the authorities that it trusts."""

    def __init__(
        self, certificate: str, key: str | None = None, authority: str | None = None, renew: str | None = None
    ) -> None:
        """:param certificate: path of a file in PEM format.
        :param key: path of its private key; by default in the same file.
        :param authority: path of one or more certificates of authorities; by default in the same file.
        :param renew: path of the authority with its key, with which the certificate is renewed before it expires.
        :raises ConfigError: a file cannot be used, the files do not match, or the certificate has expired.
        """
        self.certificate = certificate
        self._paths = (certificate, key or certificate, authority or certificate)
        self._renew = renew
        self._retry_s = 0.0  # by the monotonic clock, because the wall clock may be what is wrong
        self._stamp = file_stamps(self._paths)
        self._loaded = self._load()
        self.refresh()
        check_time(self.certificate, self._loaded.ends_s)
        if self.due_s < time.time():
            logger.warning("%s expires on %s; %s %s", certificate, day(self.ends_s), RENEW, certificate)
        self._warn_if_early()

    def server(self) -> ssl.SSLContext:
        """The context for a new incoming connection. The peer must present a certificate of the authority."""
        self.refresh()
        return self._loaded.server

    def client(self) -> ssl.SSLContext:
        """The context for a new outgoing connection. The caller must check the identity of the peer."""
        self.refresh()
        return self._loaded.client

    @property
    def identity(self) -> Identity | None:
        """The identity in the certificate; ``None`` if it names no role."""
        return self._loaded.identity

    @property
    def files(self) -> tuple[str, str, str]:
        """The paths of certificate, key and authorities."""
        return self._paths

    @property
    def issuer(self) -> str:
        """The name of the authority that issued the certificate."""
        return issuer_name(self._loaded.shown)

    @property
    def key(self) -> str:
        """The entry of a revocation list that refuses this certificate."""
        return certificate_key(self._loaded.shown)

    @property
    def authority_file(self) -> str | None:
        """The authority with which the certificate is renewed, if there is one."""
        return self._renew

    @property
    def due_s(self) -> float:
        """When the certificate should be renewed, in seconds since 1970."""
        return self._loaded.due_s

    @property
    def ends_s(self) -> float:
        """When the certificate or its authority expires, in seconds since 1970."""
        return self._loaded.ends_s

    def refresh(self) -> None:
        """Reloads the files if they have changed and are usable. Otherwise it costs a few microseconds."""
        self._reload()
        if self._renew is not None and self._needs_renewal() and self._retry_s <= time.monotonic():
            self._renew_now(self._renew)
            self._reload()
            if self._needs_renewal():
                self._retry_s = time.monotonic() + AGAIN_S

    def _needs_renewal(self) -> bool:
        return not self._loaded.begins_s <= time.time() <= self._loaded.due_s

    def _warn_if_early(self) -> None:
        """Only warns of a certificate that is not valid yet, because a freshly booted host may still set its clock."""
        if time.time() < self._loaded.begins_s:
            logger.warning(
                "%s is not valid before %s, and the clock of this host says %s; set the clock, or else run: %s %s",
                self.certificate, day(self._loaded.begins_s), day(time.time()), RENEW, self.certificate,
            )  # fmt: skip

    def _reload(self) -> None:
        stamp = file_stamps(self._paths)
        if stamp == self._stamp:
            return
        self._stamp = stamp  # unusable files are logged only once
        try:
            loaded = self._load()
            check_time(self.certificate, loaded.ends_s)
        except ConfigError as error:
            logger.warning("keeping the previous certificate: %s", error)
            return
        self._loaded = loaded
        logger.info("%s was renewed and is valid until %s", self.certificate, day(loaded.ends_s))
        self._warn_if_early()

    def _renew_now(self, path: str) -> None:
        try:
            from sheepdog.toolkit.pki.authority import Authority

            authority = Authority.read(path)
            if authority.name != self.issuer:  # it would bring back an authority that was withdrawn
                raise ConfigError(f"{path} is not the authority that issued it; put the current authority there")
            authority.renew(self.certificate)
        except (ConfigError, ImportError) as error:
            logger.warning("%s cannot be renewed: %s", self.certificate, error)

    def _load(self) -> _Loaded:
        # Reduce the text to ASCII. Other characters can only be between the certificates, where they are ignored.
        certificate, key, authority = (
            read_named(path, "the certificate file").encode("ascii", "replace").decode() for path in self._paths
        )
        if "ENCRYPTED" in key:
            raise ConfigError(f"the key in {self._paths[1]} is encrypted; use a key without a password")
        texts = [certificate] if key == certificate else [certificate, key]
        chain = linux.memory_file("certificate")  # ssl reads keys only from files, and only in ASCII
        try:
            with open(chain, "w", encoding="ascii", closefd=False) as file:
                file.write("\n".join(texts) + "\n")
            path = f"/proc/self/fd/{chain}"
            server = _context(ssl.PROTOCOL_TLS_SERVER, path, authority)
            client = _context(ssl.PROTOCOL_TLS_CLIENT, path, authority)
            shown = _own_certificate(path, authority)
        except ssl.SSLCertVerificationError as error:
            what = f"the certificate in {self._paths[0]} was not issued by the authority in {self._paths[2]}"
            raise ConfigError(f"{what}: {error.verify_message}") from error
        except (ssl.SSLError, ValueError) as error:
            files = " and ".join(dict.fromkeys(self._paths))
            raise ConfigError(f"there is no usable certificate with its key in {files}: {reason(error)}") from error
        finally:
            os.close(chain)
        issuers = [ca for ca in server.get_ca_certs() if ca.get("subject") == shown["issuer"]]
        ends = [ssl.cert_time_to_seconds(str(ca["notAfter"])) for ca in issuers]
        ends_s = min(ssl.cert_time_to_seconds(shown["notAfter"]), max(ends, default=float("inf")))
        begins_s = ssl.cert_time_to_seconds(shown["notBefore"])
        due_s = ends_s - min(SOON_S, (ends_s - begins_s) / 3)
        return _Loaded(server, client, Identity.of(shown), begins_s, due_s, ends_s, shown)


def file_stamps(paths: Iterable[str]) -> tuple[object, ...]:
    """A value that changes whenever one of the files is replaced or written to."""
    found: list[object] = []
    for path in dict.fromkeys(paths):
        try:
            status = os.stat(path)
        except OSError:
            found.append(None)
        else:
            found.append((status.st_ino, status.st_mtime_ns, status.st_size))
    return tuple(found)


def check_time(path: str, ends_s: float) -> None:
    """Checks that the certificate has not expired.

    :raises ConfigError: it has; the message says when, and what to do.
    """
    if ends_s <= time.time():
        raise ConfigError(
            f"the certificate {path} expired on {day(ends_s)}, and the clock of this host says {day(time.time())}; "
            f"renew it with: {RENEW} {path}"
        )


def day(time_s: float) -> str:
    """The date, as messages have it."""
    return time.strftime("%Y-%m-%d", time.localtime(time_s))


def _context(kind: int, chain: str, authority: str) -> ssl.SSLContext:
    context = ssl.SSLContext(kind)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # nodes change their names and addresses: the role counts
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(chain)
    context.load_verify_locations(cadata=authority)
    return context


def _own_certificate(chain: str, authority: str) -> dict[str, Any]:  # Any: as ssl shows certificates
    """The fields of our certificate as a server of the same authority sees them, ignoring its validity period.

    :raises ssl.SSLError: the server refuses it.
    """
    server = _context(ssl.PROTOCOL_TLS_SERVER, chain, authority)
    server.verify_flags |= ANY_TIME
    client = _context(ssl.PROTOCOL_TLS_CLIENT, chain, authority)
    client.verify_mode = ssl.CERT_NONE  # the server has the same certificate, which may be valid only for clients
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [client.wrap_bio(back, there), server.wrap_bio(there, back, server_side=True)]
    while ends:
        for end in tuple(ends):
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
            ends.remove(end)
            shown = end.getpeercert() or {}
    return shown  # the server finishes last


def reason(error: Exception) -> str:
    """Why a handshake failed, in words for operators."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return _VERIFICATION.get(error.verify_code, f"its certificate is refused: {error.verify_message}")
    if isinstance(error, ssl.SSLError) and error.reason:
        return _ALERTS.get(error.reason, str(error))
    return str(error)


_FOREIGN = "its certificate was not issued by the authority that is trusted here"
_VERIFICATION = {
    9: "its certificate is not valid yet; are both clocks right?",
    10: "its certificate has expired",
    **dict.fromkeys((18, 19, 20, 21), _FOREIGN),
}
_ALERTS = {
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "it reports that our certificate has expired",
    "SSLV3_ALERT_BAD_CERTIFICATE": "it refuses our certificate; are both clocks right?",
    "TLSV1_ALERT_UNKNOWN_CA": "our certificate was not issued by the authority that it trusts",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "it requires a certificate, and none was presented",
    "WRONG_VERSION_NUMBER": "it does not speak TLS",
}
