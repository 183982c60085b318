"""What ``sheep join`` is told: where the cluster is, and its secret, in one word that survives copying and pasting.

``sheep1_`` and, in the base64 of URLs, the length of what follows (2 bytes), a CBOR map, and the beginning of the
SHA-256 of both. Length and checksum tell a token that was cut from one that was mistyped. A key that is not known here
is of a newer release and matters to it, so it is refused.
"""

from __future__ import annotations

import base64
import hashlib
import re
from dataclasses import dataclass, field

import cbor2

from sheepdog.errors import ConfigError
from sheepdog.toolkit.access_file import SOCKET

PREFIX = "sheep1_"
LENGTH_BYTES = 2
CHECKSUM_BYTES = 4
WORDS_MAX = 2000  # into which a token may be broken
KEYS = frozenset({"cluster", "members", "secret", "authority", "local-access"})

_PREFIX = re.compile(r"\s*".join(PREFIX))


@dataclass(frozen=True, slots=True)
class Token:
    """What a host needs to join a cluster. The token gives access to read and change every volume.

    :param cluster: as ``sheep --cluster`` takes it, without what concerns a single host.
    :param members: addresses of sheep that can be asked.
    :param secret: the secret that all nodes share, if the cluster driver needs one.
    :param authority: the key of the certificate authority, if the nodes use TLS.
    :param sockets_only: local access is by socket. Older releases refuse such a token.
    """

    cluster: str
    members: tuple[str, ...]
    secret: str | None = field(default=None, repr=False)
    authority: bytes | None = field(default=None, repr=False)
    sockets_only: bool = False

    def __str__(self) -> str:
        fields = {"cluster": self.cluster, "members": list(self.members)}
        secrets = {
            "secret": self.secret,
            "authority": self.authority,
            "local-access": SOCKET if self.sockets_only else None,
        }
        payload = cbor2.dumps(fields | {name: secret for name, secret in secrets.items() if secret is not None})
        told = len(payload).to_bytes(LENGTH_BYTES, "big") + payload
        return PREFIX + base64.urlsafe_b64encode(told + _checksum(told)).decode().rstrip("=")

    @classmethod
    def parse(cls, text: str) -> Token:
        """The token in a text that may have blanks and line breaks anywhere, and other words before and after it.

        :raises ConfigError: there is none, or it is damaged; the message says how, and nothing of the secret.
        """
        found = _PREFIX.search(text)
        if not found:
            raise ConfigError(
                f"that is not a token: a token begins with {PREFIX}; 'sheep init --show-token' on a member prints it"
            )
        encoded = ""
        for word in text[found.end() :].split(maxsplit=WORDS_MAX)[:WORDS_MAX]:
            encoded += word.rstrip("=\"'`.,;")
            if (strange := re.search(r"[^A-Za-z0-9_-]", encoded)) is not None:
                raise ConfigError(f"a token cannot contain {strange[0]!r}; copy all of it again")
            # a last character that stands for less than a byte says nothing
            raw = base64.urlsafe_b64decode(encoded[: len(encoded) - (len(encoded) % 4 == 1)] + "==")
            wanted = LENGTH_BYTES + int.from_bytes(raw[:LENGTH_BYTES], "big") + CHECKSUM_BYTES
            if len(raw) >= wanted:
                break
        else:
            raise ConfigError("the end of the token is missing; copy all of it")
        told, checksum = raw[: wanted - CHECKSUM_BYTES], raw[wanted - CHECKSUM_BYTES :]
        if checksum != _checksum(told):
            raise ConfigError("the token is damaged: it has a wrong or extra character; copy it again")
        try:
            fields = cbor2.loads(told[LENGTH_BYTES:])
        except cbor2.CBORDecodeError, ValueError, RecursionError:
            fields = None
        if isinstance(fields, dict) and (unknown := fields.keys() - KEYS):
            raise ConfigError(
                f"the token is from a newer release ({min(map(str, unknown))}); install that release on this host too"
            )
        match fields:
            case {"cluster": str(cluster), "members": list(members)} if all(type(one) is str for one in members):
                secret, authority = fields.get("secret"), fields.get("authority")
                if isinstance(secret, str | None) and isinstance(authority, bytes | None):
                    return cls(cluster, tuple(members), secret, authority, fields.get("local-access") == SOCKET)
        raise ConfigError("'sheep init' did not create that token; 'sheep init --show-token' on a member prints one")


def _checksum(told: bytes) -> bytes:
    return hashlib.sha256(told).digest()[:CHECKSUM_BYTES]
