"""``sheep readdress``: a host, or every host of a cluster, continues at a new address.

The command changes this host's files and restarts its sheep. If the cluster runs, the sheep joins it. Otherwise the
cluster waits until the command has run on all members of its last epoch, and the last run starts it. The cluster knows
a node by its address, so that run then has the data placed again, and removes the old addresses.

The node itself moves the attachments and the other settings of its former address (``admin.hosts.former_addresses``).

Every step looks at the present state, so the same command continues after an interruption.
"""

from __future__ import annotations

import os
import stat
import sys
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from typing import Any

from sheepdog.client.connection import format_address
from sheepdog.daemon.control.admin.hosts import former_addresses
from sheepdog.daemon.control.admin.hosts.former_addresses import read_former_addresses
from sheepdog.errors import ConfigError, SheepdogError
from sheepdog.model.hosts import NodeState, host_of
from sheepdog.model.node import default_zone, parse_address
from sheepdog.plugins import make_cluster_driver
from sheepdog.toolkit import textfiles
from sheepdog.toolkit.directories import may_exist
from sheepdog.toolkit.options import split_options
from sheepdog.wire.opcodes import Op
from sheepdog_cli.dog.cluster.admin import NODE_LIST_BYTES
from sheepdog_cli.dog.cluster.quorum import ask_quorum
from sheepdog_cli.dog.cluster.voters import change
from sheepdog_cli.dog.management import cluster
from sheepdog_cli.dog.node.hosts import Obstacles
from sheepdog_cli.dog.node.stopping import check_stop, serving_node
from sheepdog_cli.dog.output import Progress
from sheepdog_cli.dog.session import Session
from sheepdog_cli.reach import opener
from sheepdog_cli.sheep import config_file
from sheepdog_cli.sheep.arguments import Arguments, Refused
from sheepdog_cli.sheep.setup import diagnosis, driver, files, moves, running, sheep
from sheepdog_cli.sheep.setup.addresses import check_free, is_own, take_address
from sheepdog_cli.sheep.setup.choices import Given
from sheepdog_cli.sheep.setup.files import Settings
from sheepdog_cli.sheep.setup.host import START_S, Host
from sheepdog_cli.sheep.setup.service import start_in_background

VERB = "readdress"
JOIN_S = 25.0  # two attempts of a sheep to join, after which one that has kept its address needs the command too
POLL_S = 1.0
MAINTENANCE_S = 600  # from the check until the old address is retired; it expires if the command is interrupted
UNFINISHED = {"recovery", "missing", "absent", "census", "degraded", "unreadable", "unavailable", "replicas"}
"""The findings of health during which the old addresses may still matter."""

Moves = Mapping[str, str]


def readdress(given: Given, rest: Sequence[str]) -> None:
    """This host uses its new address, and the operator knows whether other hosts still need the command.

    :raises ConfigError: it does not; what was done stays, and the same command continues.
    """
    host = Host.of(VERB, given)
    settings, unfinished = _read(host)
    verb, _, earlier = unfinished.partition(" ")
    if verb not in ("", VERB):
        raise ConfigError(f"'sheep {unfinished}' was interrupted here; run that again first")
    if not (rest or earlier):
        raise ConfigError("name the new address of this host, or OLD=NEW for each host that has moved")
    wanted = moves.parse(rest, settings.address, moves.of_words(earlier))
    if not wanted:
        sys.stdout.write(f"This host has the address {settings.address} already.\n")
        return
    take_address(wanted.get(settings.address, settings.address))
    since = diagnosis.log_size(settings)
    settings = _move_host(host, settings, wanted, force="force" in given.flags)
    with closing(Session(settings.address, settings.port, opener())) as session:
        if pending := _await_cluster(settings, session, wanted, since):
            sys.stdout.write(
                f"This host is ready. The cluster starts when you have run this on {', '.join(pending)} too:\n\n"
                f"    sheep readdress {moves.words_of(wanted)}\n\n"
                "If a host is permanently lost, 'dog cluster health' says how to continue without it.\n"
            )
        else:
            _retire_addresses(host, settings, session, wanted)
            sys.stdout.write(f"The cluster runs, with this host at {settings.address}.\n")
    _edit(host, {}, {}, "")


