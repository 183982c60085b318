"""``sheep join``: one more host of a cluster."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from sheepdog.client import admin
from sheepdog.client.connection import parse_address
from sheepdog.errors import ConfigError, SheepdogError
from sheepdog.model.hosts import host_of
from sheepdog.model.node import Node
from sheepdog.plugins import require
from sheepdog.toolkit import textfiles
from sheepdog.toolkit.directories import may_exist
from sheepdog_cli.dog.session import Session
from sheepdog_cli.reach import opener
from sheepdog_cli.service_user import give_to_service
from sheepdog_cli.sheep.setup import certificates, driver, files, sheep, voters, zones
from sheepdog_cli.sheep.setup.addresses import address_towards, unreachable
from sheepdog_cli.sheep.setup.choices import Given, check_raft_port, choose
from sheepdog_cli.sheep.setup.files import Settings
from sheepdog_cli.sheep.setup.host import Host, questions, session, without_sockets
from sheepdog_cli.sheep.setup.token import Token

if TYPE_CHECKING:
    from sheepdog.toolkit.pki.authority import Authority

VOTERS_S = 5.0


def join(given: Given, rest: Sequence[str]) -> None:
    """Makes this host a member of the token's cluster, and tells the operator the next steps.

    :raises ConfigError: a step has failed. The earlier steps stay done, and the same command resumes.
    """
    if not rest:
        raise ConfigError("a token is required: 'sheep join TOKEN'; 'sheep init --show-token' on a member prints it")
    # a token that was pasted with line breaks in it comes as several words
    token = Token.parse(textfiles.decode_text(sys.stdin.buffer.read()) if list(rest) == ["-"] else " ".join(rest))
    host = Host.of("join", given)
    authority = certificates.of_token(token.authority) if token.authority is not None else None
    if "new-keys" in given.flags:
        _new_keys(host, token, authority)
        return
    if authority is not None:
        certificates.show_from_here_on(authority)
    if (settings := host.interrupted(given)) is not None:
        _check_secrets(host, token, authority)
    settings = settings or _begin(host, given, token, authority)
    host.start(settings, token.members)
    with closing(session(settings)) as made:
        electorate = voters.balance(made) if driver.uses_raft(settings.cluster) else None
        tolerance = zones.tolerance_text(made, electorate)
    if electorate is not None:  # a restart should not depend on a single other host
        spec = driver.shared(settings.cluster, ",".join(electorate.voters))
        settings = _with_cluster(settings, spec, host)
    host.write(settings, finished=True)
    host.say(settings)
    if settings.gateway:
        sys.stdout.write("\nThis host is a gateway and stores no objects. 'dog vdi map NAME' attaches a volume.\n")
    else:
        if settings.witness:
            sys.stdout.write("\nThis host is a witness. It stores no objects, and votes when there are three hosts.\n")
        sys.stdout.write(f"\n{tolerance}\n'dog cluster health' shows the state of the cluster.\n")


def _with_cluster(settings: Settings, spec: str, host: Host) -> Settings:
    """Compute hosts come and go, so the quorum must not depend on a gateway."""
    return replace(settings, cluster=driver.joining(spec, settings.address, host.secret, may_vote=not settings.gateway))


def _new_keys(host: Host, token: Token, authority: Authority | None) -> None:
    """The host has the secrets of the token in place of its own. Its configuration and its data stay."""
    if files.read(host.config) is None:
        raise ConfigError(f"there is no {host.config}; a new host joins without --new-keys")
    if token.secret is not None:
        textfiles.write_text(host.secret, f"{token.secret}\n", mode=0o600)
        give_to_service(host.secret, if_in_its_directory=True)
        with suppress(FileNotFoundError):
            os.unlink(f"{host.secret}.other")  # what raft accepted during a rotation
    if authority is not None:
        certificates.store(host.config, authority, replace=True)
    restart = f"sheep --config {host.config}"
    if host.service is not None:
        restart = f"{host.service.words} restart {host.service.name}"
    sys.stdout.write(f"This host now has the current secrets of its cluster. Restart its sheep: {restart}\n")


def _begin(host: Host, given: Given, token: Token, authority: Authority | None) -> Settings:
    """The files are there, for a cluster that answers."""
    require("cluster", token.cluster.partition(":")[0])
    if "witness" in given.flags and not driver.uses_raft(token.cluster):
        raise ConfigError("only a Raft cluster has a witness; this one has an external coordination service")
    member = next((one for one in token.members if sheep.health(one) is not None), None)
    if member is None:
        raise ConfigError(
            f"no sheep answers at {', '.join(token.members)}. Check that they are running and that no firewall "
            "blocks this host. 'sheep init --show-token' on a member prints a token with the current addresses"
        )
    settings = choose(given, questions(given), address_towards(parse_address(member)[0]))
    settings = zones.with_zone(settings, _examine_cluster(member, stores=not (settings.gateway or settings.witness)))
    settings = host.with_sockets(settings, given) if token.sockets_only else without_sockets(settings, given)
    settings = _with_cluster(settings, token.cluster, host)
    if driver.uses_raft(settings.cluster):
        _check_voters_answer(driver.peers(settings.cluster))
        if not settings.gateway:
            check_raft_port(settings, driver.port_of(settings.cluster), "the cluster uses that port on every host")
    _check_secrets(host, token, authority)
    settings = host.claim(settings, given)
    if token.secret is not None:
        textfiles.write_text(host.secret, f"{token.secret}\n", mode=0o600)
    if authority is not None:
        settings = replace(settings, transport=certificates.store(host.config, authority))
    host.write(settings, finished=False)
    return settings


def _check_secrets(host: Host, token: Token, authority: Authority | None) -> None:
    if token.secret is not None and may_exist(host.secret) and files.read_secret(host.secret) != token.secret:
        raise ConfigError(f"{host.secret} contains the secret of another cluster; remove it if no sheep here needs it")
    if authority is not None:
        certificates.check(host.config, authority)


def _check_voters_answer(voters: Sequence[str]) -> None:
    """A voter closes its port for a moment when its role changes, so one attempt proves nothing."""
    if sheep.wait_for(lambda: len(unreachable(voters)) < len(voters) or None, VOTERS_S) is None:
        blocked = unreachable(voters)
        raise ConfigError(f"this host cannot reach {', '.join(blocked.values())}, which Raft uses; check the firewalls")


def _examine_cluster(member: str, *, stores: bool) -> list[Node]:
    """The nodes that the cluster has or has had.

    :param stores: this host will store objects.
    :raises ConfigError: the store of the cluster is not installed here.
    """
    with closing(Session(host_of(member), int(member.rpartition(":")[2]), opener())) as made:
        made.load_nodes()
        try:
            store = admin.cluster_info(made.call).default_store
            log = admin.epoch_log(made.call, epoch=made.epoch, node_slots=len(made.nodes), mode=made.mode)
        except SheepdogError as error:
            raise ConfigError(f"the sheep at {member} cannot describe its cluster: {error}") from None
    if stores and store:
        require("store", store)
    return [*made.nodes, *(node for entry in log.entries for node in entry.nodes)]
