"""Who may do what: everybody who reaches the page reads, and who knows the token changes.

A login makes a session, which the sheep keeps in memory and the browser names in a cookie. Logging out ends it, and so
does a restart of the sheep.

A page of somebody else can make a browser send forms here. They come without the cookie, which is for this site alone,
with the wrong origin, and without the word that each of our forms carries. It can also give its own name our address,
and read what it likes as if it came from there: so the name by which the browser asks must be one of ours.
"""

from __future__ import annotations

import hashlib
import hmac
import ipaddress
import logging
import socket
from typing import Final

import anyio

from sheepdog.api import Services, audit
from sheepdog_frontend_web.http import Refused, Request
from sheepdog_frontend_web.options import Options

logger = logging.getLogger(__name__)

WHO: Final = "web token"  # in the audit log
SESSION_S: Final = 12 * 3600
SESSIONS_MAX: Final = 1000  # beyond, the oldest ends
FAILURE_S: Final = 1.0  # after a wrong token
FAILURES_MAX: Final = 16  # that wait at once


class Access:
    """Decides for one page."""

    def __init__(self, options: Options, services: Services) -> None:
        self._token = options.token.encode("utf-8", "surrogateescape")
        self._key = hashlib.sha256(b"sheepdog web session\0" + self._token).digest()
        self._names = {"localhost", *options.names, *_own_names()}
        self._clock = services.clock
        self._random = services.random
        self._failing = 0
        self._sessions: dict[str, float] = {}  # signature of a cookie -> when it ends; the oldest first

    @property
    def possible(self) -> bool:
        """Somebody can log in at all."""
        return bool(self._token)

    # ---- the way in

    def check_host(self, request: Request) -> None:
        """:raises Refused: the browser knows this page by a name that is not ours."""
        name = _host_name(request.host)
        if not name or name in self._names or _is_address(name):
            return
        raise Refused(
            421,
            f"This page is not served under the host name {name[:100]}. To allow it, start the sheep with --web "
            "…,name=NAME.",
        )

    def check_origin(self, request: Request) -> None:
        """:raises Refused: the form was sent by a page of somebody else."""
        origin = request.headers.get("origin", "").lower()
        theirs = origin.removeprefix("https://").removeprefix("http://")  # a proxy may do the encryption
        site = request.headers.get("sec-fetch-site", "same-origin")
        if site not in ("same-origin", "none") or (origin and theirs != request.host):
            raise Refused(403, "This form comes from another page.")

    # ---- sessions

    def may_act(self, request: Request) -> bool:
        """He has logged in."""
        return self._sessions.get(self._session(request), 0.0) > self._clock.time()

    def word(self, request: Request) -> str:
        """What a form must carry that this browser sends."""
        return self._sign("form", request.cookie(self._cookie(request)))

    def check_form(self, request: Request) -> None:
        """:raises Refused: he has not logged in, or the form is not one that he was given."""
        self.check_origin(request)
        if not self.may_act(request):
            raise Refused(403, "Log in first. Nothing was changed.")
        if not hmac.compare_digest(
            self.word(request).encode(), request.form.get("word", "").encode("utf-8", "replace")
        ):
            raise Refused(403, "This form has expired. Nothing was changed: reload the page.")

    async def log_in(self, request: Request) -> str | None:
        """The header ``Set-Cookie`` for him, ``None`` if the token is wrong, which takes a moment.

        :raises Refused: too many try at once.
        """
        typed = request.form.get("token", "").strip().encode("utf-8", "surrogateescape")
        if self._token and hmac.compare_digest(hashlib.sha256(typed).digest(), hashlib.sha256(self._token).digest()):
            logger.info("web client %s has logged in", request.client)
            audit(WHO, request.client, "log in", "ok")
            text = f"{self._random.getrandbits(256):064x}"
            self._sessions[self._sign("session", text)] = self._clock.time() + SESSION_S
            if len(self._sessions) > SESSIONS_MAX:
                del self._sessions[next(iter(self._sessions))]
            return self._set_cookie(request, text, SESSION_S)
        if self._failing >= FAILURES_MAX:
            raise Refused(429, "Too many login attempts. Try again in a moment.")
        self._failing += 1
        try:
            await anyio.sleep(FAILURE_S)
        finally:
            self._failing -= 1
        logger.warning("web client %s failed to log in: wrong token", request.client)
        return None

    def log_out(self, request: Request) -> str:
        """The header ``Set-Cookie`` that ends his session."""
        self._sessions.pop(self._session(request), None)
        return self._set_cookie(request, "", 0)

    def _session(self, request: Request) -> str:
        """Signed, so that the time of a lookup tells nothing about the cookies of others."""
        return self._sign("session", request.cookie(self._cookie(request)))

    def _sign(self, what: str, text: str) -> str:
        return hmac.new(self._key, f"{what}\0{text}".encode("utf-8", "replace"), hashlib.sha256).hexdigest()

    @staticmethod
    def _cookie(request: Request) -> str:
        port = request.host.rpartition(":")[2]  # cookies do not tell ports apart, and there may be several sheep
        return f"sheepdog-{port if port.isascii() and port.isdecimal() else 'web'}"

    def _set_cookie(self, request: Request, value: str, seconds: int) -> str:
        secure = "; Secure" if request.secure else ""
        return f"{self._cookie(request)}={value}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}"


def _own_names() -> set[str]:
    name = socket.gethostname().lower().rstrip(".")
    short = name.partition(".")[0]
    return {name, short, f"{short}.local"}


def _host_name(host: str) -> str:
    if host.startswith("["):
        return host.partition("]")[0] + "]"
    return host.partition(":")[0].rstrip(".")


def _is_address(name: str) -> bool:
    """Nobody else's name can be an address."""
    try:
        ipaddress.ip_address(name.removeprefix("[").removesuffix("]"))
    except ValueError:
        return False
    return True
