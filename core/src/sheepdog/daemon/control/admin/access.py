"""ACCESS: revocation, rotation of the cluster's secrets, and the mode of local access.

Revocations and the mode are settings of the cluster, so a sheep that was away learns them when it joins. A revocation
is permanent. Secrets never travel through the cluster driver, whose own secret may be the stolen one: dog hands
them to each member over its authenticated connection.

Requests and answers are CBOR maps, as for VOLUME_ORDER. An answer with ``why`` is a refusal.

============ ================== ==============================================================================
do           more fields        what is true with the answer
============ ================== ==============================================================================
status                          it has the fields of ``_status``
revoke       keys               the cluster refuses these certificates, names or authorities
local-access mode, group        the cluster has this mode
authority    step, secret, old  this sheep has taken a step of ``toolkit.pki.rotation``
secret       step, secret       this sheep has taken a step of ``ClusterDriver.rotate_secret``
============ ================== ==============================================================================
"""

from __future__ import annotations

import logging
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import anyio
import cbor2

from sheepdog.contracts.cluster import ClusterDriver
from sheepdog.contracts.services import Services
from sheepdog.contracts.transport import Transport
from sheepdog.daemon.config import SheepConfig
from sheepdog.daemon.control.cluster import messages
from sheepdog.daemon.control.cluster.messages import Fields
from sheepdog.daemon.control.metadata.settings import Settings
from sheepdog.daemon.data.requests.decoding import command_of, decode
from sheepdog.daemon.interfaces import Lifecycle
from sheepdog.daemon.state import SheepState
from sheepdog.errors import ConfigError, InvalidParameters, SheepdogError
from sheepdog.model.settings import HOST_CERTIFICATES, LOCAL_ACCESS, REVOKED, Change
from sheepdog.toolkit.access_file import LOOPBACK, SOCKET, AccessRecord, write_access
from sheepdog.toolkit.options import names_socket
from sheepdog.wire.header import Request, Response

logger = logging.getLogger(__name__)

STEPS = ("accept", "use", "retire")
CERTIFICATES_KEPT = 8  # of one host: a renewal leaves the former certificate valid
POLL_S = 60.0  # how soon the cluster learns of a renewed certificate, and a failed write is tried again
CHANGES_MAX = 100  # in one broadcast
NEEDS_TLS = (
    "local access by socket requires TLS without plain=anywhere, because only a certificate identifies a TCP client"
)


