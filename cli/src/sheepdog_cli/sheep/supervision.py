"""Reports the state of a sheep to its pid file, to the process that started it, and to the service manager.

A service manager such as systemd names a socket in the environment (``NOTIFY_SOCKET``) and understands datagrams with
lines ``NAME=VALUE``; sd_notify(3) describes them.
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from sheepdog.daemon.sheep import Supervisor
from sheepdog.errors import ConfigError
from sheepdog.model.node import NodeId

logger = logging.getLogger(__name__)

VARIABLE = "NOTIFY_SOCKET"
SEND_S = 1.0  # the event loop waits no longer for a service manager that is busy


class ServiceManager:
    """The socket of a service manager, or of none."""

    def __init__(self, address: str | None) -> None:
        """:param address: a path, or an abstract name after ``@``; ``None`` if there is no service manager."""
        self._socket: socket.socket | None = None
        if not address:
            return
        wanted = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)
        wanted.settimeout(SEND_S)
        name = os.fsencode(address)
        try:
            wanted.connect(b"\0" + name[1:] if name.startswith(b"@") else name)
        except OSError as error:
            wanted.close()
            logger.warning("cannot notify the service manager at %s=%s: %s", VARIABLE, address, error)
        else:
            self._socket = wanted

    def tell(self, **fields: str) -> None:
        """Sends the fields to the service manager, if there is one."""
        if self._socket is None:
            return
        lines = "\n".join(f"{name}={value}" for name, value in fields.items())
        try:
            self._socket.send(lines.encode("utf-8", "backslashreplace"))
        except OSError as error:
            logger.warning("failed to send %s to the service manager: %s", " ".join(fields), error)

    def close(self) -> None:
        """Closes the socket. Later notifications are dropped."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None


class Supervision(Supervisor):
    """Forwards the state changes of the sheep to the callbacks and to the service manager."""

    def __init__(
        self, started: Callable[[], None], ready: Callable[[Sequence[NodeId]], None] | None, config: str | None = None
    ) -> None:
        """
        :param started: as in ``Supervisor``.
        :param ready: as in ``Supervisor``; ``None``: no process waits for it.
        :param config: the path of the configuration file, if there is one.
        """
        self._config = config
        self._started = started
        self._ready = ready
        self._manager = ServiceManager(os.environ.get(VARIABLE))

    def close(self) -> None:
        self._manager.close()

    def started(self) -> None:
        self._started()

    def ready(self, awaited: Sequence[NodeId]) -> None:
        self._manager.tell(READY="1")
        if self._ready is not None:
            self._ready(awaited)

    def report_status(self, text: str) -> None:
        self._manager.tell(STATUS=text)

    def outdated_unit(self) -> tuple[str, str] | None:
        if self._config is None or "INVOCATION_ID" not in os.environ:
            return None
        from sheepdog_cli.sheep.setup.service import Systemd

        # The service of the system runs as a user too.
        for systemd in (replace(Systemd.of(self._config), user=user) for user in (False, True)):
            with suppress(ConfigError):
                if systemd.updated_unit(self._config) is not None:
                    return systemd.unit_path, self._config
        return None

    def stopping(self) -> None:
        self._manager.tell(STOPPING="1", STATUS="stopping")
