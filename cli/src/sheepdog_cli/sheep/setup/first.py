"""``sheep init``: the first host of a new cluster."""

from __future__ import annotations

import base64
import secrets
import sys
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace

from sheepdog.client import admin
from sheepdog.client.connection import format_address
from sheepdog.errors import ConfigError, SheepdogError
from sheepdog.model.plural import plural
from sheepdog.model.policy import CopyPolicy
from sheepdog.model.settings import DEGRADED_WRITES, ON, Change
from sheepdog.model.stores import CLASSIC_STORES, PACKS_STORE
from sheepdog.model.trash import parse_retention
from sheepdog.plugins import require
from sheepdog.toolkit import textfiles
from sheepdog.toolkit.access_file import LOOPBACK, SOCKET
from sheepdog.toolkit.directories import may_exist
from sheepdog_cli.dog.cluster.formatting import make
from sheepdog_cli.dog.management import change_settings, cluster
from sheepdog_cli.sheep.arguments import plugin_spec
from sheepdog_cli.sheep.options import installed
from sheepdog_cli.sheep.setup import certificates, driver, files, sheep
from sheepdog_cli.sheep.setup.choices import Given, check_raft_port, choose
from sheepdog_cli.sheep.setup.files import Settings
from sheepdog_cli.sheep.setup.host import Host, questions, session, status, without_sockets
from sheepdog_cli.sheep.setup.questions import Questions
from sheepdog_cli.sheep.setup.token import Token
from sheepdog_cli.sheep.setup.zones import with_zone

COPIES = "3"
SECRET_BYTES = 32
STORE_NAME_BYTES = 16
MEMBERS_MAX = 8  # in a token; one that answers is enough


def init(given: Given, rest: Sequence[str]) -> None:
    """Makes this host the first of a formatted cluster, and tells the operator the next steps.

    :raises ConfigError: a step has failed. The earlier steps stay done, and the same command resumes.
    """
    if rest:
        raise ConfigError(f"unexpected argument '{rest[0]}'; use --directory to specify a directory")
    host = Host.of("init", given)
    if "show-token" in given.flags:
        sys.stdout.write(f"{token(host)}\n")
        return
    asker = questions(given)
    found = host.interrupted(given)
    settings = found or _choose(host, given, asker)
    copies = given.or_ask("copies", asker, "Number of replicas", COPIES, _redundancy)
    question = "Time to keep deleted volumes in the trash, such as 7d"
    retention_s = given.or_ask("trash", asker, question, "off", parse_retention)
    store = _store(given.values.get("store", PACKS_STORE))
    if found is None:
        if encrypts := _encrypts(given):
            certificates.check(host.config, None)
        settings = host.claim(settings, given)
        if driver.uses_raft(settings.cluster) and not may_exist(host.secret):
            textfiles.write_text(
                host.secret, base64.b64encode(secrets.token_bytes(SECRET_BYTES)).decode() + "\n", mode=0o600
            )
        if encrypts:
            settings = replace(settings, transport=certificates.store(host.config, certificates.new_authority()))
        host.write(settings, finished=False)
    host.start(settings)
    _format(settings, copies, store, given)
    if store not in CLASSIC_STORES:
        _allow_degraded_writes(settings)
    if retention_s:
        _keep_deleted(settings, retention_s)
    if driver.uses_raft(settings.cluster):
        settings = replace(settings, cluster=driver.lasting(settings.cluster))
    host.write(settings, finished=True)
    host.say(settings)
    _say_next(token(host), copies)
    if not settings.sockets_only:
        remedy = "'dog cluster local-access socket' ends that" if settings.encrypts else "ending that needs TLS"
        sys.stdout.write(f"\nEvery local user can use all volumes and administer the cluster; {remedy}.\n")


def _choose(host: Host, given: Given, asker: Questions) -> Settings:
    """The settings; nothing is written yet."""
    settings = with_zone(choose(given, asker))
    spec = given.or_ask("driver", asker, "Cluster driver", driver.RAFT, _driver)
    if driver.uses_raft(spec):
        port = driver.raft_port(spec)
        check_raft_port(settings, port, "choose another port with --driver raft:PORT")
        spec = driver.beginning(settings.address, port, host.secret)
    settings = replace(settings, cluster=spec)
    sockets = _local_access(given, asker) == SOCKET
    return host.with_sockets(settings, given) if sockets else without_sockets(settings, given)


def _local_access(given: Given, asker: Questions) -> str:
    """Without a terminal the default is that of earlier releases, so that scripts get the addresses they expect."""
    possible = "no-tls" not in given.flags and certificates.TLS in installed("transport")

    def take(text: str) -> str:
        mode = text.strip().lower()
        if mode not in (SOCKET, LOOPBACK):
            raise ConfigError(f"invalid local access '{text}': {SOCKET} or {LOOPBACK} is expected")
        if mode == SOCKET and not possible:
            raise ConfigError("local access by socket requires TLS: install sheepdog-transport-tls, and omit --no-tls")
        return mode

    if "local-access" in given.values or not (asker.asks and possible):
        return take(given.values.get("local-access", LOOPBACK))
    question = f"Access for local programs ({SOCKET}: by file permissions; {LOOPBACK}: open to all users and guests)"
    return asker.answer(question, SOCKET, take, "--local-access")


