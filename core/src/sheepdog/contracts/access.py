"""The access policy of a sheep, which all of its listeners share.

The sheep changes the policy while it runs. A listener with TLS passes it to each ``TlsChannel``, which refuses a
revoked certificate and ends the connection when its certificate is revoked later.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol

from sheepdog.errors import Revoked


class _Connection(Protocol):
    """What the policy needs of a ``Channel``."""

    @property
    def remote(self) -> str: ...
    def abort(self) -> None: ...


class AccessPolicy:
    """Which certificates and local connections a sheep accepts. Used on the event loop only."""

    def __init__(self) -> None:
        self.revoked: frozenset[str] = frozenset()
        """Certificates, names and authorities that are refused, as ``certificate SERIAL of AUTHORITY``, ``name NAME``
        and ``authority AUTHORITY``."""
        self.certificate_files: dict[tuple[str, str, str], None] = {}
        """The paths of certificate, key and authorities of each listener, which a rotation of the authority renews."""
        self.sockets_only = False
        """Whether TCP connections from the local host are no longer trusted (``--local-access socket``)."""
        self.socket_path = ""
        """Where NBD is served in place of a TCP port that ``sockets_only`` closes; empty if another process does it."""
        self.socket_group = ""
        """The group whose members may connect to ``socket_path``; empty for the sheep's own group."""
        self._open: dict[_Connection, frozenset[str]] = {}
        self._watchers: list[Callable[[], None]] = []

    def admit(self, channel: _Connection, keys: frozenset[str]) -> None:
        """Records an open connection until ``release``.

        :param keys: the revocation keys of the certificate that the other side has shown.
        :raises Revoked: the certificate is revoked.
        """
        if found := keys & self.revoked:
            raise Revoked(f"the certificate of {channel.remote} is revoked ({min(found)})")
        self._open[channel] = keys

    def release(self, channel: _Connection) -> None:
        """Forgets a connection that has ended."""
        self._open.pop(channel, None)

    def revoke(self, keys: Iterable[str]) -> None:
        """Refuses these keys from now on, and aborts the connections that were admitted with one of them."""
        self.revoked = self.revoked.union(keys)
        for channel, shown in list(self._open.items()):
            if shown & self.revoked:
                self.release(channel)
                channel.abort()

    def watch(self, changed: Callable[[], None]) -> None:
        """Calls ``changed()`` after each ``set_local_access``."""
        self._watchers.append(changed)

    def set_local_access(self, *, sockets_only: bool, group: str = "") -> None:
        """Applies to new connections. Connections that are open continue."""
        self.sockets_only, self.socket_group = sockets_only, group
        for changed in self._watchers:
            changed()
