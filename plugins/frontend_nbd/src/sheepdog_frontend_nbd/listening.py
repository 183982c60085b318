"""Where one NBD server listens: at its configured address, or at the socket that takes its place.

With local access by socket, a TCP port that asks for no certificate would give every local user all volumes. Such a
port is closed, and the sheep's NBD socket is opened instead. Clients that are connected stay connected.
"""

from __future__ import annotations

import logging
import os

import anyio

from sheepdog.api import Accept, ConfigError, Listener, Services, SheepdogError
from sheepdog_frontend_nbd.options import Options, group_id

logger = logging.getLogger(__name__)


class Listening:
    """The listener of one server."""

    def __init__(self, options: Options, services: Services, accept: Accept) -> None:
        self._options = options
        self._transport = services.transport
        self._policy = services.access
        self._accept = accept
        self._is_first = services.siblings is None or services.siblings.is_first
        self._listener: Listener | None = None
        self._place = ("", "")  # the address and the group of that listener
        self._changed = anyio.Event()
        self._policy.watch(lambda: self._changed.set())

    async def open(self) -> tuple[str, ...]:
        """Listens where the options and the policy say, and returns the addresses.

        :raises TransportError: the configured address cannot be bound.
        :raises ConfigError: the configured socket cannot be given to its group.
        """
        options, policy = self._options, self._policy
        if options.address.startswith("unix:") and not self._is_first:
            return ()  # the first node of the host passes connections to this one
        if not policy.sockets_only or options.address.startswith("unix:") or options.authenticates:
            await self._move(options.address, options.group)
        elif self._place != (
            place := (f"unix:{policy.socket_path}" if policy.socket_path else "", policy.socket_group)
        ):
            logger.info(
                "nbd does not listen on %s: it would accept clients without a certificate there", options.address
            )
            try:
                await self._move(*place)
            except SheepdogError as error:  # the sheep must keep storing data for the cluster
                logger.error("%s", error)
        return self._listener.addresses if self._listener is not None else ()

    async def follow(self) -> None:
        """Moves whenever the policy changes, until cancelled."""
        while True:
            await self._changed.wait()
            self._changed = anyio.Event()
            try:
                await self.open()
            except SheepdogError as error:
                logger.error("%s", error)

    async def aclose(self) -> None:
        """Stops listening."""
        listener, self._listener, self._place = self._listener, None, ("", "")
        if listener is not None:
            await listener.aclose()

    async def _move(self, address: str, group: str) -> None:
        if self._place == (address, group):
            return
        await self.aclose()
        if not address:
            return
        path = address.removeprefix("unix:") if address.startswith("unix:") else None
        guarded = path is not None and (bool(group) or self._policy.sockets_only)
        try:
            if path is not None and guarded and not os.path.isdir(directory := os.path.dirname(path) or "."):
                os.mkdir(directory)  # as in /run, which is empty after a boot
                os.chmod(directory, 0o755)
            self._listener = await self._transport.listen(address, self._accept)
            if path is not None and guarded:
                os.chmod(path, 0o600)
                if group:
                    os.chown(path, -1, group_id(group))
                    os.chmod(path, 0o660)
        except OSError as error:
            member = f"; the sheep's user must be a member of the group {group}" if self._listener and group else ""
            raise ConfigError(f"nbd: cannot set up the socket {path}: {error.strerror}{member}") from error
        self._place = (address, group)
        logger.info("nbd listens on %s", ", ".join(self._listener.addresses))
