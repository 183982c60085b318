"""The text after ``raft:``: ``HOST:PORT[,HOST:PORT...][,KEY=VALUE...]``."""

from __future__ import annotations

import ipaddress
import os
import socket
from contextlib import suppress
from dataclasses import dataclass, field, replace

from sheepdog.api import ConfigError, PluginOptions, read_secret
from sheepdog_cluster_raft.keyring import Keyring

DEFAULT_TIMEOUT_MS = 5000
TIMEOUT_MS_MIN = 1000  # an election takes up to 1.4 s
TIMEOUT_MS_MAX = 3_600_000
DEFAULT_VOTERS = 5
VOTERS_MAX = 15
AUTOMATIC = "auto"
NONE = "none"
KEYS = ("voters", "self", "listen", "dir", "timeout", "password-file")
USAGE = f"use HOST:PORT[,HOST:PORT...], then KEY=VALUE for any of {', '.join(KEYS)}"


@dataclass(frozen=True, slots=True)
class RaftOptions:
    """The voters, and the role of this server.

    :param peers: addresses of Raft servers. All sheep of a new cluster list the same ones. A sheep that joins a running
        cluster may name any of its members.
    :param password: the secret of the encrypted connections.
    :param self_address: this server's address; ``none`` if it is not in the list, or ``auto`` to find it by host.
    :param directory: where a voter keeps its vote and its log.
    :param timeout_s: a member has left after this long without a heartbeat.
    :param voters_max: this many peers vote, from the start of the list. The others follow.
    :param listen: where a sheep that is not in the list answers sheep that join through it.
    """

    peers: tuple[str, ...]
    password: str = field(repr=False)
    self_address: str = AUTOMATIC
    directory: str | None = None
    timeout_s: float = DEFAULT_TIMEOUT_MS / 1000
    voters_max: int = DEFAULT_VOTERS
    listen: str | None = None
    connect_timeout_s: float = 10.0
    """How long a join waits for a leader."""
    election_s: float = 0.4
    """A voter without a leader stands for election after 1 to 3.5 times this interval."""
    keyring: Keyring | None = field(default=None, repr=False, compare=False)
    """Takes the place of ``password`` where the secret can be rotated."""

    @property
    def keys(self) -> Keyring:
        """The keyring that encrypts the connections."""
        return self.keyring or Keyring(self.password)

    @property
    def voters(self) -> tuple[str, ...]:
        return self.peers[: self.voters_max]

    @property
    def text(self) -> str:
        """The voters, for messages."""
        return ",".join(self.voters)

    @property
    def votes(self) -> bool:
        """Whether this server is a voter. Only valid for the result of ``placed``."""
        assert self.self_address != AUTOMATIC, "not placed yet"
        return self.self_address in self.voters

    @property
    def answers_at(self) -> str | None:
        """Where this server listens for other voters or for joining sheep. Only valid for the result of ``placed``."""
        return self.listen if self.self_address == NONE else self.self_address

    def among(self, voters: tuple[str, ...], address: str | None, *, votes: bool) -> RaftOptions:
        """A copy with these voters, for a server that listens at ``address``."""
        own, listen = (address, None) if votes and address else (NONE, address)
        return replace(self, peers=voters, voters_max=len(voters), self_address=own, listen=listen)

    def placed(self, host: str) -> RaftOptions:
        """A copy for a sheep that announces ``host``, with ``self_address`` resolved to an address or ``none``.

        A sheep that is not in the list uses the port of the first peer, so sheep with the same command line all listen
        at the same port. May query the DNS.

        :raises ConfigError: several peers have that host, this server votes and has no directory, or it is in the list
            and also has ``listen=``.
        """
        options = self
        if self.self_address == AUTOMATIC:
            mine = [peer for peer in self.peers if is_at(peer, host)]
            if len(mine) > 1:
                raise ConfigError(
                    f"several raft voters have this host's address {host}; select this sheep's with self={mine[0]}, "
                    "or use self=none if it is not a voter"
                )
            if mine:
                options = replace(self, self_address=mine[0])
            else:
                port = self.peers[0].rpartition(":")[2]
                listen = self.listen or f"{host}:{port}"
                options = replace(self, self_address=NONE, listen=listen)
        if options.listen is not None and options.self_address != NONE:
            raise ConfigError(
                f"raft option listen= is for sheep that are not in the list; this one is {options.self_address} and "
                "listens there"
            )
        if options.votes and options.directory is None:
            raise ConfigError("a raft voter needs a directory for its vote and its log; add dir=PATH")
        return options

    @classmethod
    def parse(cls, text: str, directory: str | None = None) -> RaftOptions:
        """The options that ``text`` states.

        :param directory: for ``dir=``, if it is not given.
        :raises ConfigError: no voter, ``self`` is not a voter, a bad number, an unknown key, or no password.
        """
        given = PluginOptions("raft", text, USAGE, keys=KEYS, words_max=None, empty_values=True)
        peers = [checked_address(word) for word in given.words]
        if not peers:
            raise ConfigError("no raft voter given; use -c raft:HOST:PORT,HOST:PORT,HOST:PORT,password-file=PATH")
        if len(set(peers)) != len(peers):
            raise ConfigError("a raft voter is given twice")
        timeout_ms = given.number("timeout", DEFAULT_TIMEOUT_MS, TIMEOUT_MS_MIN, TIMEOUT_MS_MAX, "milliseconds")
        voters_max = given.number("voters", DEFAULT_VOTERS, 1, VOTERS_MAX)
        self_address = (AUTOMATIC, *given.values("self"))[-1]
        if self_address not in (AUTOMATIC, NONE):
            self_address = checked_address(self_address)
        if self_address not in (*peers, AUTOMATIC, NONE):
            raise ConfigError(f"raft option self={self_address} is not one of the voters {','.join(peers)}")
        listen, secret = given.get("listen"), given.get("password-file")
        listen = None if listen is None else checked_address(listen)
        directory = given.get("dir") if "dir" in given else directory
        if secret is None:
            # The library unpickles what it receives, so without a secret any client of the port could run code here.
            raise ConfigError(
                "raft requires password-file=PATH, a file with the same secret on every sheep; create one with: "
                "head -c 32 /dev/urandom | base64 >PATH; chmod 600 PATH"
            )
        password = read_secret(secret, "raft password file")
        if not password:
            raise ConfigError(f"raft password file {secret} is empty")
        return cls(
            tuple(peers),
            password,
            self_address,
            os.path.abspath(directory) if directory is not None else None,
            timeout_ms / 1000,
            voters_max,
            listen,
            keyring=Keyring(password, os.path.abspath(secret)),
        )


def checked_address(text: str) -> str:
    """The address in the library's form, without the brackets of an IPv6 address."""
    host, _, port = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    if not host or not (port.isascii() and port.isdigit()) or not 0 < int(port) < 65536:
        raise ConfigError(f"invalid raft address {text!r}; HOST:PORT is expected")
    return f"{host}:{port}"


def is_at(voter: str, host: str) -> bool:
    """Whether the voter has that host. May ask the DNS."""
    name = voter.rpartition(":")[0]
    with suppress(ValueError):
        return ipaddress.ip_address(name) == ipaddress.ip_address(host)
    with suppress(OSError, UnicodeError):
        return host in {found[4][0] for found in socket.getaddrinfo(name, None)}
    return False
