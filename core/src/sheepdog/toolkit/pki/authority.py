"""A cluster's own certificate authority, which issues certificates and renews expiring ones.

Only this module needs the library ``cryptography``. Presenting and verifying certificates works without it.

An authority is defined by its private key, from which its certificate is derived. So a host that has the 32 bytes of
the key, as ``sheep join`` does, can issue certificates that all other hosts accept.
"""

from __future__ import annotations

import datetime
import hashlib
import ipaddress
import re
import time
from collections.abc import Mapping, Sequence

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from sheepdog.errors import ConfigError
from sheepdog.model.identity import SCHEME, Identity, Role, certificate_key
from sheepdog.toolkit.textfiles import read_named, write_text

CURVE = ec.SECP256R1()
SECRET_BYTES = 32
AUTHORITY_DAYS = 7300
DAYS = 365
EARLIER = datetime.timedelta(days=1)  # certificates are backdated, because clocks differ and they are used at once
PRIVATE = 0o600
NAME_MAX = 64  # characters; X.509 has no room for more
NAME_PREFIX = "Sheepdog cluster "
_REPLACED = "Replaced: "
_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----\n?", re.DOTALL)


class Authority:
    """Signs certificates with its key."""

    def __init__(self, key: ec.EllipticCurvePrivateKey) -> None:
        self._key = key
        public = key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        self.name = f"{NAME_PREFIX}{hashlib.sha256(public).hexdigest()[:8]}"
        self.replaced: tuple[str, ...] = ()
        """The names of the authorities that it has replaced. ``renew`` removes their certificates from files."""
        self._name = _name(self.name)
        usage = _usage(signs_certificates=True)
        builder = _begin(self._name, key.public_key(), AUTHORITY_DAYS).issuer_name(self._name)
        builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        builder = builder.add_extension(usage, critical=True)
        self.certificate = _pem(builder.sign(key, hashes.SHA256()))
        """Its certificate in PEM format, which peers need in order to trust it."""

    @classmethod
    def new(cls) -> Authority:
        """Creates the authority of a new cluster."""
        return cls(ec.generate_private_key(CURVE))

    @classmethod
    def of_secret(cls, secret: bytes) -> Authority:
        """The authority that has this ``secret``.

        :raises ConfigError: it is not a valid key.
        """
        if len(secret) != SECRET_BYTES:
            raise ConfigError(f"the key of an authority has {SECRET_BYTES} bytes, not {len(secret)}")
        try:
            return cls(ec.derive_private_key(int.from_bytes(secret, "big"), CURVE))
        except ValueError:
            raise ConfigError("that is not the key of an authority") from None

    @classmethod
    def read(cls, path: str) -> Authority:
        """Loads the authority that ``write`` has stored.

        :raises ConfigError: there is none in the file.
        """
        text = read_named(path, "the authority")
        try:
            key = load_pem_private_key(text.encode(), None)
        except (TypeError, ValueError):
            raise ConfigError(f"there is no key of an authority in {path}") from None
        if not isinstance(key, ec.EllipticCurvePrivateKey) or key.curve.name != CURVE.name or SCHEME in _uris(text):
            raise ConfigError(f"the key in {path} is not that of an authority")
        authority = cls(key)
        authority.replaced = tuple(re.findall(f"^{_REPLACED}(.+)$", text, re.MULTILINE))
        return authority

    @property
    def secret(self) -> bytes:
        """The private key. It suffices to issue certificates that the cluster accepts."""
        return self._key.private_numbers().private_value.to_bytes(SECRET_BYTES, "big")

    def write(self, path: str) -> None:
        """Writes the key to a file that only its owner can read.

        :raises ConfigError: it cannot be written.
        """
        replaced = "".join(f"{_REPLACED}{name}\n" for name in self.replaced)
        write_text(path, _key_pem(self._key) + self.certificate + replaced, mode=PRIVATE)

    def issue(self, identity: Identity, days: int = DAYS, hosts: Sequence[str] = ()) -> str:
        """A new key with its certificate, and that of the authority: a whole file in PEM format.

        :param hosts: names and addresses, for programs that check them (NBD clients do); sheep do not.
        :raises ConfigError: the name is empty or too long, or a host is neither a name nor an address.
        """
        if not 0 < len(identity.name) <= NAME_MAX:
            raise ConfigError(f"the name of a certificate has 1 to {NAME_MAX} characters, not {len(identity.name)}")
        key = ec.generate_private_key(CURVE)
        names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(uri) for uri in identity.uris()]
        names += [_host(host) for host in hosts]
        purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if identity.role is Role.NODE:
            purposes.append(ExtendedKeyUsageOID.SERVER_AUTH)
        builder = _begin(_name(identity.name), key.public_key(), days).issuer_name(self._name)
        builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        builder = builder.add_extension(_usage(signs_certificates=False), critical=True)
        builder = builder.add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        builder = builder.add_extension(issuer, critical=False)
        return _key_pem(key) + _pem(builder.sign(self._key, hashes.SHA256())) + self.certificate

    def renew(self, path: str, days: int | None = None, *, moves: Mapping[str, str] | None = None) -> None:
        """Atomically replaces the file's key and certificate, keeping the role, name, volumes and hosts.

        Other authorities in the file stay unless this one has replaced them: during a rotation both are trusted.

        :param days: as long as before by default.
        :param moves: new IP addresses for old ones among the hosts.
        :raises ConfigError: there is no certificate of a cluster in it, or it cannot be written.
        """
        text = read_named(path, "the certificate")
        stored = _CERTIFICATE.findall(text)
        former = _parse(stored[0]) if stored else None
        names = None if former is None else _names(former)
        identity = None
        if former is not None and names is not None:
            shown = {
                "subject": [[("commonName", attribute.value)] for attribute in former.subject],
                "subjectAltName": [("URI", uri) for uri in names.get_values_for_type(x509.UniformResourceIdentifier)],
            }
            identity = Identity.of(shown)
        if former is None or names is None or identity is None:
            raise ConfigError(f"there is no certificate of a cluster in {path}")
        hosts = [*names.get_values_for_type(x509.DNSName), *map(str, names.get_values_for_type(x509.IPAddress))]
        hosts = [(moves or {}).get(host, host) for host in hosts]
        before = former.not_valid_after_utc - former.not_valid_before_utc - EARLIER
        made = self.issue(identity, days or max(1, round(before / datetime.timedelta(days=1))), hosts)
        others = [one for one in stored[1:] if _common_names(one)[0] not in (self.name, *self.replaced)]
        write_text(path, made + "".join(others), mode=PRIVATE)


