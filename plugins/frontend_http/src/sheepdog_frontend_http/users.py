"""The users of the HTTP service, and their permissions."""

from __future__ import annotations

import hmac
import logging
from base64 import urlsafe_b64decode, urlsafe_b64encode
from dataclasses import dataclass
from hashlib import sha256

import anyio

from sheepdog.api import Clock, HttpUser, SheepdogError, Volumes, read_http_users

logger = logging.getLogger(__name__)

ACCOUNT = "s3"  # of anonymous S3 clients
FRESH_S = 2.0  # a removed user is refused after this long at the latest
STALE_S = 300.0  # the cached list is used for this long while it cannot be read
TOKEN_S = 24 * 3600


@dataclass(frozen=True, slots=True)
class Identity:
    """The authenticated sender of a request.

    :param account: the account whose containers it can access; empty for any.
    """

    name: str
    account: str
    may_write: bool


class Users:
    """A cache of the cluster's HTTP users."""

    def __init__(self, volumes: Volumes, clock: Clock) -> None:
        self._volumes = volumes
        self._clock = clock
        self._users: tuple[HttpUser, ...] = ()
        self._read_at = float("-inf")
        self._lock = anyio.Lock()

    async def all(self) -> tuple[HttpUser, ...]:
        """:raises SheepdogError: the list cannot be read, and the last one is too old."""
        if self._clock.monotonic() - self._read_at > FRESH_S:
            async with self._lock:
                now = self._clock.monotonic()
                if now - self._read_at > FRESH_S:
                    try:
                        self._users = tuple(await read_http_users(self._volumes))
                        self._read_at = now
                    except SheepdogError as error:
                        if now - self._read_at > STALE_S:
                            raise
                        logger.warning("the list of http users cannot be read: %s", error)
        return self._users

    async def accounts(self) -> list[str]:
        """The accounts that S3 clients can reach, the default one first."""
        return [ACCOUNT, *sorted({user.account for user in await self.all()} - {ACCOUNT})]

    async def by_access_key(self, key: str) -> HttpUser | None:
        """For S3."""
        return next((user for user in await self.all() if user.access_key == key), None)

    async def by_name(self, name: str) -> HttpUser | None:
        """For Swift: ``NAME`` or ``ACCOUNT:NAME``."""
        return next((user for user in await self.all() if name in (user.name, f"{user.account}:{user.name}")), None)

    # ---- tokens: they are signed and not stored, so every sheep can verify them

    def token(self, user: HttpUser) -> str:
        """A token that authenticates the user for ``TOKEN_S``."""
        expires = int(self._clock.time()) + TOKEN_S
        text = f"{expires}:{user.name}"
        return f"AUTH_tk{urlsafe_b64encode(text.encode()).decode()}.{_sign(user, text)}"

    async def by_token(self, token: str) -> HttpUser | None:
        """The user of a valid token, or ``None``."""
        encoded, _, signature = token.removeprefix("AUTH_tk").partition(".")
        try:
            text = urlsafe_b64decode(encoded.encode()).decode()
            expires, _, name = text.partition(":")
            if int(expires) < self._clock.time():
                return None
        except ValueError:
            return None
        user = next((one for one in await self.all() if one.name == name), None)
        if user is None or not hmac.compare_digest(_sign(user, text).encode(), signature.encode()):
            return None
        return user


def _sign(user: HttpUser, text: str) -> str:
    return hmac.new(user.secret.encode(), b"swift token\n" + text.encode(), sha256).hexdigest()


def identity(user: HttpUser) -> Identity:
    """What the user may do."""
    return Identity(user.name, user.account, not user.read_only)