def _read(host: Host) -> tuple[Settings, str]:
    found = files.read(host.config)
    if found is None:
        raise ConfigError(f"there is no {host.config}; name the configuration of this host's sheep with --config")
    return found


def _edit(host: Host, wanted: Moves, values: Mapping[str, object], unfinished: str) -> None:
    text = moves.edited(files.marked(textfiles.read_text(host.config), unfinished), wanted, values)
    textfiles.write_text(host.config, text, mode=stat.S_IMODE(os.stat(host.config).st_mode))


# ---- this host


def _move_host(host: Host, settings: Settings, wanted: Moves, *, force: bool) -> Settings:
    """Changes the files, restarts the sheep if it needs that, and returns the new settings."""
    address, unfinished = wanted.get(settings.address, settings.address), f"{VERB} {moves.words_of(wanted)}"
    health = sheep.health(format_address(address, settings.port))
    if address == settings.address and health is not None and _has_quorum(health):
        _edit(host, {}, {}, unfinished)
        return settings
    if address != settings.address:
        for port in range(settings.port, settings.port + len(settings.bases)):
            check_free(address, port, "stop that program")
    try:
        config_file.apply(host.config, arguments := Arguments())
    except Refused as error:
        raise ConfigError(str(error)) from None
    config = arguments.config()
    if address != settings.address and not force:
        _check_restart(settings)
    service = host.service if host.service is not None and host.service.runs(host.config) else None
    _edit(host, {}, {}, unfinished)
    sys.stdout.write(f"Restarting the sheep at {address}.\n")
    sys.stdout.flush()
    if service is not None:
        service.control("stop")
    for base in settings.bases:
        running.stop(base)
    voters = make_cluster_driver(config.cluster, config.base).readdress(settings.address, wanted)
    values: dict[str, object] = {"cluster": _with_voters(config.cluster, voters, address, wanted)} if voters else {}
    if address != settings.address:
        _renew_certificate(config.transport, wanted)
        for base in filter(may_exist, settings.bases):
            former = dict.fromkeys([*read_former_addresses(base), settings.address])
            textfiles.write_text(os.path.join(base, former_addresses.FILE), "\n".join([*former, ""]), mode=0o644)
        # A default zone would change with the address, and could become that of another host.
        values["zone"] = default_zone(parse_address(settings.address)) if settings.zone is None else settings.zone
    _edit(host, wanted, values, unfinished)
    if service is not None:
        service.control("start", "--no-block")
    else:
        start_in_background(host.config)
    return _read(host)[0]


def _check_restart(settings: Settings) -> None:
    """:raises ConfigError: the cluster runs with this host, and cannot do without it."""
    if not is_own(settings.address):
        return  # the other hosts have lost it already
    with closing(Session(settings.address, settings.port, opener())) as session:
        try:
            if serving_node(session) is not None:
                check_stop(session, settings.address, maintenance_s=MAINTENANCE_S)
        except SheepdogError as error:
            raise ConfigError(f"nothing was changed: {error}. With --force, guests wait during the move") from None


def _has_quorum(health: Mapping[str, Any]) -> bool:  # Any: whatever a sheep tells
    return bool(health.get("admitted", True)) and health.get("driver", {}).get("state") != "no quorum"


def _with_voters(spec: str, voters: Sequence[str], address: str, wanted: Moves) -> str:
    """The option ``cluster``. Without its log, the host must look for the others, and not begin a cluster."""
    parts = split_options(spec.partition(":")[2])
    options = {part.key: part.value for part in parts if part.value is not None}
    named = options.pop("listen", None) or options.get("self", "none")
    own = [one for one in (named, *driver.peers(spec)) if wanted.get(host_of(one), host_of(one)) == address]
    listen = f"{address}:{(own or voters)[0].rpartition(':')[2]}"
    if own:
        options |= {"self": "none", "listen": listen}
    peers = [voter for voter in voters if voter != listen] or voters
    return f"{driver.RAFT}:{','.join([*peers, *(f'{key}={value}' for key, value in options.items())])}"


def _renew_certificate(transport: str, wanted: Moves) -> None:
    """The host gets a new one if it has the authority, so that the old one is revoked with the old address."""
    options = {part.key: part.value for part in split_options(transport.partition(":")[2])}
    if (certificate := options.get("cert")) and (authority := options.get("renew")):
        from sheepdog.toolkit.pki.authority import Authority

        Authority.read(authority).renew(certificate, moves=wanted)