def _encrypts(given: Given) -> bool:
    """Hosts are to prove who they are, and can."""
    if "no-tls" in given.flags:
        return False
    if certificates.TLS in installed("transport"):
        return True
    sys.stdout.write("Traffic between hosts will not be encrypted, because sheepdog-transport-tls is not installed.\n")
    return False


def _driver(spec: str) -> str:
    """:raises ConfigError: it is not installed, or not understood."""
    spec = plugin_spec("cluster", spec)
    require("cluster", spec.partition(":")[0])
    if driver.uses_raft(spec):
        driver.raft_port(spec)
    return spec


def _redundancy(text: str) -> CopyPolicy:
    try:
        policy = CopyPolicy.parse(text)
    except ConfigError:
        raise ConfigError(
            f"invalid number of copies '{text}': use 1 to 31, or DATA:PARITY as in 4:2, with 2, 4, 8 or 16 data "
            "shards and 1 to 15 parity shards"
        ) from None
    if policy.policy and set(installed("redundancy")) <= {"copies"}:
        require("redundancy", "ec")
    return policy


def _store(text: str) -> str:
    """:raises ConfigError: it is not installed."""
    name = plugin_spec("store", text)
    require("store", name)
    if len(name.encode()) >= STORE_NAME_BYTES:
        raise ConfigError(f"a cluster cannot record the store {name}, because its name has over 15 bytes")
    return name


def _allow_degraded_writes(settings: Settings) -> None:
    """:raises ConfigError: the sheep does not accept the setting."""
    with closing(session(settings)) as made:
        try:
            change_settings(made.call, [Change(DEGRADED_WRITES, b"", ON)])
        except SheepdogError as error:
            raise ConfigError(
                f"cannot turn degraded writes on: {error}; run the same command again to resume"
            ) from None


def _keep_deleted(settings: Settings, retention_s: int) -> None:
    """:raises ConfigError: the sheep does not turn the trash on."""
    with closing(session(settings)) as made:
        try:
            cluster(made).set_trash_retention(retention_s)
        except SheepdogError as error:
            raise ConfigError(f"cannot turn the trash on: {error}; run the same command again to resume") from None


def _format(settings: Settings, copies: CopyPolicy, store: str, given: Given) -> None:
    """The cluster is formatted, by us or already.

    :raises ConfigError: the sheep does not answer, or an earlier run has formatted it with other options.
    """
    address = format_address(settings.address, settings.port)
    found = sheep.health(address)
    if found is None:
        raise ConfigError(f"the sheep at {address} stopped responding; run the same command again to resume")
    flags = admin.FLAG_AUTO_VNODES | (0 if store in CLASSIC_STORES else admin.FLAG_THIN)
    with closing(session(settings)) as made:
        if not found["epoch"]:
            make(made, store=store, copies=copies.copies, policy=copies.policy, shift=0, flags=flags)
        info = admin.cluster_info(made.call)
    formatted = {"copies": (CopyPolicy(info.copies, info.copy_policy), copies), "store": (info.default_store, store)}
    for option, (before, now) in formatted.items():
        if option in given.values and before != now:
            raise ConfigError(
                f"an earlier run has formatted the cluster with --{option} {before}. Run the command with that, and "
                "then change it with 'dog cluster format --thin', which erases the cluster"
            )


def token(host: Host) -> Token:
    """Of the cluster that this host is a member of, with all who can be asked now.

    :raises ConfigError: there is none.
    """
    found = files.read(host.config)
    if found is None:
        raise ConfigError(f"this host is not in a cluster created by 'sheep init': there is no {host.config}")
    settings, _ = found
    voters = str(status(settings)["status"].get("voters", ""))
    secret = files.read_secret(host.secret) if driver.uses_raft(settings.cluster) else None
    authority = certificates.read(host.config).secret if settings.encrypts else None
    health = sheep.health(format_address(settings.address, settings.port)) or {}
    sockets_only = settings.sockets_only or health.get("local_access") == SOCKET
    with closing(session(settings)) as made:
        members = tuple(sheep.addresses(made)[:MEMBERS_MAX])
    return Token(driver.shared(settings.cluster, voters), members, secret, authority, sockets_only)


def _say_next(word: Token, copies: CopyPolicy) -> None:
    sys.stdout.write(f"""
Run this on each other host. Keep the token secret: it grants read and write access to every volume.

    sheep join {word}

'sheep init --show-token' prints it again. Data is fully redundant once the cluster has {plural(copies.copies, "host")};
data written earlier gets its missing replicas as hosts join. 'dog cluster health' shows the state of the cluster.
""")