class Access:
    """Keeps the sheep's access policy, its file and the cluster's settings consistent."""

    def __init__(
        self,
        state: SheepState,
        settings: Settings,
        services: Services,
        driver: ClusterDriver,
        config: SheepConfig,
        lifecycle: Lifecycle,
        stored: AccessRecord,
    ) -> None:
        """
        :param stored: what the file in the base directory says.
        :raises ConfigError: the options ask for local access by socket without TLS, or the certificate is revoked.
        """
        self._state = state
        self._settings = settings
        self._executor = services.executor
        self._transport = services.transport
        self._policy = services.access
        self._driver = driver
        self._config = config
        self._lifecycle = lifecycle
        self._stored = stored
        self._local_access = stored.local_access
        self._changed = anyio.Event()
        self._writing = anyio.Lock()
        self._orders: dict[str, Callable[[Fields], Awaitable[Fields]]] = {
            "status": self._status,
            "revoke": self._revoke,
            "local-access": self._set_local_access,
            "authority": self._rotate_authority,
            "secret": self._rotate_secret,
        }
        self._policy.socket_path = config.nbd_socket
        self._policy.revoke(stored.revoked)
        self._transport.enforce(self._policy)
        proof = self._transport.proof
        enforces = type(self._transport).enforce is not Transport.enforce  # the method is optional
        self._authenticates = enforces and proof is not None and proof.needed
        if config.sockets_only and not self._authenticates:
            raise ConfigError(f"{NEEDS_TLS}: add --transport tls:cert=FILE, or omit --local-access socket")
        if proof is not None and proof.key in stored.revoked:
            raise ConfigError(
                f"{proof.certificate} is revoked; 'sheep join --new-keys TOKEN' gives this host a new one"
            )
        self._apply_local_access()
        settings.follow(REVOKED, self._follow_revocations)
        settings.follow(LOCAL_ACCESS, self._follow_local_access)
        settings.follow(HOST_CERTIFICATES, lambda _: self._changed.set())
        state.observe(lambda: self._changed.set())

    @property
    def mode(self) -> str:
        """The mode of local access. It is empty for a sheep that admits every host anyway."""
        return "" if not self._authenticates else SOCKET if self._policy.sockets_only else LOOPBACK

    # ---- following the cluster

    def _follow_revocations(self, _: bytes | None) -> None:
        self._policy.revoke(name.decode("utf-8", "replace") for name in self._settings.of(REVOKED))
        self._changed.set()

    def _follow_local_access(self, _: bytes | None) -> None:
        self._local_access = self._settings.text(LOCAL_ACCESS, b"") or self._local_access
        self._apply_local_access()
        self._changed.set()

    def _apply_local_access(self) -> None:
        mode, _, group = self._local_access.partition(" ")
        sockets_only = self._authenticates and (self._config.sockets_only or mode == SOCKET)
        if (sockets_only, group) != (self._policy.sockets_only, self._policy.socket_group):
            logger.info("local access mode: %s", SOCKET if sockets_only else LOOPBACK)
            self._policy.set_local_access(sockets_only=sockets_only, group=group)
            self.guard_socket()

    def guard_socket(self) -> None:
        """With local access by socket, restricts the administration socket to the sheep's user, whatever the umask."""
        if self._policy.sockets_only:
            with suppress(FileNotFoundError):  # it does not listen yet
                os.chmod(os.path.join(self._config.base, "sock"), 0o600)

    async def run(self) -> None:
        """Until cancelled."""
        while self._transport.proof is not None:
            self._changed = anyio.Event()
            try:
                await self._save()
                await self._publish()
            except SheepdogError as error:
                logger.info("revocations and certificates are not recorded yet: %s", error)
            with anyio.move_on_after(POLL_S):
                await self._changed.wait()

    async def _save(self) -> None:
        async with self._writing:
            record = AccessRecord(self._policy.revoked, self._local_access)
            if record != self._stored:
                await self._executor.run(partial(write_access, self._config.base, record))
                self._stored = record

    async def _publish(self) -> None:
        """Records this sheep's certificate in the cluster's settings, and restores what a format has erased there."""
        proof, settings = self._transport.proof, self._settings
        assert proof is not None, "only a sheep with a certificate runs this"
        if proof.key in self._policy.revoked:
            self._lifecycle.stop(0, f"stopping: the certificate {proof.certificate} is revoked")
            return
        if not self._state.serving or self._state.joining:
            return
        lost = [key for key in sorted(self._policy.revoked) if key.encode() not in settings.of(REVOKED)]
        changes = [Change(REVOKED, key.encode(), "") for key in lost[:CHANGES_MAX]]
        if self._local_access.startswith(SOCKET) and settings.text(LOCAL_ACCESS, b"") is None:
            changes.append(Change(LOCAL_ACCESS, b"", self._local_access, 0))
        me = self._state.me.id.text.encode()
        keys = (settings.text(HOST_CERTIFICATES, me) or "").splitlines()
        if proof.key and proof.key not in keys:
            changes.append(Change(HOST_CERTIFICATES, me, "\n".join([*keys, proof.key][-CERTIFICATES_KEPT:])))
        if changes:
            await settings.change(changes)

    # ---- requests

    async def serve(self, request: Request) -> Response:
        fields = await decode(request)
        order = self._orders.get(command_of(fields))
        if order is None:
            raise InvalidParameters("unknown request")
        try:
            answer = await order(fields)
        except SheepdogError as error:
            answer = {"why": str(error)}
        return Response(body=cbor2.dumps(answer))

    async def _status(self, fields: Fields) -> Fields:
        proof = self._transport.proof
        nbd = any(front.name == "nbd" and not names_socket(front.options) for front in self._config.front_ends)
        return {
            "mode": self.mode,
            "fixed": self._config.sockets_only,  # by the options, which outweigh the cluster's setting
            "socket": self._policy.socket_path if nbd else "",
            "issuer": proof.issuer if proof is not None else "",
            "key": proof.key if proof is not None else "",
            "keeps_authority": proof is not None and bool(proof.authority),
            "has_secret": self._driver.has_secret,
        }

    async def _revoke(self, fields: Fields) -> Fields:
        await self._change([Change(REVOKED, key.encode(), "") for key in _texts(fields, "keys")])
        return {}

    async def _set_local_access(self, fields: Fields) -> Fields:
        mode, group = messages.text(fields, "mode"), messages.text(fields, "group")
        if mode not in (SOCKET, LOOPBACK):
            raise InvalidParameters(f"the local access mode must be {SOCKET} or {LOOPBACK}, not {mode}")
        await self._change([Change(LOCAL_ACCESS, b"", f"{mode} {group}".rstrip())])
        return {}

    async def _change(self, changes: list[Change]) -> None:
        if not self._state.serving:
            raise InvalidParameters("the cluster is not running; see 'dog cluster health'")
        await self._settings.change(changes)
        await self._save()

    async def _rotate_authority(self, fields: Fields) -> Fields:
        step, secret, old = _step(fields), messages.octets(fields, "secret"), _texts(fields, "old")
        proof, files = self._transport.proof, list(self._policy.certificate_files)
        if proof is None:
            raise InvalidParameters("this sheep has no certificate")

        def take_step() -> None:
            from sheepdog.toolkit.pki.authority import Authority
            from sheepdog.toolkit.pki.rotation import rotate

            rotate(step, Authority.of_secret(secret), old, files, proof.authority)

        async with self._writing:
            await self._executor.run(take_step)
        self._changed.set()
        return {}

    async def _rotate_secret(self, fields: Fields) -> Fields:
        step, secret = _step(fields), messages.text(fields, "secret")
        if not secret or secret != secret.strip() or not secret.isprintable():
            raise InvalidParameters("a secret must be one line of text")
        async with self._writing:
            await self._executor.run(partial(self._driver.rotate_secret, step, secret))
        return {}


def _step(fields: Fields) -> str:
    step = messages.text(fields, "step")
    if step not in STEPS:
        raise InvalidParameters(f"a rotation has no step {step!r}")
    return step


def _texts(fields: Fields, key: str) -> list[str]:
    found = fields.get(key)
    if not isinstance(found, list) or not all(isinstance(text, str) for text in found):
        raise InvalidParameters(f"field {key!r} is not a list of strings")
    return found
