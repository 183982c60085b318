"""The identity in a certificate of the cluster's own authority: a role and, for a client, its volumes.

The identity is written as URIs in the certificate's alternative names, which every TLS library exposes:
``sheepdog:node``, ``sheepdog:administrator`` or ``sheepdog:client``, and ``sheepdog:volume:NAME`` for each volume, with
the name percent-encoded. Addresses and host names are ignored, because those of a node can change.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any

SCHEME = "sheepdog:"
VOLUME = f"{SCHEME}volume:"


class Role(Enum):
    """The role of an authenticated peer, which decides what it may do."""

    NODE = "node"
    """A node, including a gateway-only one. It may do everything."""

    ADMINISTRATOR = "administrator"
    """``dog``. It may do everything, except send the requests that only nodes send to each other."""

    CLIENT = "client"
    """Reads and writes the volumes that the certificate names."""

    STRANGER = "stranger"
    """A peer that has not presented a required certificate. It may do nothing. No certificate has this role."""


@dataclass(frozen=True, slots=True)
class Identity:
    """An authenticated peer.

    :param name: shown in logs and listings; no permission depends on it.
    :param volumes: the names of the volumes that a client may use.
    """

    role: Role
    name: str = ""
    volumes: frozenset[bytes] = frozenset()

    def __str__(self) -> str:
        """The form for logs."""
        return f"{self.role.value} {self.name}".rstrip()

    def may_use(self, volume: str) -> bool:
        """Whether the peer may read and write the volume of that name, and read its snapshots."""
        return self.role in (Role.NODE, Role.ADMINISTRATOR) or os.fsencode(volume) in self.volumes

    def uris(self) -> list[str]:
        """The URIs that express this identity in a certificate."""
        from urllib.parse import quote_from_bytes

        return [SCHEME + self.role.value, *(VOLUME + quote_from_bytes(name, safe="") for name in sorted(self.volumes))]

    @classmethod
    def of(cls, certificate: Mapping[str, Any] | None) -> Identity | None:  # Any: as ssl shows certificates
        """The identity in a certificate from ``ssl.SSLSocket.getpeercert``; ``None`` unless it names one role."""
        if not certificate:
            return None
        from urllib.parse import unquote_to_bytes

        uris = [value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"]
        roles = [role for role in (Role.NODE, Role.ADMINISTRATOR, Role.CLIENT) if SCHEME + role.value in uris]
        if len(roles) != 1:
            return None
        volumes = frozenset(unquote_to_bytes(uri.removeprefix(VOLUME)) for uri in uris if uri.startswith(VOLUME))
        return cls(roles[0], _common_name(certificate), volumes)


def revocation_keys(certificate: Mapping[str, Any]) -> frozenset[str]:  # Any: as ssl shows certificates
    """The entries of a revocation list that refuse this certificate: its own, its authority's, and that of its name.

    The certificate of a node has no key for its name, because several hosts may have the same host name.
    """
    keys = {certificate_key(certificate), authority_key(issuer_name(certificate))}
    identity = Identity.of(certificate)
    if identity is None or identity.role is not Role.NODE:
        keys.add(name_key(_common_name(certificate)))
    return frozenset(keys)


def certificate_key(certificate: Mapping[str, Any]) -> str:  # Any: as above
    """The entry that revokes this one certificate. A serial number is unique only within its authority."""
    return f"certificate {certificate.get('serialNumber', '')} of {issuer_name(certificate)}"


def issuer_name(certificate: Mapping[str, Any]) -> str:  # Any: as above
    """The common name of the authority that issued the certificate."""
    return _common_name(certificate, "issuer")


def authority_key(name: str) -> str:
    """The entry that revokes every certificate of an authority."""
    return f"authority {name}"


def name_key(name: str) -> str:
    """The entry that revokes every certificate of a client or administrator with this name."""
    return f"name {name}"


def _common_name(certificate: Mapping[str, Any], of: str = "subject") -> str:  # Any: as above
    pairs = [pair for group in certificate.get(of, ()) for pair in group]
    return next((str(value) for key, value in pairs if key == "commonName"), "")
