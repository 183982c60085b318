"""Access control: any client that reaches the page may read, and a client that knows the token may make changes.

A login creates a session, which the sheep keeps in memory and the browser names in a cookie. Logging out ends it, and
so does a restart of the sheep.

Another site can make a browser send forms here (CSRF). They arrive without the same-site cookie, with the wrong origin,
and without the CSRF token (``word``) that each of our forms carries. Another site can also point its own name at our
address and then read our pages (DNS rebinding), so the host name in a request must be one of ours.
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
SESSIONS_MAX: Final = 1000  # beyond that, the oldest session ends
FAILURE_S: Final = 1.0  # the delay after a wrong token
FAILURES_MAX: Final = 16  # failed logins that wait at once


class Access:
    """The sessions and access checks of one front end."""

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
        """Whether logging in is possible, which needs a token."""
        return bool(self._token)

    # ---- host and origin

    def check_host(self, request: Request) -> None:
        """:raises Refused: the host name of the request is not one of ours."""
        name = _host_name(request.host)
        if not name or name in self._names or _is_address(name):
            return
        raise Refused(
            421,
            f"This page is not served under the host name {name[:100]}. To allow it, start the sheep with --web "
            "…,name=NAME.",
        )

    def check_origin(self, request: Request) -> None:
        """:raises Refused: the form was sent from another site."""
        origin = request.headers.get("origin", "").lower()
        theirs = origin.removeprefix("https://").removeprefix("http://")  # a proxy may do the encryption
        site = request.headers.get("sec-fetch-site", "same-origin")
        if site not in ("same-origin", "none") or (origin and theirs != request.host):
            raise Refused(403, "This form comes from another page.")

    # ---- sessions

    def may_act(self, request: Request) -> bool:
        """Whether the request has a valid session."""
        return self._sessions.get(self._session(request), 0.0) > self._clock.time()

    def word(self, request: Request) -> str:
        """The CSRF token that the forms of this browser must carry."""
        return self._sign("form", request.cookie(self._cookie(request)))

    def check_form(self, request: Request) -> None:
        """:raises Refused: the user has not logged in, or the form has the wrong origin or CSRF token."""
        self.check_origin(request)
        if not self.may_act(request):
            raise Refused(403, "Log in first. Nothing was changed.")
        if not hmac.compare_digest(
            self.word(request).encode(), request.form.get("word", "").encode("utf-8", "replace")
        ):
            raise Refused(403, "This form has expired. Nothing was changed: reload the page.")

    async def log_in(self, request: Request) -> str | None:
        """Starts a session and returns its ``Set-Cookie`` header. A wrong token returns ``None`` after a delay.

        :raises Refused: too many failed logins are waiting.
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
        """Ends the session, and returns the ``Set-Cookie`` header that clears its cookie."""
        self._sessions.pop(self._session(request), None)
        return self._set_cookie(request, "", 0)

    def _session(self, request: Request) -> str:
        """The key of the session. It is signed, so that the time of a lookup reveals nothing about other cookies."""
        return self._sign("session", request.cookie(self._cookie(request)))

    def _sign(self, what: str, text: str) -> str:
        return hmac.new(self._key, f"{what}\0{text}".encode("utf-8", "replace"), hashlib.sha256).hexdigest()

    @staticmethod
    def _cookie(request: Request) -> str:
        port = request.host.rpartition(":")[2]  # cookies ignore ports, and a host may run several sheep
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
    """Whether the host is an IP address, which DNS rebinding cannot use."""
    try:
        ipaddress.ip_address(name.removeprefix("[").removesuffix("]"))
    except ValueError:
        return False
    return True
