"""The text after ``etcd:``: ``HOST:PORT[,HOST:PORT...][/PREFIX][,KEY=VALUE...]``."""

from __future__ import annotations

from dataclasses import dataclass

from sheepdog.api import ConfigError, PluginOptions, read_secret

DEFAULT_PREFIX = "/sheepdog"
DEFAULT_PORT = 2379
DEFAULT_TTL_S = 10
TTL_S_MAX = 3600
KEYS = ("ttl", "user", "password-file", "ca", "cert", "key")
USAGE = f"use HOST:PORT[,HOST:PORT...][/PREFIX], then KEY=VALUE for any of {', '.join(KEYS)}"


@dataclass(frozen=True, slots=True)
class EtcdOptions:
    """The endpoints of etcd, and the credentials for it.

    :param endpoints: (host, port) each.
    :param prefix: of all keys of the cluster.
    :param ttl_s: whole seconds after which a silent member has left; etcd may grant more.
    :param ca: file with the certificates that we trust; makes the connection encrypted.
    """

    endpoints: tuple[tuple[str, int], ...]
    prefix: str = DEFAULT_PREFIX
    ttl_s: int = DEFAULT_TTL_S
    user: str | None = None
    password: str | None = None
    ca: str | None = None
    cert: str | None = None
    key: str | None = None
    connect_timeout_s: float = 10.0
    """How long a join tries to reach etcd."""

    @property
    def text(self) -> str:
        """The endpoints, for messages."""
        return ",".join(f"{host}:{port}" for host, port in self.endpoints)

    @classmethod
    def parse(cls, text: str) -> EtcdOptions:
        """The options that ``text`` states.

        :raises ConfigError: no endpoint, a bad port or ttl, an unknown key, an unreadable password file.
        """
        endpoints: list[tuple[str, int]] = []
        prefix = DEFAULT_PREFIX
        given = PluginOptions("etcd", text, USAGE, keys=KEYS, words_max=None, empty_values=True)
        for word in given.words:
            address, slash, path = word.partition("/")
            endpoints.append(_endpoint(address))
            if slash:
                prefix = "/" + path.strip("/")
        if not endpoints:
            raise ConfigError("no etcd endpoint given; use -c etcd:HOST:PORT[,HOST:PORT...][/PREFIX]")
        if prefix == "/":
            raise ConfigError("the prefix after the etcd endpoints is empty; give one such as /sheepdog")
        ttl_s = given.number("ttl", DEFAULT_TTL_S, 1, TTL_S_MAX, "whole seconds")
        user, secret = given.get("user"), given.get("password-file")
        password = None if secret is None else read_secret(secret, "etcd password file")
        if (user is None) != (password is None):
            raise ConfigError("etcd requires both user= and password-file=, or neither")
        if user is not None and "ca" not in given:
            raise ConfigError("etcd options user= and password-file= require an encrypted connection: give ca= as well")
        files = given.get("ca"), given.get("cert"), given.get("key")
        options = cls(tuple(endpoints), prefix, ttl_s, user, password, *files)
        if (options.cert or options.key) and not (options.ca and options.cert and options.key):
            raise ConfigError("etcd options cert= and key= must be given together, and with ca=")
        return options


def _endpoint(text: str) -> tuple[str, int]:
    host, colon, port = text.rpartition(":")
    if not colon or port.endswith("]"):  # no port; perhaps [v6]
        host, port = text, str(DEFAULT_PORT)
    if not host or not port.isdigit() or not 0 < int(port) < 65536:
        raise ConfigError(f"invalid etcd endpoint {text!r}; HOST:PORT is expected")
    return host, int(port)
