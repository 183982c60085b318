"""Issues, checks and revokes the bearer tokens of the REST API (docs/rest.md).

A token is ``sdt_NAME_SECRET``. The cluster stores the SHA-256 of it in the setting ``token`` under that name. A revoked
token keeps its setting, without the digest, so that a host that was away for long cannot bring it back.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import re
import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from sheepdog.errors import InvalidParameters
from sheepdog.management.base import Operations
from sheepdog.management.errors import Changed, NameTaken, NotFound
from sheepdog.management.records import Fields
from sheepdog.management.volumes import checked_labels, checked_size, packed_labels
from sheepdog.model.scopes import Scope
from sheepdog.model.settings import TOKEN, Change
from sheepdog.toolkit.volume_info import encode_name

NAME_PATTERN = r"[A-Za-z0-9][A-Za-z0-9.-]{0,63}"
_TOKEN = re.compile(rf"sdt_({NAME_PATTERN})_[0-9a-f]{{64}}")
_REVOKED = "{}"


@dataclass(frozen=True, slots=True)
class Token:
    """What a token allows. The record does not contain the token itself."""

    name: str
    role: Literal["administrator", "client"]
    """An administrator may change what is in the scope, and a client may only look at it."""
    prefix: str
    labels: dict[str, str]
    quota_bytes: int | None
    created: float

    @property
    def scope(self) -> Scope:
        """The volumes that it applies to."""
        return Scope(self.prefix, self.labels, None, self.quota_bytes)


class TokenOperations(Operations):
    """The operations on tokens."""

    async def create_token(
        self,
        name: str,
        *,
        role: Literal["administrator", "client"] = "administrator",
        prefix: str = "",
        labels: Mapping[str, str] | None = None,
        quota_bytes: int | None = None,
    ) -> str:
        """Creates a token for the REST API, and returns it. The cluster cannot show it again.

        :param name: up to 64 letters, digits, dots and hyphens.
        :param prefix: restricts it to the volumes whose names begin so.
        :param labels: restricts it to the volumes that have these labels.
        :param quota_bytes: limits the sizes of these volumes and their snapshots together.
        :raises NameTaken: a token has that name. If the first call timed out, revoke it and create it again.
        """
        if not re.fullmatch(NAME_PATTERN, name):
            raise InvalidParameters(f"{name!r:.80} is not a name for a token: use letters, digits, dots and hyphens")
        if role not in ("administrator", "client"):
            raise InvalidParameters(f"the role of a token is administrator or client, not {role!r:.40}")
        wanted = checked_labels(labels or {})
        packed_labels(wanted)
        encode_name(prefix)
        token = f"sdt_{name}_{secrets.token_hex(32)}"
        fields = {
            "role": role, "prefix": prefix, "labels": wanted, "created": self._channel.time(),
            "quota_bytes": None if quota_bytes is None else checked_size(quota_bytes), "digest": _digest(token),
        }  # fmt: skip
        version, text = await self._token_setting(name)
        if text == _REVOKED:
            try:
                await self._order("set", changes=[list(Change(TOKEN, name.encode(), json.dumps(fields), version))])
                return token
            except Changed:
                if await self.check_token(token) is not None:
                    return token  # the channel has sent the command twice
        raise NameTaken(f"a token named {name} exists; revoke it first, or choose another name")

    async def list_tokens(self) -> list[Token]:
        """Returns the tokens that are valid, ordered by name."""
        found = sorted((await self._settings(TOKEN)).items())
        return [_record(name.decode(), json.loads(text)) for name, (_, text) in found if text != _REVOKED]

    async def revoke_token(self, name: str, *, missing_ok: bool = True) -> None:
        """Revokes a token. On return, every node of the cluster refuses it.

        :raises NotFound: there is no such token, and ``missing_ok`` is not set.
        """
        version, text = await self._token_setting(name)
        if text == _REVOKED and not missing_ok:
            raise NotFound(f"there is no token named {name}")
        if version:  # also if it is revoked: this may repeat a call that did not wait for all members
            await self._order("set", changes=[list(Change(TOKEN, name.encode(), _REVOKED))])

    async def check_token(self, token: str) -> Token | None:
        """Returns what a token allows, or ``None`` if it is not valid."""
        match = _TOKEN.fullmatch(token)
        if match is None:
            return None
        fields = json.loads((await self._token_setting(match[1]))[1])
        return _record(match[1], fields) if hmac.compare_digest(fields.get("digest", ""), _digest(token)) else None

    async def _token_setting(self, name: str) -> tuple[int, str]:
        self._check_unrestricted()
        key = encode_name(name)
        return (await self._settings(TOKEN, key)).get(key, (0, _REVOKED))


def _digest(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()


def _record(name: str, fields: Fields) -> Token:
    return Token(name, fields["role"], fields["prefix"], fields["labels"], fields["quota_bytes"], fields["created"])
