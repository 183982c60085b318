"""The text after ``zookeeper:``: ``HOST:PORT[,HOST:PORT...][/CLUSTERID][,KEY=VALUE...]``."""

from __future__ import annotations

from dataclasses import dataclass

from sheepdog.api import ConfigError, PluginOptions, read_secret

DEFAULT_ROOT = "/sheepdog"
DEFAULT_PORT = 2181
DEFAULT_TIMEOUT_MS = 30_000
TIMEOUT_MS_MIN = 100
TIMEOUT_MS_MAX = 3_600_000
NO_SERVERS = "You must specify zookeeper servers."
KEYS = ("timeout", "auth", "auth-file", "tls", "ca", "cert", "key", "verify")
USAGE = f"use HOST:PORT[,HOST:PORT...][/CLUSTERID], then KEY=VALUE for any of {', '.join(KEYS)}"


@dataclass(frozen=True, slots=True)
class ZookeeperOptions:
    """The servers of the ensemble, and the credentials for it.

    :param servers: ``host:port`` each.
    :param root: path under which everything of the cluster lives.
    :param timeout_s: session time that we ask for; the ensemble may grant less or more.
    :param auth: ``user:password`` of the digest scheme. Other users then cannot access the cluster's znodes.
    :param tls: the connection is encrypted.
    """

    servers: tuple[str, ...]
    root: str = DEFAULT_ROOT
    timeout_s: float = DEFAULT_TIMEOUT_MS / 1000
    auth: str | None = None
    tls: bool = False
    ca: str | None = None
    cert: str | None = None
    key: str | None = None
    verify: bool = True
    collect_interval: int = 100
    """The number of queue entries between two removals of those that all members have read."""
    connect_timeout_s: float = 10.0
    """How long a join tries to reach the ensemble."""

    @property
    def hosts(self) -> str:
        return ",".join(self.servers)

    @classmethod
    def parse(cls, text: str) -> ZookeeperOptions:
        """The options that ``text`` states.

        :raises ConfigError: no server or a bad one, an invalid path, a bad timeout, an unknown key, options that need
            others, or an unreadable auth file.
        """
        servers: list[str] = []
        root = DEFAULT_ROOT
        given = PluginOptions("zookeeper", text, USAGE, keys=KEYS, words_max=None, empty_values=True)
        for word in given.words:
            server, slash, path = word.partition("/")
            if not server:
                raise ConfigError(NO_SERVERS)
            servers.append(_server(server))
            if slash:
                root = _root(path)
        if not servers:
            raise ConfigError(NO_SERVERS)
        try:
            timeout_ms = given.number("timeout", DEFAULT_TIMEOUT_MS, TIMEOUT_MS_MIN, TIMEOUT_MS_MAX)
        except ConfigError:
            raise ConfigError(  # as the original words it
                f"Invalid parameter for timeout: {given.get('timeout')!r}; "
                f"milliseconds from {TIMEOUT_MS_MIN} to {TIMEOUT_MS_MAX} are allowed"
            ) from None
        secret = given.get("auth-file")
        auth = given.get("auth") if secret is None else read_secret(secret, "zookeeper auth file")
        if auth is not None and ":" not in auth:
            raise ConfigError("zookeeper auth must be user:password")
        options = cls(
            tuple(servers),
            root,
            timeout_ms / 1000,
            auth,
            given.choice("tls", "0", ("0", "1")) == "1",
            given.get("ca"),
            given.get("cert"),
            given.get("key"),
            given.choice("verify", "1", ("0", "1")) == "1",
        )
        if not options.tls and (options.ca or options.cert or options.key or not options.verify):
            raise ConfigError("zookeeper options ca=, cert=, key= and verify= are for encrypted connections; add tls=1")
        if (options.cert is None) != (options.key is None):
            raise ConfigError("zookeeper options cert= and key= must be given together")
        return options


def _server(text: str) -> str:
    """The server's address, with the default port if it has none."""
    has_port = ":" in text.rpartition("]")[2]
    host, _, port = (text if has_port else f"{text}:{DEFAULT_PORT}").rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    number = int(port) if port.isascii() and port.isdigit() else 0
    if not host.strip("[]") or (":" in host and not bracketed) or not 0 < number < 65536:
        raise ConfigError(f"invalid zookeeper server {text!r}; HOST[:PORT] is expected")
    return f"{host}:{number}"


def _root(path: str) -> str:
    parts = [part for part in path.split("/") if part]
    if not parts:
        raise ConfigError("the cluster id after the zookeeper servers is empty; give a path such as /sheepdog")
    if parts[0] == "zookeeper" or any(part in (".", "..") or not part.isprintable() for part in parts):
        raise ConfigError(f"the cluster id /{path} is not a valid zookeeper path; give one such as /sheepdog")
    return "/" + "/".join(parts)
