"""What the cluster stores about a bearer token of the REST API (docs/rest.md).

A token is ``sdt_NAME_SECRET``. The cluster stores the SHA-256 of it in the setting ``token`` under that name. A revoked
token keeps its setting, without the digest, so that a host that was away for long cannot bring it back.
"""

from __future__ import annotations

import hashlib
import hmac
import json
from dataclasses import asdict, dataclass, field
from functools import lru_cache
from typing import Literal

from sheepdog.errors import InvalidParameters, ProtocolError
from sheepdog.model.scopes import Scope
from sheepdog.model.shares import DEFAULTS, checked_share

REVOKED_TEXT = "{}"
_TERMS = ("iops_max", "bandwidth_max", "redundancies", "disk_classes", "expires")


@dataclass(frozen=True, slots=True)
class Token:
    """What a token allows. The record does not contain the token itself."""

    name: str
    role: Literal["administrator", "client"]
    """An administrator may change what is in the scope, and a client may only read it."""
    prefix: str
    labels: dict[str, str]
    quota_bytes: int | None
    created: float
    iops_max: int = 0
    """The highest limit of requests per second that its volumes may have; 0 for no ceiling."""
    bandwidth_max: int = 0
    """Likewise, in bytes per second."""
    redundancies: tuple[str, ...] = ()
    """The redundancies that its new volumes may have; empty for any."""
    disk_classes: tuple[str, ...] = ()
    """Likewise; ``any`` stands for no class."""
    expires: float | None = None
    """From then on it is refused; ``None`` for never."""
    share: dict[str, int] = field(default_factory=dict)
    """The limits of its share that differ from the defaults."""

    @property
    def scope(self) -> Scope:
        """The volumes that it applies to."""
        return Scope(
            self.prefix, self.labels, None, self.quota_bytes, self.iops_max, self.bandwidth_max, self.redundancies,
            self.disk_classes,
        )  # fmt: skip

    def is_expired(self, now: float) -> bool:
        """Whether the token has expired."""
        return self.expires is not None and self.expires <= now


def digest_of(secret: str) -> str:
    """What the cluster stores in place of the token."""
    return hashlib.sha256(secret.encode()).hexdigest()


def pack_token(token: Token, digest: str) -> str:
    """The text of the setting."""
    optional = (*_TERMS, "share")
    fields = {key: value for key, value in asdict(token).items() if key != "name" and (value or key not in optional)}
    return json.dumps(fields | {"digest": digest})


@lru_cache(maxsize=4096)
def unpack_token(name: str, text: str | None) -> Token | None:
    """The token in a setting; ``None`` if it is revoked, or the text is invalid."""
    try:
        fields = json.loads(text or REVOKED_TEXT)
        token = Token(
            name, fields["role"], fields["prefix"], fields["labels"], fields["quota_bytes"], float(fields["created"]),
            fields.get("iops_max", 0), fields.get("bandwidth_max", 0), tuple(fields.get("redundancies", ())),
            tuple(fields.get("disk_classes", ())), float(fields["expires"]) if "expires" in fields else None,
            checked_share({key: limit for key, limit in fields.get("share", {}).items() if key in DEFAULTS}),
        )  # fmt: skip
        Scope.unpack(token.scope.pack())
        return token if fields["role"] in ("administrator", "client") and fields["digest"].isascii() else None
    except (ValueError, TypeError, LookupError, AttributeError, ProtocolError, InvalidParameters):
        return None


def valid_token(name: str, text: str | None, digest: str, now: float) -> Token | None:
    """The token in a setting, if it has that digest and has not expired."""
    token = unpack_token(name, text)
    if token is None or token.is_expired(now):
        return None
    return token if hmac.compare_digest(json.loads(text or "")["digest"].encode(), digest.encode()) else None
