"""Issues, checks and revokes the bearer tokens of the REST API (docs/rest.md). ``model.tokens`` has their format."""

from __future__ import annotations

import re
import secrets
from collections.abc import Mapping, Sequence
from typing import Literal

from sheepdog.errors import InvalidParameters
from sheepdog.management.base import Operations
from sheepdog.management.errors import Changed, NameTaken, NotFound
from sheepdog.management.volumes import checked_labels, checked_redundancy, checked_size, packed_labels
from sheepdog.model.arguments import listed
from sheepdog.model.disk_classes import ANY, class_name
from sheepdog.model.rates import PER_SECOND_MAX
from sheepdog.model.scopes import CHOICES_MAX
from sheepdog.model.settings import TOKEN, Change
from sheepdog.model.shares import checked_share
from sheepdog.model.tokens import REVOKED_TEXT, digest_of, pack_token, unpack_token, valid_token
from sheepdog.model.tokens import Token as Token
from sheepdog.toolkit.volume_info import decode_name, encode_name
from sheepdog.wire import commands

NAME_PATTERN = r"[A-Za-z0-9][A-Za-z0-9.-]{0,63}"
LIFETIME_S_MAX = 100 * 365 * 86400
_TOKEN = re.compile(rf"sdt_({NAME_PATTERN})_[0-9a-f]{{64}}")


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
        iops_max: int = 0,
        bandwidth_max: int = 0,
        redundancies: Sequence[str] = (),
        disk_classes: Sequence[str] = (),
        lifetime_s: float | None = None,
        share: Mapping[str, int] | None = None,
    ) -> str:
        """Creates a token for the REST API, and returns it. The cluster cannot show it again.

        :param name: up to 64 letters, digits, dots and hyphens.
        :param prefix: restricts it to the volumes whose names begin so.
        :param labels: restricts it to the volumes that have these labels.
        :param quota_bytes: limits the sizes of the volumes and snapshots that it makes, with those in the trash.
        :param iops_max: its new volumes get this limit, and it cannot raise it.
        :param bandwidth_max: likewise, in bytes per second.
        :param redundancies: those that its new volumes may have. The first replaces a default that is not among them.
        :param disk_classes: likewise; ``any`` stands for no class.
        :param lifetime_s: it expires after so many seconds.
        :param share: limits in place of the defaults, by the keys of ``get_share``.
        :raises MemberTooOld: one of the last six needs a finished upgrade.
        :raises NameTaken: a token has that name. If the first call timed out, revoke it and create it again.
        """
        if not re.fullmatch(NAME_PATTERN, name):
            raise InvalidParameters(f"{name!r:.80} is not a name for a token: use letters, digits, dots and hyphens")
        if role not in ("administrator", "client"):
            raise InvalidParameters(f"the role of a token is administrator or client, not {role!r:.40}")
        wanted = checked_labels(labels or {})
        packed_labels(wanted)
        encode_name(prefix)
        if not all(0 <= most <= PER_SECOND_MAX for most in (iops_max, bandwidth_max)):
            raise InvalidParameters(f"a ceiling is a number from 0 to {PER_SECOND_MAX}")
        if lifetime_s is not None and not 0 < lifetime_s <= LIFETIME_S_MAX:
            raise InvalidParameters("the lifetime of a token is more than 0 seconds, and at most 100 years")
        allowed, classes = listed(redundancies), listed(disk_classes)
        if max(len(allowed), len(classes)) > CHOICES_MAX or not all(text.strip() for text in allowed):
            raise InvalidParameters(
                f"a token allows at most {CHOICES_MAX} redundancies and classes, none of them empty"
            )
        secret, now = f"sdt_{name}_{secrets.token_hex(32)}", self._channel.time()
        token = Token(
            name, role, prefix, wanted, None if quota_bytes is None else checked_size(quota_bytes), now, iops_max,
            bandwidth_max, tuple(str(checked_redundancy(text)) for text in allowed),
            tuple(class_name(text) or ANY for text in classes), lifetime_s and now + lifetime_s,
            checked_share(share or {}),
        )  # fmt: skip
        if token.share and not token.scope.restricted:
            raise InvalidParameters("only a tenant has a share: give the token a prefix, labels or a quota")
        version, text = await self._token_setting(name)
        if (before := unpack_token(name, text)) is None or before.is_expired(now):
            try:
                change = Change(TOKEN, name.encode(), pack_token(token, digest_of(secret)), version)
                await self._order(commands.Set(changes=[list(change)]))
                return secret
            except Changed:
                if await self.check_token(secret) is not None:
                    return secret  # the channel has sent the command twice
        raise NameTaken(f"a token named {name} exists; revoke it first, or choose another name")

    async def list_tokens(self) -> list[Token]:
        """Returns the tokens that are not revoked, ordered by name. Those that have expired are among them."""
        self._check_unrestricted()
        found = sorted((await self._settings(TOKEN)).items())
        return [token for name, (_, text) in found if (token := unpack_token(decode_name(name), text))]

    async def revoke_token(self, name: str, *, missing_ok: bool = True) -> None:
        """Revokes a token. On return, every node of the cluster refuses it.

        :raises NotFound: there is no such token, and ``missing_ok`` is not set.
        """
        version, text = await self._token_setting(name)
        if text == REVOKED_TEXT and not missing_ok:
            raise NotFound(f"there is no token named {name}")
        if version:  # also if it is revoked: this may repeat a call that did not wait for all members
            await self._order(commands.Set(changes=[list(Change(TOKEN, name.encode(), REVOKED_TEXT))]))

    async def check_token(self, token: str) -> Token | None:
        """Returns what a token allows, or ``None`` if it is not valid."""
        match = _TOKEN.fullmatch(token)
        if match is None:
            return None
        _, text = await self._token_setting(match[1])
        return valid_token(match[1], text, digest_of(token), self._channel.time())

    async def _token_setting(self, name: str) -> tuple[int, str]:
        self._check_unrestricted()
        key = encode_name(name)
        return (await self._settings(TOKEN, key)).get(key, (0, REVOKED_TEXT))