def names_in(text: str) -> list[tuple[str, str]]:
    """The common names of subject and issuer of each certificate in the text of a PEM file."""
    return [_common_names(one) for one in _CERTIFICATE.findall(text)]


def revocation_key(path: str) -> str:
    """The entry of a revocation list for the first certificate in the file, which need not have its key.

    :raises ConfigError: there is none, or it is that of an authority.
    """
    found = _CERTIFICATE.search(read_named(path, "the certificate"))
    certificate = _parse(found[0]) if found else None
    if found is None or certificate is None:
        raise ConfigError(f"there is no certificate in {path}")
    if certificate.subject == certificate.issuer:
        raise ConfigError(f"{path} is a certificate authority; use 'dog cluster rotate authority' to replace it")
    digits = f"{certificate.serial_number:X}"
    serial = digits.zfill(len(digits) + len(digits) % 2)  # whole bytes, as ssl shows it
    return certificate_key({"serialNumber": serial, "issuer": [[("commonName", _common_names(found[0])[1])]]})


def without(text: str, names: Sequence[str]) -> str:
    """The text of a PEM file without the certificates of these authorities."""
    return _CERTIFICATE.sub(lambda one: "" if _common_names(one[0])[0] in names else one[0], text)


def _common_names(text: str) -> tuple[str, str]:
    certificate = _parse(text)
    if certificate is None:
        return "", ""
    subject, issuer = (
        "".join(str(part.value) for part in name.get_attributes_for_oid(NameOID.COMMON_NAME))
        for name in (certificate.subject, certificate.issuer)
    )
    return subject, issuer


def _begin(subject: x509.Name, key: ec.EllipticCurvePublicKey, days: int) -> x509.CertificateBuilder:
    now = datetime.datetime.fromtimestamp(time.time(), datetime.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - EARLIER)
        .not_valid_after(now + datetime.timedelta(days=days))
        # RFC 5280 requires key identifiers, and from Python 3.13 on the default TLS context insists on them.
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates, key_cert_sign=signs_certificates, crl_sign=signs_certificates,
        content_commitment=False, key_encipherment=False, data_encipherment=False, key_agreement=False,
        encipher_only=False, decipher_only=False,
    )  # fmt: skip


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _host(text: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(text.strip("[]")))
    except ValueError:
        pass
    try:
        return x509.DNSName(text.encode("idna").decode())
    except UnicodeError:
        raise ConfigError(f"'{text}' is neither an address nor a host name") from None


def _pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(Encoding.PEM).decode()


def _key_pem(key: ec.EllipticCurvePrivateKey) -> str:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def _parse(text: str) -> x509.Certificate | None:
    try:
        return x509.load_pem_x509_certificate(text.encode())
    except ValueError:
        return None


def _names(certificate: x509.Certificate) -> x509.SubjectAlternativeName | None:
    try:
        return certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return None


def _uris(text: str) -> str:
    """The URIs of the first certificate in the text, joined with spaces."""
    found = _CERTIFICATE.search(text)
    certificate = _parse(found[0]) if found else None
    names = _names(certificate) if certificate is not None else None
    return " ".join(names.get_values_for_type(x509.UniformResourceIdentifier)) if names is not None else ""