# ---- the cluster


def _await_cluster(settings: Settings, session: Session, wanted: Moves, since: int) -> list[str]:
    """Waits until the cluster runs with this host, or returns the hosts on which the command has yet to run."""
    began_s, ask = time.monotonic(), partial(ask_quorum, session, any_driver=not driver.uses_raft(settings.cluster))
    while True:
        own = ask(session.address)
        if own is not None and own["serving"]:
            return []
        members = own["members"] if own is not None else []
        nodes = sorted({*members, *(moves.moved(node, wanted) for node in members)})
        with ThreadPoolExecutor(len(nodes) or 1) as threads:
            found = dict(zip(nodes, threads.map(ask, nodes), strict=True))
        waited_s = time.monotonic() - began_s
        if own is not None and not any(answer and answer["serving"] for answer in found.values()):
            answers = {node: found[node] for node in sorted({moves.moved(node, wanted) for node in members})}
            silent = {host_of(node) for node, answer in answers.items() if answer is None} - {settings.address}
            if members and all(one and one["admitted"] and one["members"] == members for one in answers.values()):
                # All members of the last epoch are back, so no write can be missing. A refusal means "not yet".
                session.call(Op.FORCE_RECOVER, data_length=NODE_LIST_BYTES)
            elif silent:
                return sorted(silent)
            elif waited_s > JOIN_S:
                outside = {host_of(node) for node, answer in answers.items() if answer and not answer["admitted"]}
                if unmoved := sorted(outside - {settings.address, *wanted.values()}):
                    return unmoved
        if waited_s > 2 * START_S:
            why = diagnosis.why_no_member(settings, [node for node in nodes if host_of(node) not in wanted], since)
            raise ConfigError(f"the sheep at {session.address} does not serve. {why} Run the command again to resume")
        time.sleep(POLL_S)


def _retire_addresses(host: Host, settings: Settings, session: Session, wanted: Moves) -> None:
    """Moves the votes, waits for recovery, and then removes the old addresses of the nodes that have moved."""
    api = cluster(session)
    if not sheep.wait_for(lambda: not any(map(read_former_addresses, settings.bases)) or None, START_S):
        raise ConfigError("the attachments of the old address have not moved yet. Run the command again to resume")
    states = api.node_states()
    present = {node.name for node in states if node.present}
    old = [one.name for one in states if not (one.present or one.removed) and moves.moved(one.name, wanted) in present]
    if driver.uses_raft(settings.cluster):
        voters = (ask_quorum(session, session.address) or {}).get("voters", ())
        for voter in (voter for voter in voters if host_of(voter) in map(host_of, old)):
            voters = change(session, voter, f"{wanted[host_of(voter)]}:{voter.rpartition(':')[2]}").split(", ")
        _edit(host, {}, {"cluster": _with_voters(settings.cluster, voters, settings.address, {})}, _read(host)[1])
    for node in old:
        api.end_maintenance(node)  # the cluster would wait for it during the grace period
    if old:
        _await_recovery(session)
    for node in old:
        # The cluster does not know that the data of this node is at another address, but the census has counted it.
        api.remove_host(node, lost=True, force=True)
    for state in states:
        if state.name in old:
            _continue_drain(session, state, moves.moved(state.name, wanted))


def _continue_drain(session: Session, old: NodeState, new: str) -> None:
    """The node drains at its new address what it was draining at the old one."""
    try:
        if old.draining:
            cluster(session).drain_host(new)
        if old.draining_disk:
            cluster(session).drain_disk(new, old.draining_disk)
    except SheepdogError as error:
        sys.stderr.write(f"The drain of {old.name} does not continue at {new}: {error}\n")


def _await_recovery(session: Session) -> None:
    sys.stdout.write("Waiting for recovery to place the data. Guests can work meanwhile.\n")
    sys.stdout.flush()
    api = cluster(session)
    with Progress(0, count=True) as progress:
        obstacles = Obstacles(api, progress, "the recovery")
        while any(problem.severity and problem.about in UNFINISHED for problem in api.health().problems):
            jobs = [job for job in api.list_jobs() if job.id.startswith("recovery-")]
            progress.total = sum(job.total for job in jobs)
            progress.set(sum(job.done for job in jobs))
            obstacles.tell()
            time.sleep(POLL_S)
